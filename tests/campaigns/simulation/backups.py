"""Simulate backups at random times under the load of ``bank.py``, and start on each backup.

``campaign.py --backups`` and ``test_backups.py`` call :func:`simulate_backups`. The *cut* of a
backup is the consistent point in time that it captures.

Meanwhile, retention and compaction remove segments, and topics are created, grown, truncated and
deleted. The copy is slow, so that all of this also happens between its cut and its last file.

*valid*      ``backup validate`` calls the copy ready
*there*      it has what was acknowledged before the backup began; see also ``bank_audit``
*topics*     its topics are those of one moment during the cut
"""

import asyncio
import copy
import itertools
from dataclasses import dataclass, field, replace
from unittest.mock import patch

from campaigns.crash.evidence import MemoryEvidence
from campaigns.crash.memory import ROOT, File, Leaf, MemoryReader, Tree
from campaigns.simulation.bank import STORAGE, Bank, run_seed
from campaigns.simulation.bank_audit import BankLedger, CommittedData, read_committed_data
from campaigns.simulation.bank_clients import BankClients, open_bank
from campaigns.simulation.ledger import check_invariant
from campaigns.simulation.run import Report
from cursus.backup import copy_files
from cursus.broker.storage import Storage
from cursus.evidence.backup_validation import validate_backup
from cursus.formats.record import Record
from cursus.storage.disk import cut as cuts
from cursus.storage.disk.cut import Cut, CutLostError

#: Topics whose records are removed all the time. The value of each record is its offset.
SHRINKING = {"retained": {"retention_bytes": 1500}, "compacted": {"cleanup_policy": "compact"}}
KEYS = 3
#: The number of partitions and the revision of each topic that comes and goes.
Shape = dict[str, tuple[int, int]]


@dataclass
class TakenBackup:
    """A backup, and what was known when it began. ``shapes`` is a range of ``Backups.shapes``."""

    book: BankLedger
    ends: dict[str, int]
    shapes: slice
    tree: Tree = field(default_factory=dict)


