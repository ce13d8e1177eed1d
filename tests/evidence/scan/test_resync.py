"""Behind every kind of damage, the columns give the same as the plain search."""

import random
from dataclasses import replace

import pytest
from support.damaged_logs import DAMAGE, FORMATS, damaged_log, frame
from support.segment_scans import TUNINGS, Source, ref, scan_plain

from cursus.evidence.scan.vectorized import revisit, scan_segment
from cursus.formats.record import Record, encode_frame
from cursus.replay.batches import ColumnBatch


def run_scan(scan, source, segment, **options):
    seen = []

    def visit(batch):
        seen.extend(
            (batch.reachable, batch.estimated, batch.has_older_format, item) for item in batch
        )

    return scan(source, segment, visit, **options), seen


def compare(form, damage, seed):
    chance = random.Random(f"{form} {damage} {seed}")
    data, number = damaged_log(form, damage, chance)
    segment = ref(len(data), later_formats=chance.random() < 0.8, number=number)
    expected, records = run_scan(scan_plain, Source(data), segment)
    for tuning in (replace(TUNINGS[0], max_chains=40), chance.choice(TUNINGS[1:])):
        assert run_scan(scan_segment, Source(data), segment, tuning=tuning) == (expected, records)
    again = []
    if revisit(Source(data), expected, lambda it: again.extend((it.estimated, at) for at in it)):
        assert again == [(estimated, item) for _, estimated, _, item in records]


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("form", FORMATS)
def test_both_scans_agree(form, damage):
    compare(form, damage, 0)


@pytest.mark.full_size
@pytest.mark.parametrize("seed", range(1, 16))
def test_both_scans_agree_with_more_seeds(seed):
    for form in FORMATS:
        for damage in DAMAGE:
            compare(form, damage, seed)


@pytest.mark.parametrize("form", ["CDM2", "CDM5", "CDM6", "unversioned", "unordered", "A", "B"])
def test_the_scan_returns_to_the_columns(form):
    data, number = damaged_log(form, "zeros", random.Random(1), count=900, nested=0, times=1)
    batches = []
    segment = ref(len(data), later_formats=True, number=number)
    found = scan_segment(Source(data), segment, batches.append)
    assert found.unreachable[0].records > 20
    assert sum(len(it) for it in batches if not (it.reachable or isinstance(it, ColumnBatch))) == 1
    assert revisit(Source(data), found, lambda _: None)


def test_counted_offsets_end_at_the_highest_one():
    data = frame(0, 2**64 - 1) + frame("A", 0) * 2 + bytes(9) + frame("A", 0) * 2
    segment = ref(len(data), later_formats=True, number=0)
    expected = run_scan(scan_plain, Source(data), segment)
    assert [2**64 - item.record.offset for *_, item in expected[1]] == [1, 1, 1, 2, 2]
    assert run_scan(scan_segment, Source(data), segment, tuning=TUNINGS[0]) == expected


class Failing(Source):
    """The file cannot be read from the byte ``end`` on."""

    def __init__(self, data, end):
        super().__init__(data)
        self.end = end

    def pread(self, length, position):
        if position >= self.end:
            raise OSError(5, "Input/output error")
        return self.data[position : min(position + length, self.end)]


@pytest.mark.parametrize("end", range(1000, 9000, 1111))
def test_records_between_damage_and_an_unreadable_byte_are_delivered(end):
    frames = [encode_frame(Record(b"orders", 0, at, payload=bytes(10))) for at in range(100)]
    data = bytes(100) + b"".join(frames[1:])
    assert len(data) == 10_000
    expected = run_scan(scan_plain, Failing(data, end), ref(len(data)))
    assert (expected[0].end, len(expected[1])) == ("unreadable", end // 100 - 1)
    for tuning in TUNINGS:
        assert run_scan(scan_segment, Failing(data, end), ref(len(data)), tuning=tuning) == expected
