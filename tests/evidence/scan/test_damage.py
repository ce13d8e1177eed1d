"""The cause of damage is named where the bytes prove it, and only there."""

import gzip
from pathlib import Path

import pytest

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.evidence.directory import LogDirectory
from cursus.formats import crlf
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import compaction_marker
from cursus.replay.startup import plan

SECTOR = 512


def frames(count: int, payload: bytes = b"payload" * 10) -> list[bytes]:
    return [encode_frame(Record(topic=b"t", offset=at, payload=payload)) for at in range(count)]


def errors(log_dir: Path) -> dict[str, Finding]:
    """The errors of a plan by their paths, one for each."""
    with LogDirectory.at(str(log_dir)) as evidence:
        found = [item for item in plan(evidence).findings if item.severity == "error"]
    by_path = {item.path: item for item in found}
    assert len(by_path) == len(found)
    return by_path


def find_errors_in_segments(
    tmp_path: Path, data: bytes, *following: tuple[int, bytes]
) -> list[Finding]:
    """Errors in a partition whose first segment is ``data``."""
    (tmp_path / "t").mkdir()
    for base, content in ((0, data), *following):
        (tmp_path / "t" / layout.segment_log(0, base)).write_bytes(content)
    return [item for path, item in errors(tmp_path).items() if path.startswith("t/")]


def test_a_lost_sector(tmp_path: Path) -> None:
    data = bytearray(b"".join(frames(20)))
    data[SECTOR : 2 * SECTOR] = bytes(SECTOR)
    size = len(frames(1)[0])
    first, last = SECTOR // size, (2 * SECTOR - 1) // size
    (item,) = find_errors_in_segments(tmp_path, bytes(data))
    # The first of these records has lost a part of its payload only, so it still decodes.
    assert item.message == (
        f"records {first + 1} to {last} are damaged. A disk sector was lost: the 512 bytes from "
        f"byte 512 on are zeros. The end of record {first} is among them. Records {last + 1} to 19 "
        "can still be read, but no broker will read them"
    )


@pytest.mark.parametrize(
    ("bits", "told"),
    [
        (1 << 16, "in a single bit"),
        (0x7000, "its length field says 29,353 bytes"),
        (0x2D0, "its field payload runs past the end of the record"),
    ],
)
@pytest.mark.parametrize("count", [1, 3])
def test_zeros_in_a_payload_are_no_lost_write(
    count: int, bits: int, told: str, tmp_path: Path
) -> None:
    """Only the length of the first record is wrong, although its payload is full of zeros."""
    data = b"".join(frames(count, bytes(600)))
    length = int.from_bytes(data[:4], "big") ^ bits
    (item,) = find_errors_in_segments(tmp_path, length.to_bytes(4, "big") + data[4:])
    assert told in item.message.lower()


def test_a_copy_in_text_mode(tmp_path: Path) -> None:
    items = frames(8)
    items[3] = encode_frame(Record(topic=b"t", offset=3, payload=b"two\nlines\n"))
    (item,) = find_errors_in_segments(tmp_path, b"".join(items).replace(b"\n", b"\r\n"))
    assert item.message.startswith("record 3 is damaged. The file was copied in text mode")
    assert item.action.startswith("Copy the whole log directory again in binary mode")


@pytest.mark.parametrize(
    ("foreign", "told"),
    [
        (gzip.compress(b"x" * 99, mtime=0), "another program wrote gzip data into the file"),
        (b"Sep 14 08:30:00 cron[12]: done\n", 'wrote the text "Sep 14 08:30:00 cron[12]: done"'),
        (b"PK\3\4" + bytes(20), "another program wrote a zip archive into the file"),
    ],
)
def test_foreign_bytes(foreign: bytes, told: str, tmp_path: Path) -> None:
    (item,) = find_errors_in_segments(tmp_path, b"".join(frames(3)) + foreign)
    assert told in item.message[0] + item.message[1:].replace(". A", ". a")


def test_the_damaged_end_of_a_closed_segment_reaches_to_the_next_one(tmp_path: Path) -> None:
    items = frames(10)
    (item,) = find_errors_in_segments(
        tmp_path, b"".join(items[:5]) + b"\xff" * 40, (8, b"".join(items[8:]))
    )
    assert item.message.startswith("records 5 to 7 are damaged")
    assert item.lost is not None
    assert (item.lost.records, item.lost.first_offset, item.lost.last_offset) == (3, 5, 7)


def test_three_files_whose_names_went_round(tmp_path: Path) -> None:
    items = frames(9)
    parts = {0: items[3:6], 3: items[6:], 6: items[:3]}
    found = find_errors_in_segments(
        tmp_path, b"".join(parts[0]), (3, b"".join(parts[3])), (6, b"".join(parts[6]))
    )
    right = {item.path: item.detail["names_exchanged_with"] for item in found}
    names = {base: f"t/{layout.segment_log(0, base)}" for base in parts}
    assert right == {names[0]: names[3], names[3]: names[6], names[6]: names[0]}
    assert all("No record is missing" in item.message for item in found)


def test_a_marker_that_was_copied_in_text_mode(tmp_path: Path) -> None:
    items = frames(6)
    log = b"".join([items[0], items[2]])
    marker = layout.compaction_marker(layout.segment_log(0, 0), len(log))
    (tmp_path / "t").mkdir()
    (tmp_path / "t" / marker).write_bytes(compaction_marker.encode().replace(b"\n", b"\r\n"))
    for base, content in ((0, log), (3, b"".join(items[3:]))):
        (tmp_path / "t" / layout.segment_log(0, base)).write_bytes(content)
    assert errors(tmp_path)[f"t/{marker}"].message.startswith("the file was copied in text mode")


def test_a_journal_that_was_copied_in_text_mode(tmp_path: Path) -> None:
    states = [
        tj.Transaction(
            id=f"t{at}", producer="p", revision=1, state="open", created_at=1, updated_at=1
        )
        for at in range(400)
    ]
    data = b"".join(tj.encode_frame(state) for state in states)
    (tmp_path / layout.JOURNAL).write_bytes(data.replace(b"\n", b"\r\n"))
    item = errors(tmp_path)[layout.JOURNAL]
    assert item.effect == "refuses"
    assert item.message.startswith(crlf.CAUSE)
    assert item.action == crlf.ADVICE
