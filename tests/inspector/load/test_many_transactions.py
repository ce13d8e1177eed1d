"""The tables that grow with every transaction: their rows, and which of them an update writes."""

import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from support.checkpoint_vectors import batch_of
from support.database_help import rows
from support.growing_logs import AS_OF, tables

from cursus import layout
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import FrameEncoder, Record
from cursus.formats.segment import control_record
from inspect_db import load
from inspect_db.load.scan import cache
from inspect_db.load.tables import sequences


class Store:
    """A topic of two partitions, beside one so large that no update becomes a full build."""

    def __init__(self, place: Path) -> None:
        self.log_dir, self.database = place / "logs", place / "logs.db"
        self.ends = [0, 0]
        self.declare("t")
        for topic in ("t", "large"):
            (self.log_dir / topic).mkdir()
        large = FrameEncoder(b"large", 0).frame(Record(payload=bytes(1 << 20)), 0)
        (self.log_dir / "large" / layout.segment_log(0, 0)).write_bytes(large)
        self.roll(0)
        self.roll(1)

    def declare(self, *topics: str) -> None:
        self.log_dir.mkdir(parents=True, exist_ok=True)
        declared = [topic_manifest.TopicDefinition("large", 1, 1, 1, 1)]
        declared += [topic_manifest.TopicDefinition(topic, 1, 1, 2, 1) for topic in topics]
        (self.log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode(declared))

    def logs(self, partition: int) -> list[Path]:
        return sorted(self.log_dir.glob(f"t/partition_{partition}_*.log"))

    def roll(self, partition: int) -> None:
        for name in (layout.segment_log, layout.segment_index):
            (self.log_dir / "t" / name(partition, self.ends[partition])).touch()

    def append(self, partition: int, *records: Record) -> None:
        with self.logs(partition)[-1].open("ab") as log:
            log.writelines(FrameEncoder(b"t", partition).frames(records, self.ends[partition]))
        self.ends[partition] += len(records)

    def journal(self, *states: tuple[str, int, str]) -> None:
        staged = [tj.StagedRecord("t", 0, tj.Message(sequence=1))]
        common = {"producer": "p", "revision": 1, "created_at": AS_OF, "updated_at": AS_OF}
        frames = (
            tj.encode_frame(
                tj.Transaction(name, epoch=epoch, state=state, messages=staged, **common)
            )
            for name, epoch, state in states
        )
        (self.log_dir / layout.JOURNAL).write_bytes(b"".join(frames))

    def build(self, name: str = "logs.db", **options) -> load.BuildResult:
        target = str(self.database.with_name(name))
        return load.build(str(self.log_dir), target, load.BuildOptions(AS_OF, **options))

    def update_and_compare(self) -> None:
        assert not self.build(update=True).full
        self.build("full.db")
        assert tables(self.database) == tables(self.database.with_name("full.db"))


def staged(name: str, epoch: int, *numbers: int) -> list[Record]:
    owner = name.encode("utf-8", "surrogateescape")
    common = {"epoch": epoch, "transactional_id": owner, "transaction_state": b"open"}
    return [Record(producer_id=b"p" + owner, sequence=number, **common) for number in numbers]


def marker(name: str, epoch: int, kind: str = "commit") -> Record:
    key, value = control_record.encode_control_fields(kind, epoch)
    return Record(
        epoch=epoch,
        transactional_id=name.encode("utf-8", "surrogateescape"),
        transaction_state=b"committed" if kind == "commit" else b"aborted",
        transaction_marker=kind.encode(),
        control_type=b"transaction",
        control_version=2,
        control_coordinator_epoch=epoch,
        control_key=key,
        control_value=value,
    )