class Backups(Bank):
    """The bank simulation, with concurrent backups and topic changes."""

    settings = replace(
        STORAGE,
        upkeep=replace(
            STORAGE.upkeep, log_retention_check_interval_ms=30, log_compaction_check_interval_ms=40
        ),
    )

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.ends = dict.fromkeys(SHRINKING, 0)
        self.shapes: list[Shape] = [{}]

    def _check_database(self, found: CommittedData) -> None:
        """The bank does this, and it would take most of the time."""

    async def _main(self) -> CommittedData:
        rng, machine = self.rng, self.machine
        await machine.start()
        storage = machine.storage
        async with self._inside() as client:
            await open_bank(client)
        for topic, policy in SHRINKING.items():
            await storage.lifecycle.create_topic(topic, {"partitions": 1, **policy})
        machine.listens = True
        staff = BankClients(self._inside, rng, self.book.note)
        work = [staff.teller("teller"), staff.writer(1000), self._change_topics(storage)]
        work += [staff.customer(name, 1000) for name in ("first", "second")]
        work += [self._fill(storage, topic) for topic in SHRINKING]
        tasks = list(map(asyncio.ensure_future, work))
        backups = asyncio.gather(*(self._back_up(storage) for _ in range(rng.choice([1, 1, 1, 2]))))
        await self._until(backups, *tasks)
        machine.kill()
        for task in tasks:
            task.cancel()
        return [await self._audit(taken) for taken in backups.result()][-1]

    async def _pause(self, mean: float) -> None:
        await asyncio.sleep(self.rng.expovariate(1 / mean))

    async def _fill(self, storage: Storage, topic: str) -> None:
        for first in itertools.count(0, KEYS):
            values = (b"%0250d" % (first + key) for key in range(KEYS))
            records = [Record(key=b"%d" % key, payload=value) for key, value in enumerate(values)]
            accepted = storage.publish(topic, 0, records)
            await accepted.log.until_durable(accepted.offsets.stop)
            self.ends[topic] = first + KEYS
            await self._pause(0.015)

    async def _change_topics(self, storage: Storage) -> None:
        lifecycle, rng = storage.lifecycle, self.rng
        while True:
            name = rng.choice(["guest-1", "guest-2"])
            partitions, revision = self.shapes[-1].get(name, (0, 0))
            what = rng.choice(["grown", "truncated", "deleted"]) if partitions else "created"
            if what == "deleted":
                await lifecycle.delete_topic(name)
            elif what == "truncated":
                await lifecycle.truncate_topic(name, revision)
            elif what == "created":
                await lifecycle.create_topic(name, {"partitions": 1})
            else:
                await lifecycle.alter_topic(name, {"partitions": partitions + 1})
            self.shapes.append(_shape(storage))
            self.report.counts[f"topics {what}"] += 1
            if what != "deleted":
                accepted = storage.publish(name, 0, [Record(payload=b"guest")])
                await accepted.log.until_durable(accepted.offsets.stop)
                group = f"{name}-readers"
                await lifecycle.register_group(group, name)
                storage.commit_offsets(group, name, {0: accepted.offsets.stop})
            await self._pause(0.01)

    # -- a backup --------------------------------------------------------------------------

    async def _back_up(self, storage: Storage) -> TakenBackup:
        await asyncio.sleep(self.rng.uniform(0.03, 0.2))
        descriptors = self.rng.choice([0, 100, 100, 100])
        while True:
            book, ends, first = copy.deepcopy(self.book), dict(self.ends), len(self.shapes) - 1
            cut = Cut(storage.machine.files, ROOT, descriptors)
            try:
                await storage.cut(cut)
                taken = TakenBackup(book, ends, slice(first, len(self.shapes) + 1))
                taken.tree = await self._copy(cut)
                return taken
            except CutLostError:
                self.report.counts["cuts lost"] += 1
                descriptors = 100
            finally:
                cut.close()

    async def _copy(self, cut: Cut) -> Tree:
        # The thread of a broker lists one directory after the other while jobs run.
        directories = cut._walk("")
        for directory in self.rng.sample(directories, len(directories)):
            await self._pause(0.003)
            cut._walk(directory)
        listing = cut.list_entries()
        tree: dict[str, Leaf | None] = dict.fromkeys(listing)
        while (found := cut.take()) is not None:
            await self._pause(0.0005)
            path, status, content = found.path, found.status, found.content
            if isinstance(content, bytes):
                self.report.counts["files kept in memory"] += 1
                content = MemoryReader(File(0, bytearray(content)))
            cut.confirm_copied(())
            pieces = copy_files.read_chunks(
                content, 0, status.size, copy_files.log_bytes(path, listing)
            )
            data = b"".join(piece for _, piece in pieces)
            tree[path] = Leaf(data, status.mode, status.mtime_ns)
            cut.confirm_copied([path])
        return tree

    # -- the audit -------------------------------------------------------------------------

    async def _audit(self, taken: TakenBackup) -> CommittedData:
        machine, counts = self.machine, self.report.counts
        problem = validate_backup(MemoryEvidence(taken.tree)).problem
        check_invariant("valid", problem is None, str(problem))
        machine.install(taken.tree)
        machine.settings = STORAGE
        await machine.start()
        async with self._inside() as client:
            found = await read_committed_data(client)
        known_before(taken.book, self.book).check(found)
        shape = _shape(machine.storage)
        check_invariant(
            "topics", shape in self.shapes[taken.shapes], f"{shape} at no moment of the cut"
        )
        for topic, end in taken.ends.items():
            log = machine.storage.topics.partition(topic, 0).log
            records = await log.read(log.log_start)
            offsets = [record.offset for record in records]
            check_invariant(
                "there", [int(item.payload) for item in records] == offsets, f"{topic} is mixed up"
            )
            check_invariant("there", log.hwm >= end, f"{topic} ends at {log.hwm}, and not at {end}")
            latest = list(range(max(log.hwm - KEYS, log.log_start), log.hwm))
            check_invariant("there", offsets[-KEYS:] == latest, f"{topic} lacks its last records")
            counts[f"backups with {topic} segments"] += len(offsets) < log.hwm
        counts["backups"] += 1
        counts["backups with transfers"] += bool(found.entries)
        machine.kill()
        return found


def _shape(storage: Storage) -> Shape:
    found = storage.topics.definitions.items()
    return {name: (item.partitions, item.revision) for name, item in found if "guest" in name}


def known_before(before: BankLedger, last: BankLedger) -> BankLedger:
    """A backup may contain what was acknowledged after it began, but nothing that was refused."""
    for orders, outcome in last.orders.items():
        if before.orders.get(orders) != "yes":
            before.orders[orders] = "no" if outcome == "no" else "unknown"
    for event, outcomes in last.events.items():
        before.events[event] |= outcomes - {"yes"}
    return before


def simulate_backups(seed: int) -> Report:
    """Run one seed."""
    # The segments of the simulation are so small that none would need a descriptor.
    with patch.object(cuts, "_SMALL_FILE_BYTES", 200):
        return run_seed(Backups(seed))
