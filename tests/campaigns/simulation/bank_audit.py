"""Audit the bank: compare the responses to its clients with the broker's data and with SQL.

The bank simulation and the tests with real processes check these invariants:

*there*      what was acknowledged or read is there, and what was refused is not
*once*       no order and no entry of the ledger is there twice
*whole*      the orders of a transaction are all there or all missing
*sum*        the sum of the ledger is 0
*offsets*    the ledger has exactly the transfers of the orders below the committed offsets
*grown*      the group of the tellers has all partitions of the orders
*history*    an aggregate has the versions 1 to n, and each event follows the one its writer read
*sql*        the database has the same balances, offsets and histories
"""

import sqlite3
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import inspect_db
from campaigns.simulation.bank_clients import AGGREGATES, GROUP
from campaigns.simulation.ledger import check_invariant
from cursus.client import Client, Consumer, EventStore, Record

_BALANCES = """
    select cast(entry.key as text),
           sum(cast(substr(cast(entry.payload as text),
                           instr(cast(entry.payload as text), ' ') + length(entry.key) + 2) as int))
    from records as entry
    where entry.topic = 'ledger' and entry.state = 'live' and entry.transaction_marker is null
      and (entry.partition, entry.transactional_id, entry.producer_epoch) in (
          select partition, transactional_id, producer_epoch
          from records
          where topic = 'ledger' and transaction_marker = 'commit')
    group by 1"""
_EVENTS = """
    select cast(key as text), aggregate_version, cast(payload as text)
    from records
    where topic = 'accounts' and state = 'live'
    order by key, record_offset"""
_OFFSETS = """
    select partition, committed_offset
    from committed_offsets
    where group_name = ? and committed_offset > 0"""


@dataclass
class CommittedData:
    """The committed data that a broker serves while no client writes."""

    orders: list[Record]
    entries: list[Record]
    offsets: dict[int, int]
    #: Key, version and value of each event, sorted by key and offset.
    events: list[tuple[str, int, str]]
    snapshots: dict[str, tuple[int, str]]
    group_partitions: int = 0

    @property
    def pending(self) -> list[Record]:
        """The orders that the tellers have not committed."""
        return [order for order in self.orders if order.offset >= self.offsets[order.partition]]

    @property
    def balances(self) -> dict[str, int]:
        """The sum of the entries of each account."""
        found: defaultdict[str, int] = defaultdict(int)
        for entry in self.entries:
            _, account, amount = entry.value.decode().split()
            found[account] += int(amount)
        return dict(found)


async def read_committed_data(client: Client) -> CommittedData:
    """Read everything that is committed."""
    found = CommittedData([], [], {}, [], {})
    for topic, records in (("orders", found.orders), ("ledger", found.entries)):
        async with Consumer(client, topic, until="end") as consumer:
            records += [record async for record in consumer]
    found.group_partitions = (await client.group(GROUP)).partition_count
    for partition in range((await client.topic("orders")).partitions):
        found.offsets[partition] = await client.committed(GROUP, "orders", partition)
    store = EventStore(client, "accounts")
    for key in AGGREGATES:
        events = (await store.read(key, snapshot=False)).events
        found.events += [(key, item.aggregate_version, item.value.decode()) for item in events]
        if (saved := await store.snapshot(key)) is not None:
            found.snapshots[key] = (saved.version, saved.value.decode())
    return found