def test_each_transaction_has_its_outcome_and_offsets(tmp_path: Path) -> None:
    store = Store(tmp_path)
    store.append(0, *staged("a", 0, 1, 2), *staged("b", 0, 1), *staged("a", 0, 3))  # 0 to 3
    store.roll(0)
    store.append(0, marker("a", 0), marker("b", 0, "abort"), marker("lone", 0))  # 4 to 6
    store.append(0, *staged("a", 1, 1), marker("a", 1), *staged("a", 1, 2))  # 7 to 9
    store.append(0, *staged("a", 2, 1), marker("a", 2))  # 10 and 11
    store.journal(("a", 2, "committing"), ("c", 5, "open"))
    store.build()
    assert rows(
        store.database,
        "select transactional_id, producer_epoch, outcome, written_records, first_offset, "
        "last_offset, marker, marker_offset, staged_records from transaction_partitions",
    ) == [
        ("a", 0, "committed", 3, 0, 3, "commit", 4, 0),
        ("a", 1, "committed", 1, 7, 7, "commit", 8, 0),
        ("a", 1, "undecided", 1, 9, 9, None, None, 0),
        ("a", 2, "committing", 1, 10, 10, "commit", 11, 1),
        ("b", 0, "aborted", 1, 2, 2, "abort", 5, 0),
        ("c", 5, "staged", 0, None, None, None, None, 1),
    ]


