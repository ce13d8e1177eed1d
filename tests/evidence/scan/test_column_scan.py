"""Scanning by columns and scanning record by record give the same, to the byte.

Every log of the fixtures, and mutations of made ones, are scanned both ways: the
same findings, positions and values, the same records in the same order. Windows
and batches are made so small that every boundary is met, and indexes lie.
"""

import itertools
import random
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.segment_scans import (
    LARGER,
    TUNINGS,
    ReferenceScanDirectory,
    Source,
    VectorizedScanDirectory,
    check_with_scanner,
    entries_of,
    log_of,
    mutations,
    prefix_of,
    records,
    ref,
    scan_plain,
    to_comparable,
)

from cursus.evidence.directory import LogDirectory
from cursus.evidence.scan import frame_boundaries
from cursus.evidence.scan.vectorized import Tuning, scan_segment
from cursus.formats.record import MAX_RECORD_BYTES, Record, encode_frame
from cursus.formats.segment import offset_index
from cursus.formats.segment.columns import PADDING_BYTES, decode_frames, record_prefix
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.layout import FileKind
from cursus.replay.interfaces import RecordBatch, SegmentRef, SegmentScan
from cursus.replay.rows.records import ScannedRecord
from cursus.replay.startup import plan
from inspect_db import fixtures

FIXTURES = Path(__file__).resolve().parents[3] / "fixtures"


Seen = list[tuple[bool, ScannedRecord]]


def scan_with_reference(
    data: bytes, segment: SegmentRef, index: IndexPrefix | None
) -> tuple[SegmentScan, Seen]:
    seen: Seen = []
    found = scan_plain(
        Source(data), segment, lambda b: seen.extend((b.reachable, item) for item in b), index
    )
    return found, seen


def scan_by_columns(
    data: bytes, segment: SegmentRef, index: IndexPrefix | None, tuning: Tuning
) -> tuple[SegmentScan, Seen]:
    """The records both ways: walked over, and out of the columns."""
    seen: Seen = []
    passed = bytearray()

    def visit(batch: RecordBatch) -> None:
        items = list(batch)
        columns = batch.columns()
        assert len(batch) == len(items) == len(columns) <= max(tuning.records, 4096)
        assert [columns.record(row) for row in range(len(columns))] == [i.record for i in items]
        assert columns.position.tolist() == [item.position for item in items]
        assert columns.length.tolist() == [item.length for item in items]
        seen.extend((batch.reachable, item) for item in items)

    def on_bytes(position: int, part: memoryview) -> None:
        assert position == len(passed)
        passed.extend(part)

    source = Source(data) if tuning.records % 2 else Source(data, piece=1000)
    found = scan_segment(source, segment, visit, index, on_bytes=on_bytes, tuning=tuning)
    assert passed == data[: segment.size]
    return found, seen


def compare(
    data: bytes, segment: SegmentRef, index: IndexPrefix | None, tuning: Tuning
) -> SegmentScan:
    expected = scan_with_reference(data, segment, index)
    found = scan_by_columns(data, segment, index, tuning)
    assert found == expected
    return found[0]


@pytest.fixture(autouse=True)
def few_chains(monkeypatch: pytest.MonkeyPatch) -> None:
    """Follow chains in lockstep also where that is not worth it."""
    monkeypatch.setattr(frame_boundaries, "_FEW_CHAINS", 1)
    monkeypatch.setattr(frame_boundaries, "_MIN_FRAMES_PER_CHAIN", 1)


# -- every log that there is ---------------------------------------------------------------

LOG_DIRS = sorted({path.parent.parent for path in FIXTURES.rglob("*.log*") if path.is_file()})


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("tuning", TUNINGS, ids=str)
def test_every_log_of_the_fixtures(tuning: Tuning) -> None:
    assert sum(compare_logs(log_dir, itertools.repeat(tuning)) for log_dir in LOG_DIRS) > 250


def compare_logs(log_dir: Path, tunings: Iterator[Tuning]) -> int:
    """Scan every log both ways, with the index beside it; returns how many there are."""
    kinds = {FileKind.SEGMENT_LOG, FileKind.DELETED_LOG}
    count = 0
    with LogDirectory.at(str(log_dir)) as evidence:
        for entry in evidence.entries:
            if entry.kind not in kinds or entry.type != "file" or not entry.topic:
                continue
            count += 1
            data = evidence.read(entry.path, 1 << 26)
            beside = log_dir / entry.path.replace(".log", ".index")
            content = beside.read_bytes() if beside.is_file() else b""
            segment = ref(
                len(data),
                topic=entry.topic,
                partition=entry.partition or 0,
                base=entry.base or 0,
                active=bool(len(data) & 1),
                internal=bool(len(data) & 2),
                gaps_allowed=bool(len(data) & 4),
            )
            compare(data, segment, offset_index.decode_valid_prefix(content), next(tunings))
    return count


