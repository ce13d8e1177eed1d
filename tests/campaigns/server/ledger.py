"""Compare what a broker serves with the lines that ``load`` has printed.

    python -m campaigns.server.ledger HOST:PORT < LEDGER

fixtures/power-cuts/README.md describes the lines. This module also runs in the guest, so it imports
nothing from the tests.
"""

import sys
from collections import defaultdict
from collections.abc import Iterator

from cursus.client import NotFound, Record
from cursus.client.sync import Client, Consumer, EventStore

#: For each kind of line, the other words of each line.
Ledger = defaultdict[str, list[tuple]]

KINDS = ("order", "state", "short", "transaction", "abort", "bill", "commit", "event", "snapshot")
BILLING_GROUP = "billing"
LARGE_CART = "large-cart"
_PADDING = {"orders": 900, "state": 20_000, "short": 20_000}


def format_value(topic: str, number: int) -> bytes:
    return b"%d:" % number + b"x" * _PADDING.get(topic, 9)


def format_snapshot(key: str, version: int) -> bytes:
    """Only a snapshot that needs new blocks can end in unwritten ones, so some are large."""
    return format_value("carts", version) * (1000 if key.startswith(LARGE_CART) else 1)


def parse_ledger(text: str) -> Ledger:
    ledger = Ledger(list)
    for kind, *words in map(str.split, text.splitlines()):
        assert kind in KINDS, f"the ledger has a line of the kind {kind}"
        ledger[kind].append(tuple(int(it) if it.isdigit() else it for it in words))
    return ledger


def check_ledger(address: str, ledger: Ledger) -> None:
    """Raise ``AssertionError`` unless the broker serves all that was acknowledged.

    All other records and snapshots that it serves must be intact too.
    """
    with Client(address) as client:
        orders = [(it.partition, it.offset, n) for it, n in _read_records(client, "orders")]
        lost = set(ledger["order"]) - set(orders)
        assert not lost, f"orders are lost: {sorted(lost)[:5]}"
        assert len({n for *_, n in orders}) == len(orders), "an order exists twice"
        _check_commits(client, ledger, orders)
        _check_transfers(client, ledger)
        _check_last_values(client, ledger)
        topics = client.topics()  # the oldest fixtures lack short and bills
        if ledger["short"] or "short" in topics:
            _check_expiring_records(client, ledger)
        _check_events(client, ledger)
        if ledger["bill"] or "bills" in topics:
            _check_bills(client, ledger, orders)


def _read_records(client: Client, topic: str) -> Iterator[tuple[Record, int]]:
    """Yield each record with its number. Its value and key must be intact."""
    with Consumer(client, topic, until="end") as records:
        for it in records:
            number = it.value.partition(b":")[0]
            is_intact = number.isdigit() and it.value == format_value(topic, int(number))
            assert is_intact, f"{topic}/{it.partition} has a changed value at offset {it.offset}"
            assert 0 not in it.key, f"{topic}/{it.partition} has zeros in the key at {it.offset}"
            yield it, int(number)


def _read_numbers(client: Client, topic: str) -> list[int]:
    return [number for _, number in _read_records(client, topic)]


def _check_commits(client: Client, ledger: Ledger, orders: list[tuple]) -> None:
    ends = {partition: offset + 1 for partition, offset, _ in orders}
    last = {(group, partition): offset for group, partition, offset in ledger["commit"]}
    for (group, partition), offset in last.items():
        found = client.committed(group, "orders", partition) or 0
        assert offset <= found <= ends[partition], f"{group} is at {found}, and not at {offset}"


def _check_transfers(client: Client, ledger: Ledger) -> None:
    left, right = _read_numbers(client, "left"), _read_numbers(client, "right")
    assert left == right, f"the two sides do not balance: {left[-3:]} and {right[-3:]}"
    assert left == sorted(set(left)), "a transaction is repeated or out of order"
    assert {n for (n,) in ledger["transaction"]} <= set(left), "a transaction is lost"
    assert not {n for (n,) in ledger["abort"]} & set(left), "an aborted transaction is visible"


def _check_bills(client: Client, ledger: Ledger, orders: list[tuple]) -> None:
    """Exactly the orders below the group's offsets have a bill, as one transaction writes both."""
    bills = _read_numbers(client, "bills")
    assert {n for (n,) in ledger["bill"]} <= set(bills), "a bill is lost"
    try:
        ends = [client.committed(BILLING_GROUP, "orders", partition) or 0 for partition in (0, 1)]
    except NotFound:  # the group has not joined yet, so there may be no bill
        ends = [0, 0]
    billed = [number for partition, offset, number in orders if offset < ends[partition]]
    assert sorted(bills) == sorted(billed), f"{len(billed)} billed orders have {len(bills)} bills"


def _check_last_values(client: Client, ledger: Ledger) -> None:
    values = [(int(record.key), number) for record, number in _read_records(client, "state")]
    assert len(set(values)) == len(values), "a value of state exists twice"
    state = dict(values)
    for key, number in dict(ledger["state"]).items():
        assert state.get(key, -1) >= number, f"the key {key} has lost the value {number}"


def _check_expiring_records(client: Client, ledger: Ledger) -> None:
    sent = [n for (n,) in ledger["short"]]
    kept = [n for n in _read_numbers(client, "short") if sent and n <= sent[-1]]
    assert kept == sent[-len(kept) :], "short lacks other records than its oldest"


def _check_events(client: Client, ledger: Ledger) -> None:
    store = EventStore(client, "carts")
    events, snapshots = dict(ledger["event"]), dict(ledger["snapshot"])
    served = {record.key.decode() for record, _ in _read_records(client, "carts")}
    for key in sorted({*served, *events, *snapshots}):
        version = events.get(key, 0)
        values = [event.value for event in store.read(key, snapshot=False).events]
        expected = [format_value("carts", n + 1) for n in range(max(version, len(values)))]
        assert values == expected, f"{key} does not have its {version} events"
        version, found = snapshots.get(key, 0), store.snapshot(key)
        assert (found.version if found else 0) >= version, f"{key} has lost snapshot {version}"
        is_intact = not found or found.value == format_snapshot(key, found.version)
        assert is_intact, f"{key} has a changed snapshot"


if __name__ == "__main__":
    check_ledger(sys.argv[1], parse_ledger(sys.stdin.read()))
