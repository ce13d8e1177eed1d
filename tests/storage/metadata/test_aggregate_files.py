"""Aggregate files of a partition, written: vectors byte for byte, and every failure."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.checkpoint_vectors import EVENTS, batch_of, log_of
from support.checkpoint_vectors import event as scanned
from support.store_help import OperationRecorder, files

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.partition.aggregates import EventTable
from cursus.catalogue import look_up_error
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import aggregate_files as af
from cursus.formats.record import Record
from cursus.layout import FileKind
from cursus.replay.checks.aggregates import AggregateFiles as Judged
from cursus.replay.checks.aggregates import AggregateIndex
from cursus.storage.errors import StoreError
from cursus.storage.metadata.aggregate_store import AggregateFiles, Event

INDEX = layout.aggregate_file(0, FileKind.AGGREGATE_INDEX)
KEYS = layout.aggregate_file(0, FileKind.AGGREGATE_KEYS)
SNAPSHOTS = layout.aggregate_file(0, FileKind.AGGREGATE_SNAPSHOTS)
LOG: list[Event] = [(b"a", 1, 0), (b"b", 1, 1), (b"a", 2, 2), (b"a", 3, 5)]


def event(key: bytes, version: int) -> Record:
    return Record(key=key, payload=b"x", aggregate_version=version)


def directory_of(place: Path) -> Path:
    return place / "t" / layout.aggregate_directory(0)


class Opened:
    """The files of one partition, and the table that its log gives."""

    def __init__(
        self,
        place: Path,
        events: list[Event],
        tape: OperationRecorder | None = None,
        *,
        log_start: int = 0,
    ) -> None:
        (place / "t").mkdir(exist_ok=True)
        self.files = AggregateFiles(files(tape), str(place), "t", 0)
        self.table = EventTable(self.files.display_path, log_start)
        self.snapshots = self.files.load([event for event in events if self.table.add(event)])

    def append(self, *event: Any) -> None:
        """An event that stands in the log, in the table and the index."""
        if self.table.add(event):
            self.files.append_to_index([event])

    def save(self, key: bytes, version: int, payload: bytes) -> None:
        self.snapshots |= self.files.save_snapshots([(key, version, payload)])

    def snapshot(self, key: bytes) -> tuple[int, bytes] | None:
        saved = self.snapshots.get(key)
        return (saved.version, self.files.read_snapshot(saved)) if saved is not None else None

    def close(self) -> None:
        self.files.close()


opened = Opened


def judged(place: Path, events: list[Event]) -> Judged:
    """What a plan says of the files beside a log with these events."""
    index = AggregateIndex("t", 0, event_sourcing=True)
    index.visit(
        batch_of([scanned(offset, key, version) for key, version, offset in events]).to_rows()
    )
    with LogDirectory.at(str(place)) as evidence:
        return index.finish(evidence, log_of(100), openable=True)


def good() -> tuple[list[Event], bytes, bytes]:
    """The vector "good" without its entry for the empty key, which is no event (7.2)."""
    vector = next(v for v in EVENTS["stream_index"] if v["name"] == "good")
    index, keys = bytes.fromhex(vector["index_hex"]), bytes.fromhex(vector["keys_hex"])
    names = {item.key_hash: item.key for item in af.decode_keys(keys)[0]}
    entries = [e for e in af.decode_index(index)[0] if names[e.key_hash]]
    events = [(names[e.key_hash], e.version, e.offset) for e in entries]
    assert len(events) == 4
    return events, index[: 32 * 4], keys[: -len(af.encode_key(b""))]


def test_appends_are_byte_for_byte_those_of_the_vector(tmp_path: Path) -> None:
    events, index, keys = good()
    store = opened(tmp_path, [])
    for item in events:
        store.append(*item)
    found = directory_of(tmp_path)
    assert ((found / INDEX).read_bytes(), (found / KEYS).read_bytes()) == (index, keys)
    assert (found / INDEX).stat().st_mode & 0o777 == 0o600
    assert found.stat().st_mode & 0o777 == 0o750
    store.close()
    again = opened(tmp_path, events)
    assert ((found / INDEX).read_bytes(), (found / KEYS).read_bytes()) == (index, keys)
    assert again.table.version(b"order-123") == 3
    assert again.table.offsets(b"order-123", 2, 99) == [1, 5]


@pytest.mark.parametrize("vector", EVENTS["stream_index"], ids=lambda v: str(v["name"]))
def test_whatever_stands_there_is_built_anew(vector: dict[str, Any], tmp_path: Path) -> None:
    events, index, keys = good()
    directory = directory_of(tmp_path)
    directory.mkdir(parents=True)
    (directory / INDEX).write_bytes(bytes.fromhex(vector["index_hex"]))
    (directory / KEYS).write_bytes(bytes.fromhex(vector["keys_hex"]))
    opened(tmp_path, events).close()
    assert ((directory / INDEX).read_bytes(), (directory / KEYS).read_bytes()) == (index, keys)
    assert judged(tmp_path, events).findings == ()


@pytest.mark.parametrize("vector", EVENTS["snapshot_store"], ids=lambda v: str(v["name"]))
def test_snapshots_are_loaded_cut_and_saved(vector: dict[str, Any], tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    directory.mkdir(parents=True)
    data = bytes.fromhex(vector["hex"])
    (directory / SNAPSHOTS).write_bytes(data)
    rows, end = af.decode_snapshots(data)
    highest = {row.key: max(r.version for r in rows if r.key == row.key) for row in rows if row.key}
    versions = [(key, v) for key, last in highest.items() for v in range(1, last + 1)]
    events = [(key, v, offset) for offset, (key, v) in enumerate([(b"probe", 1), *versions])]
    store = opened(tmp_path, events)
    # The reference leaves one stray byte until the next save and refuses "torn_after_keylen"
    # (an accident, docs/spec/journal.md, section 7.3); ours cuts both at open, as its plan says.
    assert (directory / SNAPSHOTS).read_bytes() == data[:end]
    assert end == vector.get("truncated_to", end)
    for item in vector.get("snapshots", ()):
        found = store.snapshot(item["key"].encode())
        assert found == (item["version"], item["payload"].encode())
    store.save(b"probe", 1, b"p")
    written = (directory / SNAPSHOTS).read_bytes()
    assert written == data[:end] + af.encode_snapshot(b"probe", 1, b"p")
    assert len(written) == vector.get("size_after_next_save_of_probe_1_p", len(written))
    store.close()
    # The vectors also store an empty key, version and payload. These are 14 zero bytes.
    codes = [item.code for item in judged(tmp_path, events).findings]
    assert codes == ["snapshot_zeroed"] * any(not row.key for row in rows)
    assert opened(tmp_path, events).snapshot(b"probe") == (1, b"p")


def test_a_log_without_its_beginning_gives_each_key_its_base(tmp_path: Path) -> None:
    store = opened(tmp_path, [(b"a", 7, 50), (b"a", 8, 51), (b"b", 1, 52)], log_start=50)
    table = store.table
    assert (table.version(b"a"), table.offsets(b"a", 1, 99), table.offsets(b"a", 8, 99)) == (
        8,
        [50, 51],
        [51],
    )
    store.append(b"a", 9, 60)
    assert table.offsets(b"a", 9, 99) == [60]


def test_others_see_the_versions_below_the_high_watermark() -> None:
    table = EventTable("t")
    for event in LOG:
        assert table.add(event)
    assert [table.version(b"a", end) for end in (0, 1, 2, 3, 5, 6)] == [0, 1, 1, 2, 2, 3]
    assert table.offsets(b"a", 1, 5) == [0, 2]
    assert table.version(b"a") == 3


def test_a_jump_in_the_log_builds_nothing(tmp_path: Path) -> None:
    for events in ([(b"a", 2, 0)], [(b"a", 1, 0), (b"a", 3, 1)]):
        with pytest.raises(StoreError) as error:
            opened(tmp_path, events)
        assert error.value.code == "stream_index_gap"
    repeated = [(b"a", 1, 0), (b"a", 1, 1), (b"", 1, 2), (b"b", 0, 3), (b"a", 2, 4)]
    assert opened(tmp_path, repeated).table.offsets(b"a", 1, 99) == [0, 4]


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        (lambda s: s.append_event("t", 0, event(b"a", 5)), "version_conflict"),
        (lambda s: s.append_event("t", 0, event(b"a", 3)), "version_conflict"),
        (lambda s: s.append_event("t", 0, event(b"new", 2)), "version_conflict"),
        (lambda s: s.append_event("t", 0, event(b"", 1)), "aggregate_key_invalid"),
        (lambda s: s.append_event("t", 0, event(b"k" * 65_536, 1)), "aggregate_key_invalid"),
        (
            lambda s: s.save_aggregate_snapshot("t", 0, b"a", 4, b"x"),
            "snapshot_version_exceeds_stream",
        ),
        (
            lambda s: s.save_aggregate_snapshot("t", 0, b"new", 1, b"x"),
            "snapshot_version_exceeds_stream",
        ),
        (lambda s: s.save_aggregate_snapshot("t", 0, b"a", 3, b""), "aggregate_snapshot_invalid"),
    ],
)
def test_what_is_refused_is_not_written(request_: Any, code: str, tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("t", {"partitions": 1, "event_sourcing": True})
        for key, version, _ in LOG:
            storage.append_event("t", 0, event(key, version))
        before = [(p.name, p.read_bytes()) for p in sorted(directory_of(tmp_path).iterdir())]
        with pytest.raises(StoreError) as error:
            request_(storage)
        assert error.value.code == code
        assert look_up_error(code)
        after = [(p.name, p.read_bytes()) for p in sorted(directory_of(tmp_path).iterdir())]
        assert before == after
        assert storage.partition("t", 0).leo == len(LOG)


def test_a_snapshot_that_failed_is_cut_off_before_the_next(tmp_path: Path) -> None:
    for kind in ("write", "fsync"):
        place = tmp_path / kind
        place.mkdir()
        tape = OperationRecorder()
        store = opened(place, LOG, tape)
        store.save(b"a", 1, b"one")
        tape.fail_at = len(tape.operations) + (kind == "fsync")
        with pytest.raises(StoreError):
            store.save(b"a", 3, b"a long state that is not acknowledged")
        assert store.snapshot(b"a") == (1, b"one")
        store.save(b"a", 2, b"two")
        store.close()
        assert opened(place, LOG).snapshot(b"a") == (2, b"two")
        decoded, _ = af.decode_snapshots((directory_of(place) / SNAPSHOTS).read_bytes())
        assert [item.payload for item in decoded] == [b"one", b"two"]


def test_every_crash_is_mended_by_the_next_first_use(tmp_path: Path) -> None:
    """Acknowledged snapshots survive; index and keys are built anew whatever is left of them."""
    number = 0
    while True:
        place = tmp_path / str(number)
        place.mkdir()
        before = opened(place, LOG)
        before.save(b"a", 1, b"one")
        before.close()
        tape = OperationRecorder(number, dead=True)
        acknowledged = b"one"
        with suppress(StoreError):
            store = opened(place, LOG, tape)
            store.append(b"c", 1, 7)
            store.save(b"a", 3, b"three")
            acknowledged = b"three"
        if not tape.failed:
            break
        events: list[Event] = [*LOG, (b"c", 1, 7)]
        assert {f.effect for f in judged(place, events).findings} <= {"recovers", "repairs"}
        after = opened(place, events)
        found = after.snapshot(b"a")
        assert found is not None
        assert found[1] in {acknowledged, b"three"}
        assert after.table.version(b"c") == 1
        after.close()
        assert judged(place, events).findings == ()
        number += 1
    assert number >= 12


# -- the rewrite of the snapshot file ----------------------------------------------------


def record_of(key: bytes, version: int, payload: bytes) -> bytes:
    lengths = version.to_bytes(8, "big") + len(payload).to_bytes(4, "big")
    return len(key).to_bytes(2, "big") + key + lengths + payload


def test_a_file_that_is_mostly_superseded_keeps_the_last_record_of_each_key(tmp_path: Path) -> None:
    opened, path = Opened(tmp_path, LOG), directory_of(tmp_path) / SNAPSHOTS
    opened.save(b"b", 1, b"only once")
    opened.save(b"a", 1, b"1" * 600_000)
    chosen = opened.snapshots[b"a"]
    opened.save(b"a", 2, b"2" * 600_000)
    assert path.stat().st_size > 1_200_000
    opened.save(b"a", 3, b"3" * 600_000)
    assert path.read_bytes() == record_of(b"b", 1, b"only once") + record_of(
        b"a", 3, b"3" * 600_000
    )
    assert opened.files.read_snapshot(opened.snapshots[b"b"]) == b"only once"
    assert opened.files.read_snapshot(chosen) == b"1" * 600_000, "a slow reader gets what it chose"
    replaced = chosen.generation.replaced_file
    del chosen, opened
    with pytest.raises(OSError, match="Bad file descriptor"):
        replaced.pread(1, 0)


def test_the_first_use_shrinks_an_old_file_and_removes_a_leftover(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    directory.mkdir(parents=True)
    old = [record_of(b"a", version, b"%d" % version * 600_000) for version in (1, 3, 2)]
    (directory / SNAPSHOTS).write_bytes(b"".join(old) + b"\0")
    (directory / f"{SNAPSHOTS}.tmp").write_bytes(b"cut off")
    assert Opened(tmp_path, LOG).snapshot(b"a") == (2, b"2" * 600_000)
    assert (directory / SNAPSHOTS).read_bytes() == old[-1]
    assert not (directory / f"{SNAPSHOTS}.tmp").exists()


def test_a_failed_rewrite_does_not_fail_the_save(tmp_path: Path, caplog: Any) -> None:
    opened, obstacle = Opened(tmp_path, LOG), directory_of(tmp_path) / f"{SNAPSHOTS}.tmp"
    obstacle.mkdir()
    for version in (1, 2, 3, 3):
        opened.save(b"a", version, b"%d" % version * 600_000)
    assert opened.snapshot(b"a") == (3, b"3" * 600_000)
    assert len(caplog.messages) == 1
    obstacle.rmdir()
    opened.save(b"a", 3, b"4" * 600_000)
    assert (directory_of(tmp_path) / SNAPSHOTS).read_bytes() == record_of(b"a", 3, b"4" * 600_000)


@pytest.mark.parametrize(
    ("old_bytes", "min_superseded", "is_rewritten"),
    [(200, 100, True), (200, 1000, False), (50, 10, False)],
)
def test_snapshots_are_rewritten_only_if_most_and_enough_bytes_are_superseded(
    old_bytes: int, min_superseded: int, is_rewritten: bool, tmp_path: Path
) -> None:
    (tmp_path / "t").mkdir()
    store = AggregateFiles(files(), str(tmp_path), "t", 0, min_superseded)
    store.load(LOG)
    store.save_snapshots([(b"a", 1, b"o" * old_bytes), (b"a", 2, b"n" * 100)])
    assert (b"ooo" not in (directory_of(tmp_path) / SNAPSHOTS).read_bytes()) == is_rewritten


def test_a_rewrite_keeps_snapshots_that_it_copies_in_several_chunks(tmp_path: Path) -> None:
    state, large = opened(tmp_path, LOG), b"a" * (1 << 20)
    state.save(b"a", 1, large * 2)
    state.save(b"a", 2, large)
    state.save(b"b", 1, b"small")
    assert (directory_of(tmp_path) / SNAPSHOTS).stat().st_size < len(large) + 100
    assert (state.snapshot(b"a"), state.snapshot(b"b")) == ((2, large), (1, b"small"))
