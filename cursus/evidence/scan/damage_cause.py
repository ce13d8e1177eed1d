"""Use the bytes in and around a damaged part of a segment to find the cause of the damage.

The scan reports which rule a frame breaks, but an operator needs the cause. For example, an invalid
length can be caused by a flipped bit, a lost disk sector, a copy in text mode or the output of
another program. A cause is named only if the bytes prove it.

A segment is a series of *frames*, each a 4-byte length and a record. After an invalid frame, the
scan searches on for *runs* of valid ones, and passes all it knows as a :class:`DamagedRegion`.
Suppose that it expected offset 40, and found a run with the offsets 43 to 99.
:func:`explain_damage` then writes a message like this::

    records 40 to 42 are damaged. A disk sector was lost: the 512 bytes from byte 4096 on are
    zeros. Records 43 to 99 can still be read, but no broker will read them

Source: docs/spec/README.md, decision 39.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import FormatError, Lost
from cursus.console.terminal import format_quantity, format_range
from cursus.evidence.fs.bad_blocks import COPY_WITH_DDRESCUE, FAILING_DISK
from cursus.formats import crlf
from cursus.formats.segment.later_records import decode
from cursus.formats.zero_tail import SECTOR
from cursus.replay.interfaces import SegmentRef, UnreachableRun

#: Maximum number of bytes that are examined in a damaged part. A longer run of zeros is reported
#: with this length.
MAX_EXAMINED_BYTES: Final = 1 << 20
#: A shorter run of zero bytes may belong to a valid record.
_MIN_ZERO_RUN: Final = 64
#: Maximum number of printable characters that a message quotes.
_MAX_QUOTED_CHARACTERS: Final = 40
_MIN_TEXT_CHARACTERS: Final = 8
#: Maximum number of ranges of damaged records that a message lists separately.
_MAX_LISTED_RANGES: Final = 2
#: The first bytes of files that other programs write.
_HEADERS: Final[Mapping[bytes, str]] = {
    b"\x1f\x8b\x08": "gzip data",
    b"\x28\xb5\x2f\xfd": "zstd data",
    b"\x04\x22\x4d\x18": "lz4 data",
    b"\xfd7zXZ\0": "xz data",
    b"BZh": "bzip2 data",
    b"PK\x03\x04": "a zip archive",
    b"\x7fELF": "a program",
    b"%PDF-": "a PDF document",
    b"\x89PNG": "a PNG image",
    b"SQLite format 3\0": "a SQLite database",
}
#: The advice for a damaged segment. It is the same for every error code.
DAMAGE_ADVICE: Final = FINDINGS["corrupt_non_tail"].action


@dataclass(frozen=True, slots=True)
class DamagedRegion:
    """A damaged part of a segment.

    ``ref`` describes the file: ``ref.following`` is the base offset of the next segment, and
    ``ref.gaps_allowed`` means that it was compacted. ``data`` has up to :data:`MAX_EXAMINED_BYTES`
    bytes from ``position`` on, and ``runs`` has the valid frames after them.

    ``length_from_fields`` is the length of the damaged record according to its own fields, if they
    can be parsed. It shows whether the length field is wrong. ``sector_head`` has the bytes from
    the start of the disk sector up to ``position``. They show whether zeros already begin in the
    previous record.
    """

    ref: SegmentRef
    position: int
    data: bytes
    expected_offset: int
    runs: Sequence[UnreachableRun] = ()
    length_from_fields: int | None = None
    sector_head: bytes = b""
    offsets_in_order: bool = True

    @property
    def end_offset(self) -> int | None:
        """The offset after the last record of the segment, or ``None`` if unknown."""
        readable_end = max((run.last_offset + 1 for run in self.runs), default=None)
        known_ends = [end for end in (readable_end, self.ref.following) if end is not None]
        return max(known_ends, default=None)

    @property
    def damaged_ranges(self) -> tuple[tuple[int, int], ...]:
        """The first and last offset of each range of damaged records.

        The result is empty if the offsets are unknown. This happens if compaction may have removed
        records, or if the offsets are out of order.
        """
        if self.ref.gaps_allowed or self.end_offset is None or not self.offsets_in_order:
            return ()
        ranges, next_offset = [], self.expected_offset
        for run in self.runs:
            # The run goes back, or has more offsets than records.
            if run.first_offset < next_offset or run.last_offset - run.first_offset >= run.records:
                return ()
            if run.first_offset > next_offset:
                ranges.append((next_offset, run.first_offset - 1))
            next_offset = run.last_offset + 1
        if next_offset < self.end_offset:
            ranges.append((next_offset, self.end_offset - 1))
        return tuple(ranges)

    @property
    def lost(self) -> Lost:
        """Describe what would be lost if the file were truncated here."""
        records = sum(run.records for run in self.runs) or None
        if not self.offsets_in_order:
            return Lost(bytes=self.ref.size - self.position, records=records)
        if self.damaged_ranges:
            records = (records or 0) + sum(last - first + 1 for first, last in self.damaged_ranges)
        last = None if self.end_offset is None else max(self.end_offset - 1, self.expected_offset)
        return Lost(
            bytes=self.ref.size - self.position,
            records=records,
            first_offset=self.expected_offset,
            last_offset=last,
        )


@dataclass(frozen=True, slots=True)
class Damage:
    """The description of a damaged part of a segment.

    If ``action`` is ``None``, the advice of the error code applies.
    """

    message: str
    detail: Mapping[str, object]
    action: str | None = None


def explain_damage(region: DamagedRegion, cause: str) -> Damage:
    """Describe a damaged part of a segment, with its cause if the bytes prove one.

    Otherwise the message uses ``cause``, which is the scan's description of the broken rule.
    """
    detail = _offset_details(region)
    action = DAMAGE_ADVICE
    if _was_copied_as_text(region.data):
        cause, action = crlf.CAUSE, crlf.ADVICE
    elif (length := _find_length_before_bit_flip(region)) is not None:
        cause = f"its length differs from {length} in a single bit"
    elif _is_only_length_wrong(region):
        pass  # only the length is wrong, so zeros in the payload are not damage
    elif region.length_from_fields == int.from_bytes(region.data[:4], "big"):
        pass  # all lengths are right, so nothing shows which bytes have changed
    elif (zeros := _find_zero_run(region)) is not None:
        position, count = zeros
        detail["zeros"] = [position, count]
        # Zeros that begin and end at sector boundaries point to the disk.
        what = "disk sector" if position % SECTOR == count % SECTOR == 0 else "write"
        cause = f"a {what} was lost: the {count:,} bytes from byte {position} on are zeros"
        if position < region.position:
            record = (
                f"record {region.expected_offset - 1}"
                if region.offsets_in_order
                else "the record before it"
            )
            cause += f". The end of {record} is among them"
    elif (foreign := _identify_foreign_data(region.data)) is not None:
        cause = f"another program wrote {foreign} into the file"
    message = _join(_describe_damaged_records(region), cause, _describe_readable_records(region))
    return Damage(message, detail, action)


def explain_bad_blocks(starts: Sequence[int], size: int, region: DamagedRegion | None) -> Damage:
    """Describe the ``size`` bytes that the disk cannot read, in the blocks with these starts."""
    sentences = [f"the disk cannot read {format_quantity(size, 'byte')}, from byte {starts[0]} on"]
    detail: dict[str, object] = {"bad_blocks": list(starts)}
    if region:
        sentences += (_describe_damaged_records(region), _describe_readable_records(region))
        detail |= _offset_details(region)
    action = f"{FAILING_DISK}. {COPY_WITH_DDRESCUE}. {DAMAGE_ADVICE}"
    return Damage(_join(*sentences), detail, action)


def _join(*sentences: str) -> str:
    message = ". ".join(text[0].upper() + text[1:] for text in sentences if text)
    return message[0].lower() + message[1:]


def explain_decode_error(error: FormatError) -> str:
    """Return a clause that explains why a record cannot be decoded."""
    match error.code, error.detail:
        case "record_field_truncated", {"field": field}:
            return f"its field {field} runs past the end of the record"
        case "record_trailing_bytes", {"trailing": int(count)}:
            return f"{format_quantity(count, 'byte')} follow its last field"
        case code, _ if code.endswith("_out_of_range"):
            return f"its {error.message}"
        case "record_checksum_mismatch", _:
            return "its checksum does not match its content"
    return "it does not begin like a record"


# -- affected records ---------------------------------------------------------------------


def _offset_details(region: DamagedRegion) -> dict[str, object]:
    """Return the first range of damaged offsets, and the range of readable offsets after it."""
    if not region.damaged_ranges or not region.runs:
        return {}
    after = [region.runs[0].first_offset, region.runs[-1].last_offset]
    return {"damaged_offsets": list(region.damaged_ranges[0]), "readable_offsets_after": after}


def _describe_damaged_records(region: DamagedRegion) -> str:
    count = sum(last - first + 1 for first, last in region.damaged_ranges)
    if not count:
        return f"no record can be read at byte {region.position}"
    if len(region.damaged_ranges) > _MAX_LISTED_RANGES:
        first, _ = region.damaged_ranges[0]
        _, last = region.damaged_ranges[-1]
        return f"{format_quantity(count, 'record')} between offsets {first} and {last} are damaged"
    ranges = [format_range("record", *bounds) for bounds in region.damaged_ranges]
    return f"{' and '.join(ranges)} {'is' if count == 1 else 'are'} damaged"


def _describe_readable_records(region: DamagedRegion) -> str:
    """Describe the records after the damaged part that can still be read."""
    if not region.runs:
        return ""
    count = sum(run.records for run in region.runs)
    first, last = region.runs[0].first_offset, region.runs[-1].last_offset
    what = format_quantity(count, "complete record") + " after it"
    if last - first + 1 == count and region.offsets_in_order:
        what = format_range("record", first, last)
    return f"{what} can still be read, but no broker will read {'it' if count == 1 else 'them'}"


# -- causes -----------------------------------------------------------------------------------


def _was_copied_as_text(data: bytes) -> bool:
    """Is the record valid if every CR LF is replaced with LF?"""
    restored = crlf.undo_text_mode(data)
    if restored is None:
        return False
    length = int.from_bytes(restored[:4], "big")
    try:
        decode(restored[4 : 4 + length])
    except FormatError:
        return False
    return 4 + length <= len(restored)


def _find_length_before_bit_flip(region: DamagedRegion) -> int | None:
    """Return the true length of a complete record if the stored length differs in one bit."""
    true_length = region.length_from_fields
    if true_length is None and region.runs:
        true_length = region.runs[0].position - region.position - 4
    stored = int.from_bytes(region.data[:4], "big")
    if true_length is None or true_length <= 0 or (stored ^ true_length).bit_count() != 1:
        return None
    try:
        decode(region.data[4 : 4 + true_length])
    except FormatError:
        return None
    return true_length


def _is_only_length_wrong(region: DamagedRegion) -> bool:
    """Is the record valid if it extends to the next readable record, or to the end of the file?"""
    end = region.runs[0].position if region.runs else region.ref.size
    try:
        decode(region.data[4 : end - region.position])
    except FormatError:
        return False
    return True


def _find_zero_run(region: DamagedRegion) -> tuple[int, int] | None:
    """Return the position and length of the first long run of zeros."""
    data = region.data
    begin = data.find(bytes(_MIN_ZERO_RUN))
    if begin < 0:
        return None
    length = len(data) - begin - len(data[begin:].lstrip(b"\0"))
    # The previous record can end with a few valid zeros, so only a long run of zeros counts.
    if (
        begin == 0
        and len(region.sector_head) >= _MIN_ZERO_RUN
        and not region.sector_head.strip(b"\0")
    ):
        begin, length = -len(region.sector_head), length + len(region.sector_head)
    return region.position + begin, length


def _identify_foreign_data(data: bytes) -> str | None:
    """Return the kind of data that another program wrote here, based on the first bytes."""
    for header, name in _HEADERS.items():
        if data.startswith(header):
            return name
    text = data[:_MAX_QUOTED_CHARACTERS].decode("latin-1")
    end = next((index for index, char in enumerate(text) if not " " <= char <= "~"), len(text))
    return f'the text "{text[:end]}"' if end >= _MIN_TEXT_CHARACTERS else None