@pytest.mark.parametrize("reduced_from", [1, sequences.MIN_RUNS_TO_MERGE])
def test_sequences_are_united_across_segments(reduced_from, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sequences, "MIN_RUNS_TO_MERGE", reduced_from)
    store, most = Store(tmp_path), 2**64 - 1
    for numbers in ([1, 2, 7], [8, 2, 3], [7, 8, 9, 12]):
        store.append(0, *staged("a", 0, *numbers))
        store.roll(0)
    store.append(0, *staged("a", 1, most, 1))
    stored = checkpoints.encode_producers({"pa": checkpoints.ProducerEntry(0, 14)})
    (store.log_dir / "t" / layout.producers_file_name(0)).write_bytes(stored)
    store.build()
    assert rows(store.database, "select * from producer_gaps") == [
        ("t", 0, "pa", 0, 4, 6, 5, 2),
        ("t", 0, "pa", 0, 10, 11, 8, 9),
        ("t", 0, "pa", 0, 13, 14, 9, None),
        ("t", 0, "pa", 1, 2, str(most - 1), 11, 10),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("busy", [False, True])
def test_an_update_does_not_write_old_transactions_again(busy: bool, tmp_path: Path) -> None:
    """Also after a small segment has changed during the build, and is scanned again."""
    store = Store(tmp_path)
    for epoch in range(5):
        if epoch == 4:
            store.roll(0)
        store.append(0, *staged("a", epoch, 1), marker("a", epoch))
    store.journal(("a", 4, "committed"))
    touch = (lambda *_: store.logs(0)[-1].touch()) if busy else None
    built = load.build(str(store.log_dir), str(store.database), load.BuildOptions(AS_OF), touch)
    assert bool(built.changed) is busy
    with closing(sqlite3.connect(store.database)) as connection, connection:
        connection.execute("update transaction_partitions set written_records = 99")
    store.append(0, *staged("a", 5, 1), marker("a", 5))
    store.journal(("a", 5, "committed"))
    assert bool(store.build(update=True).scanned > store.logs(0)[-1].stat().st_size / 2) is busy
    counts = [(99,)] * 4 + [(1,)] * 2
    assert rows(store.database, "select written_records from transaction_partitions") == counts


@pytest.mark.slow
def test_an_update_after_retention_keeps_nothing_of_old_transactions(tmp_path: Path) -> None:
    store = Store(tmp_path)
    for epoch in range(3):
        store.roll(0)
        store.append(0, *staged("a", epoch, 1), marker("a", epoch))
    store.build()
    store.logs(0)[0].unlink()
    store.update_and_compare()
    headers = "select producer_epoch from _record_headers where transactional_id = 'a' order by 1"
    assert rows(store.database, headers) == [(1,), (1,), (2,), (2,)]


@pytest.mark.parametrize("step", [0, 1, 127, 128, -128, -129, 2**15, 2**31, 2**63, 2**64 // 3])
def test_a_stored_batch_keeps_numbers_with_any_step(step: int) -> None:
    offsets = [(2**63 - 50 + step * at) % 2**64 for at in range(100)]
    records = [Record(b"t", 0, it, b"p", 1, epoch) for epoch, it in enumerate(offsets)]
    batch = batch_of(records).to_rows()
    found = cache.decode_rows(batch.segment, cache.encode_rows(batch)).producers
    assert (found.first_offset.tolist(), found.epoch.tolist()) == (offsets, list(range(100)))


class History:
    """Transactions that overlap, abort and reuse epochs, and what can happen to their files."""

    def __init__(self, store: Store, seed: int) -> None:
        self.store, self.chance = store, random.Random(seed)
        self.epochs = dict.fromkeys(["a", "b", "c", "\udcff"], 0)
        self.waiting: list[tuple[int, Record]] = []

    def advance(self) -> None:
        chance = self.chance
        for _ in range(chance.choice([0, 1, 5, 40, 150])):
            self._transact()
        for _ in range(chance.randrange(3)):
            partition = chance.randrange(2)
            changes = [self._journal, self._journal, self._checkpoint, self._declare]
            changes += [self.store.roll, self.store.roll, self._retire, self._zero, self._repeat]
            chance.choice(changes)(partition)

    def _transact(self) -> None:
        chance, store = self.chance, self.store
        name = chance.choice([*self.epochs])
        epoch = self.epochs[name] = max(self.epochs[name] + chance.choice([1] * 8 + [0, -2]), 0)
        kind = chance.choice(["commit"] * 8 + ["abort", None])
        for partition in chance.choice([[0], [1], [0, 1]]):
            numbers = chance.choice([[1, 2, 3]] * 5 + [[1], [], [4, 5], [1, 3, 2], [0, 7]])
            store.append(partition, *staged(name, epoch, *numbers))
            if kind:
                self.waiting.append((partition, marker(name, epoch, kind)))
        if chance.random() < 0.2:
            store.append(0, Record(producer_id=b"plain", sequence=chance.randrange(30)))
        while self.waiting and chance.random() < 0.8:
            store.append(*self.waiting.pop(0))

    def _journal(self, _: int) -> None:
        pick = self.chance.choice
        states = ["committed", "aborted", "open", "committing"]
        names = self.chance.sample(["a", "b", "c"], pick([0, 2, 3]))
        self.store.journal(
            *((it, max(self.epochs[it] - pick([0, 0, 3]), 0), pick(states)) for it in names)
        )

    def _checkpoint(self, partition: int) -> None:
        entry = checkpoints.ProducerEntry(self.epochs["a"], self.chance.randrange(9))
        path = self.store.log_dir / "t" / layout.producers_file_name(partition)
        path.write_bytes(checkpoints.encode_producers({"pa": entry}))

    def _declare(self, declared: int) -> None:
        self.store.declare(*["t"] * declared)

    def _retire(self, partition: int) -> None:
        if older := self.store.logs(partition)[:-1]:
            path = self.chance.choice(older)
            path.rename(path.with_name(layout.deleted_file_name(path.name)))

    def _zero(self, partition: int) -> None:
        path = self.chance.choice(self.store.logs(partition))
        with path.open("r+b") as log:
            log.seek(self.chance.randrange(path.stat().st_size + 1))
            log.write(bytes(200))

    def _repeat(self, partition: int) -> None:
        """The next records have offsets that the log has already."""
        self.store.ends[partition] = max(self.store.ends[partition] - self.chance.randrange(9), 0)


@pytest.mark.slow
@pytest.mark.sample(every=8)
@pytest.mark.parametrize("seed", range(24))
def test_an_update_equals_a_full_build(seed: int, tmp_path: Path) -> None:
    store = Store(tmp_path)
    history = History(store, seed)
    history.advance()
    store.build()
    for _ in range(5):
        history.advance()
        store.update_and_compare()