@dataclass
class BankLedger:
    """The outcomes that the applications have seen: ``yes``, ``no`` or ``unknown``."""

    orders: dict[tuple[str, ...], str] = field(default_factory=dict)
    events: defaultdict[tuple[str, int, str], set[str]] = field(
        default_factory=lambda: defaultdict(set)
    )
    done: Counter[int] = field(default_factory=Counter)
    seen: set[tuple[int, int, str]] = field(default_factory=set)
    snapshots: set[str] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)

    def note(self, kind: str, *values: Any) -> None:
        """Take a note of :class:`campaigns.simulation.bank_clients.BankClients`."""
        match kind, values:
            case "orders", (orders, outcome):
                self.orders[tuple(orders)] = outcome
                self.counts["orders committed"] += outcome == "yes"
            case "event", (key, version, name, outcome):
                self.events[key, version, name].add(outcome)
            case "done", (partition, offset):
                self.done[partition] = max(self.done[partition], offset)
                self.counts["transfers committed"] += 1
            case "seen", _:
                self.seen.add(values)
            case "snapshot", (key,):
                self.snapshots.add(key)
                self.counts["snapshots saved"] += 1
            case "count", (name,):
                self.counts[name] += 1
            case _:
                raise AssertionError(f"unknown note {kind} {values}")

    def check(self, found: CommittedData) -> None:
        """Raise ``InvariantError`` if the broker's data contradicts the recorded outcomes."""
        self._check_orders(found)
        self._check_ledger(found)
        text = f"the group has {found.group_partitions} of {len(found.offsets)} partitions"
        check_invariant("grown", found.group_partitions == len(found.offsets), text)
        self._check_aggregates(found)

    def _check_orders(self, found: CommittedData) -> None:
        there = Counter(order.value.decode() for order in found.orders)
        check_invariant(
            "once", there.total() == len(there), f"orders are repeated: {there.most_common(1)}"
        )
        check_invariant(
            "there", set(there) <= set().union(*self.orders), "nobody has placed an order"
        )
        for orders, outcome in self.orders.items():
            count = sum(there[order] for order in orders)
            check_invariant(
                "whole", count in {0, len(orders)}, f"only {count} of {orders} are there"
            )
            wrong = outcome == ("no" if count else "yes")
            check_invariant(
                "there", not wrong, f"the client said {outcome} to {orders}; {count} are there"
            )

    def _check_ledger(self, found: CommittedData) -> None:
        there = Counter(entry.value.decode() for entry in found.entries)
        check_invariant(
            "once", there.total() == len(there), f"entries are repeated: {there.most_common(1)}"
        )
        check_invariant(
            "sum", sum(found.balances.values()) == 0, f"the balances are {found.balances}"
        )
        due = set()
        for order in set(found.orders) - set(found.pending):
            name, source, target, amount = order.value.decode().split()
            due |= {f"{name} {source} -{amount}", f"{name} {target} {amount}"}
        check_invariant(
            "offsets", due == set(there), f"at {found.offsets}: {sorted(due ^ set(there))}"
        )
        for partition, offset in self.done.items():
            text = f"offset {offset} of partition {partition} was committed: {found.offsets}"
            check_invariant("there", found.offsets[partition] >= offset, text)
        places = {(item.partition, item.offset, item.value.decode()) for item in found.entries}
        check_invariant(
            "there", self.seen <= places, f"read, and now gone: {sorted(self.seen - places)}"
        )

    def _check_aggregates(self, found: CommittedData) -> None:
        there, last = set(), dict.fromkeys(AGGREGATES, (0, "-"))
        for key, version, value in found.events:
            name, previous = value.split()
            text = f"{key}: version {version} ({value}) follows {last[key]}"
            check_invariant("history", (version - 1, previous) == last[key], text)
            last[key] = (version, name)
            there.add((key, version, name))
        check_invariant("there", there <= set(self.events), "nobody has appended an event")
        for event, outcomes in self.events.items():
            wrong = "no" if event in there else "yes"
            check_invariant(
                "there", wrong not in outcomes, f"the client said {wrong} to the event {event}"
            )
        check_invariant("there", self.snapshots <= set(found.snapshots), "a snapshot is gone")
        for key, saved in found.snapshots.items():
            check_invariant(
                "history", (key, *saved) in there, f"the snapshot {saved} of {key} has no event"
            )


def check_with_sql(found: CommittedData, log_dir: Path, database: Path) -> None:
    """Build a database from the directory of a stopped broker, and compare it with ``found``."""
    inspect_db.build(log_dir, database, jobs=1, payload_bytes=100)
    with closing(sqlite3.connect(database)) as connection:

        def rows(statement: str, *values: str) -> list[Any]:
            return connection.execute(statement, values).fetchall()

        balances, offsets = dict(rows(_BALANCES)), dict(rows(_OFFSETS, GROUP))
        check_invariant("sql", balances == found.balances, f"{balances} are not {found.balances}")
        wanted = {partition: offset for partition, offset in found.offsets.items() if offset}
        check_invariant("sql", offsets == wanted, f"the offsets {offsets} are not {wanted}")
        check_invariant("sql", rows(_EVENTS) == found.events, "the histories differ")
        saved = rows("select cast(key as text), version from aggregate_snapshots where current")
        if rows("select 1 from findings where code = 'snapshot_zeroed'"):
            # The zeros of a power cut read as a snapshot without a key, which no client requests.
            saved = [row for row in saved if row != ("", 0)]
        versions = {key: version for key, (version, _) in found.snapshots.items()}
        check_invariant("sql", dict(saved) == versions, f"the snapshots {saved} are not {versions}")
        for view in ("aggregate_gaps", "producer_gaps", "offset_losses"):
            gaps = rows(f"select * from {view}")
            check_invariant("sql", not gaps, f"{view}: {gaps}")
    database.unlink()