CAPTURES = [
    fixture
    for fixture in fixtures.find(FIXTURES)
    if (fixture.folder / "log_dir.tar.xz").is_file() and "ten-thousand" not in fixture.name
]


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("capture", CAPTURES, ids=lambda fixture: str(fixture.name))
def test_every_capture(capture: fixtures.Fixture, tmp_path: Path) -> None:
    """Directories that brokers left behind, healthy, killed and damaged."""
    log_dir = fixtures.materialise(capture, tmp_path)
    assert compare_logs(log_dir, itertools.cycle(LARGER)) > 0
    plainly = check_with_scanner(ReferenceScanDirectory, log_dir)
    assert plainly == check_with_scanner(VectorizedScanDirectory, log_dir)
    assert plainly == check_with_scanner(LogDirectory, log_dir)


JUDGED = sorted(
    path
    for path in {*LOG_DIRS, *(path.parent for path in FIXTURES.rglob("__topic_metadata.json"))}
    if "unreadable" not in str(path)
)


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("part", range(4))
def test_every_directory_is_judged_the_same(part: int) -> None:
    for log_dir in JUDGED[part::4]:
        judged = []
        for kind in (ReferenceScanDirectory, VectorizedScanDirectory, LogDirectory):
            try:
                with kind.at(str(log_dir)) as evidence:
                    judged.append(to_comparable(plan(evidence)))
            except OSError as error:
                judged.append(str(error))
        assert judged[0] == judged[1] == judged[2], log_dir


SAMPLED = [
    "group-names-hostile",
    "values-at-the-edge",
    "recreated-group-wrong-order",
    "index-of-another-segment",
]


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("name", SAMPLED)
def test_damaged_directories_are_judged_the_same(name: str, tmp_path: Path) -> None:
    """Mutations of logs and indexes of whole directories, as the fuzzing of hostile input has."""
    log_dir = Path(shutil.copytree(FIXTURES / name / "log_dir", tmp_path / "log_dir"))
    chance = random.Random(name)
    files = [
        path
        for path in sorted(log_dir.rglob("*"))
        if path.suffix in {".log", ".index"} and path.stat().st_size
    ]
    for _ in range(40):
        path = chance.choice(files)
        data = path.read_bytes()
        (changed,) = mutations(data, 1, chance)
        path.write_bytes(
            changed[: chance.randrange(len(changed) + 1)] if chance.random() < 0.2 else changed
        )
        plainly = check_with_scanner(ReferenceScanDirectory, log_dir)
        assert plainly == check_with_scanner(VectorizedScanDirectory, log_dir)
        assert plainly == check_with_scanner(LogDirectory, log_dir)
        path.write_bytes(data)


# -- mutations -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("part", range(8))
def test_mutations_of_a_log(part: int) -> None:
    chance = random.Random(part)
    data = log_of(records(chance.choice((5, 30, 120)), chance))
    index = prefix_of(entries_of(data))
    ends = set()
    for number, changed in enumerate(mutations(data, 60, chance)):
        segment = ref(
            len(changed),
            active=bool(number & 1),
            gaps_allowed=bool(number & 2),
            internal=bool(number & 4),
            in_use=bool(number & 8),
            base=number % 2,
        )
        found = compare(
            changed, segment, index if number % 3 else None, TUNINGS[number % len(TUNINGS)]
        )
        ends.add(found.end)
    assert len(ends) > 1


@pytest.mark.full_size
def test_every_bit_and_every_length_of_a_small_log() -> None:
    chance = random.Random(1)
    data = log_of(records(3, chance, producer_id=b"p", transactional_id=b"t"))
    for at in range(len(data)):
        for changed in (data[:at], *(flip(data, at, bit) for bit in range(8))):
            compare(changed, ref(len(changed)), None, TUNINGS[0])


