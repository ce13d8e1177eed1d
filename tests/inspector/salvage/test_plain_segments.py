"""Extents from the index of a plain segment give the same salvage as a scan of its records."""

import random
import struct

import pytest

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.salvage import salvage_with_report
from inspect_db.salvage.reading import log

COUNT = 900
ENTRY = struct.Struct(">QQ")


def write_two_segments(folder, *, events):
    """A closed and an active segment of about 2.5 MiB, with records of many sizes."""
    rng = random.Random(1)
    with BlockingRuntime.start(str(folder)) as runtime:
        storage = runtime.storage
        storage.create_topic("t", {"partitions": 1, "event_sourcing": events})
        for first in (0, COUNT):
            if first:
                storage.partition("t", 0).roll()
            records = [
                Record(
                    key=b"k%d" % number,
                    payload=b"x" * rng.randrange(6000),
                    aggregate_version=int(events),
                )
                for number in range(first, first + COUNT)
            ]
            storage.publish("t", 0, records)
    return folder / "t" / layout.segment_log(0, 0)


def keep(segment):
    pass


def delete_checksums(segment):
    segment.with_suffix(".crc").unlink()


def cut_checksums(segment):
    checksums = segment.with_suffix(".crc")
    checksums.write_bytes(checksums.read_bytes()[:4096])


def delete_index(segment):
    segment.with_suffix(".index").unlink()


def cut_index(segment):
    index = segment.with_suffix(".index")
    index.write_bytes(index.read_bytes()[: 10 * ENTRY.size])


def shift_index(segment):
    index = segment.with_suffix(".index")
    entries = [it for it in ENTRY.iter_unpack(index.read_bytes()) if any(it)]
    index.write_bytes(b"".join(ENTRY.pack(offset + 1, at) for offset, at in entries))


def flip_a_payload(segment):
    data = segment.read_bytes()
    at = data.index(b"x" * 100, len(data) // 2)
    segment.write_bytes(data[:at] + b"y" + data[at + 1 :])


def read_files(folder):
    return {str(it.relative_to(folder)): it.read_bytes() for it in folder.rglob("*.json*")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "events", "is_plain"),
    [
        (keep, False, True),
        (keep, True, True),
        (delete_checksums, False, True),
        (cut_index, False, True),
        (cut_checksums, False, False),
        (delete_index, False, False),
        (shift_index, False, False),
        (flip_a_payload, False, False),
    ],
)
def test_the_index_gives_the_salvage_of_a_scan(change, events, is_plain, tmp_path, monkeypatch):
    change(write_two_segments(tmp_path / "logs", events=events))
    derive, derived = log.derive_extents, set()

    def note(evidence, plan, scan):
        if (extents := derive(evidence, plan, scan)) is not None:
            derived.add(scan.segment.base)
        return extents

    for name, function in ("index", note), ("scan", lambda *_: None):
        monkeypatch.setattr(log, "derive_extents", function)
        salvage_with_report(str(tmp_path / "logs"), str(tmp_path / name))
    assert derived == ({0, COUNT} if is_plain else {COUNT})
    files = read_files(tmp_path / "index")
    assert files == read_files(tmp_path / "scan")
    assert (
        sum(data.count(b"\n") for name, data in files.items() if name.endswith(".jsonl"))
        == 2 * COUNT
    )