def flip(data: bytes, at: int, bit: int) -> bytes:
    changed = bytearray(data)
    changed[at] ^= 1 << bit
    return bytes(changed)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(
    offsets=st.lists(
        st.one_of(st.integers(0, 6), st.integers(2**64 - 3, 2**64 - 1)), min_size=1, max_size=12
    ),
    base=st.sampled_from([0, 3, 2**64 - 2]),
    gaps=st.booleans(),
    tuning=st.sampled_from(TUNINGS),
)
def test_offsets_up_to_the_end_of_the_numbers(
    offsets: list[int], base: int, gaps: bool, tuning: Tuning
) -> None:
    data = log_of(Record(b"orders", 0, offset) for offset in offsets)
    compare(data, ref(len(data), base=base, gaps_allowed=gaps), None, tuning)


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("tuning", TUNINGS, ids=str)
def test_foreign_records_among_ours_in_great_number(tuning: Tuning) -> None:
    """More findings than are told one by one, of two codes, in the order of the file."""
    chance = random.Random(7)
    topics = [b"orders", b"orders", b"other", b"order", b"x" * 300, b""]
    found = [
        Record(chance.choice(topics), chance.choice((0, 0, 1)), chance.randrange(2600) // 2)
        for _ in range(2600)
    ]
    data = log_of(found)
    scan = compare(data, ref(len(data)), None, tuning)
    assert sum("repeated" in item.detail for item in scan.findings) == 2


@pytest.mark.parametrize("field", ["partition", "epoch"])
def test_numbers_out_of_range_end_the_scan(field: str) -> None:
    data = bytearray(log_of(records(40, random.Random(3), producer_id=b"p")))
    at = 0
    for _ in range(30):
        at += 4 + int.from_bytes(data[at : at + 4], "big")
    place = {"partition": 4 + 4 + 8, "epoch": 4 + 4 + 8 + 12 + 3 + 8}[field]
    data[at + place] |= 0x80
    for tuning in TUNINGS:
        scan = compare(bytes(data), ref(len(data)), None, tuning)
        assert [item.code for item in scan.findings] == [f"record_{field}_out_of_range"]
        assert scan.findings[0].position == at


# -- finding frames ---------------------------------------------------------------------------


def hostile_indexes(data: bytes, chance: random.Random) -> Iterator[list[tuple[int, int]]]:
    honest = entries_of(data)
    size = len(data)
    yield []
    yield honest
    yield [(offset, position + 1) for offset, position in honest]
    yield [(offset + 1, position) for offset, position in honest]
    yield [(at + 1, at + 1) for at in range(size)]  # everywhere
    yield [(at + 1, at + 1) for at in range(300)] + honest[-1:]
    yield [(at, size + at) for at in range(1, 50)]
    yield [(at, 2**64 - 60 + at) for at in range(1, 50)]
    for _ in range(20):
        positions = sorted(chance.sample(range(1, size), 40))
        yield [(number + 1, position) for number, position in enumerate(positions)]


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("tuning", TUNINGS, ids=str)
def test_no_entry_of_an_index_is_believed(tuning: Tuning) -> None:
    chance = random.Random(11)
    data = log_of(records(120, chance))
    for number, entries in enumerate(hostile_indexes(data, chance)):
        found = compare(data, ref(len(data)), prefix_of(entries), tuning)
        assert found.end == "clean"
        assert found.index is not None
        if number in (0, 1):
            assert found.index.mismatch_count == 0


@pytest.mark.slow
def test_frames_carried_in_payloads_are_not_mistaken_for_frames() -> None:
    """Whole logs in a payload, frames that point into each other, needles everywhere."""
    chance = random.Random(5)
    inner = log_of(records(30, chance))
    begin = record_prefix(b"orders", 0)
    traps = [inner, inner[1:], begin * 40, (struct.pack(">I", 200) + begin) * 40, bytes(900)]
    outer = [
        Record(b"orders", 0, offset, payload=chance.choice(traps)[: chance.randrange(4000)])
        for offset in range(200)
    ]
    data = log_of(outer)
    for tuning in TUNINGS:
        for index in (None, prefix_of(entries_of(data))):
            assert compare(data, ref(len(data)), index, tuning).end == "clean"


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    sizes=st.lists(st.integers(80, 400), max_size=80),
    guesses=st.sets(st.integers(0, 20_000), max_size=60),
    cut=st.integers(0, 400),
    wrong=st.one_of(st.none(), st.tuples(st.integers(0, 79), st.integers(0, 2**32 - 1))),
    lanes=st.integers(2, 60),
    few=st.sampled_from([1, 4, 8]),
)
def test_the_walk_is_the_plain_walk(
    sizes: list[int],
    guesses: set[int],
    cut: int,
    wrong: tuple[int, int] | None,
    lanes: int,
    few: int,
) -> None:
    """The result is that of a loop over the length prefixes, whatever is guessed."""
    parts = [struct.pack(">I", size) + b"CDM2".ljust(size, b"\1") for size in sizes]
    if wrong is not None and parts:
        at = wrong[0] % len(parts)
        parts[at] = struct.pack(">I", wrong[1]) + parts[at][4:]
    data = b"".join(parts)
    data = data[: max(len(data) - cut, 0)]
    expected, at, invalid = [], 0, False
    while at + 4 <= len(data):
        length = int.from_bytes(data[at : at + 4], "big")
        invalid = not 80 <= length <= MAX_RECORD_BYTES
        if invalid or at + 4 + length > len(data):
            break
        expected.append(at)
        at += 4 + length
    buffer = bytearray(data + bytes(PADDING_BYTES))
    places = np.array(sorted(g for g in guesses if 0 < g < len(data) - 4), np.int64)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(frame_boundaries, "_FEW_CHAINS", few)
        found = frame_boundaries.walk(
            buffer,
            np.frombuffer(buffer, np.uint8),
            len(data),
            record_prefix=b"CDM2",
            guesses=places if guesses else None,
            max_chains=lanes,
        )
    assert (found.starts.tolist(), found.stop, found.invalid_length_follows) == (
        expected,
        at,
        invalid,
    )


def test_frames_outside_of_the_window_are_not_decoded() -> None:
    data = np.frombuffer(encode_frame(Record(b"orders")) + bytes(PADDING_BYTES - 1), np.uint8)
    one = np.zeros(1, np.int64)
    with pytest.raises(ValueError):
        decode_frames(data, one, one + 90, one, record_prefix(b"orders", 0))


# -- windows --------------------------------------------------------------------------------


def test_batches_that_are_kept_stay_as_they_are() -> None:
    data = log_of(records(3000, random.Random(2)))
    kept: list[RecordBatch] = []
    tuning = Tuning(window=20_000, min_vectorized_bytes=0)
    scan_segment(Source(data), ref(len(data)), kept.append, tuning=tuning)
    assert len(kept) > 5
    again = b"".join(encode_frame(item.record) for item in itertools.chain(*kept))
    assert again == data


@pytest.mark.slow
def test_the_largest_record_and_small_ones_around_it() -> None:
    small = records(20, random.Random(4))
    large = Record(b"orders", 0, 20, payload=bytes(MAX_RECORD_BYTES - 86))
    after = [Record(b"orders", 0, offset) for offset in range(21, 30)]
    data = log_of([*small, large, *after])
    seen: list[int] = []
    found = scan_segment(
        Source(data), ref(len(data)), lambda b: seen.extend(b.columns().offset.tolist())
    )
    assert (found.end, seen) == ("clean", list(range(30)))


@pytest.mark.slow
def test_a_sparse_file_costs_what_is_in_it(tmp_path: Path) -> None:
    """A terabyte of nothing between records: holes are not read, what stands behind is found."""
    head, behind = log_of(records(2000, random.Random(8))), log_of(records(3, random.Random(9)))
    size = 1 << 40
    directory = tmp_path / "orders"
    directory.mkdir()
    path = directory / "partition_0_segment_00000000000000000000.log"
    with path.open("wb") as log:
        log.write(head)
        try:
            log.truncate(size)
        except OSError:
            pytest.skip("the file system has no files of this size")
        log.seek(size - (1 << 30))
        log.write(behind)
    with LogDirectory.at(str(tmp_path)) as evidence:
        found = evidence.scan(ref(size))
    path.unlink()
    assert (found.end, found.end_position, found.record_count) == ("damaged", len(head), 2000)
    assert [item.code for item in found.findings] == ["record_length_invalid"]
    assert [(run.position, run.records) for run in found.unreachable] == [(size - (1 << 30), 3)]


def test_an_error_of_who_takes_the_bytes_is_not_one_of_the_file() -> None:
    def on_bytes(_position: int, _part: memoryview) -> None:
        raise BrokenPipeError

    data = log_of(records(3, random.Random(0)))
    with pytest.raises(BrokenPipeError):
        scan_segment(Source(data), ref(len(data)), None, on_bytes=on_bytes)


class Failing(Source):
    """The disk fails from one byte on, or the file ends there."""

    def __init__(self, data: bytes, end: int, *, error: bool) -> None:
        super().__init__(data)
        self.end = end
        self.error = error

    def pread(self, length: int, position: int) -> bytes:
        if position >= self.end and self.error:
            raise OSError(5, "Input/output error")
        return self.data[position : min(position + length, self.end)]


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("error", [True, False])
def test_a_file_is_used_up_to_the_byte_where_it_fails(error: bool) -> None:
    data = log_of(records(60, random.Random(6)))
    for end in range(0, len(data), 197):
        whole = scan_with_reference(data[:end], ref(end), None)[0]
        results = []
        for tuning in (None, *TUNINGS):
            source = Failing(data, end, error=error)
            segment = ref(len(data))
            seen: list[ScannedRecord] = []
            passed = bytearray()
            if tuning is None:
                results.append((scan_plain(source, segment, seen.extend), seen))
                continue

            def on_bytes(_position: int, part: memoryview, passed: bytearray = passed) -> None:
                passed.extend(part)

            scan = scan_segment(source, segment, seen.extend, on_bytes=on_bytes, tuning=tuning)
            results.append((scan, seen))
            assert passed == data[:end]
        assert all(result == results[0] for result in results)
        assert results[0][0].end == "unreadable"
        assert results[0][0].record_count == whole.record_count
