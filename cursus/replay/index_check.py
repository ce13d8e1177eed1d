"""Compare the offset index of a segment with its log.

``scan`` calls :func:`load_index` before it reads the segment, and :meth:`IndexCheck.close`
afterwards. An index is a sparse file of 16-byte entries, each with an offset and a byte position.
Its *prefix* is the list of valid entries at its start.

A wrong index never prevents startup, because the broker checks each entry before using it. At
startup, the broker repairs the index of the active segment.

A *finding* is a reported problem or fact, and its ``effect`` says what a broker does about it at
startup. ``step`` is the startup step that reads the segment. ``evidence`` gives read-only access to
the log directory.

Source: docs/spec/segments.md, sections 5, 11 and 18; docs/spec/README.md, decision 28.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from cursus.findings import Finding, Step, finding
from cursus.formats.segment import offset_index
from cursus.layout import MAX_OFFSET
from cursus.replay.finding_limits import not_a_file
from cursus.replay.interfaces import ByteSource, Entry, Evidence, IndexMatch, UnreadableError

#: Maximum number of bytes to read from an index.
MAX_INDEX_BYTES: Final = 64 << 20
MAX_INDEX_FINDINGS: Final = 100
#: Size of the blocks in which an index is read. Most indexes have few entries.
_BLOCK_BYTES: Final = 4096
_ZEROS: Final = bytes(1 << 20)


class IndexCheck:
    """Collects the problems found in an index, including differences from the log."""

    def __init__(self, entry: Entry, *, active: bool, step: Step) -> None:
        self.entry = entry
        self.active = active
        self.step = step
        self.prefix: offset_index.IndexPrefix | None = None
        self.entries = 0
        self.found: list[Finding] = []

    def add(self, code: str, position: int, message: str, length: int = 16) -> None:
        """Add a finding about the bytes at ``position`` in the index."""
        self.found.append(
            finding(
                code,
                self.entry.path,
                position=position,
                length=length,
                message=message,
                step=self.step,
                effect="recovers" if self.active and code != "index_entry_mismatch" else "ignores",
            )
        )

    def close(self, match: IndexMatch | None, log_bytes: int) -> list[Finding]:
        """Return the findings. Call this method after the scan.

        ``match`` is the result of comparing the entries with the valid records. Entries that point
        beyond ``log_bytes`` are reported. If records follow a damaged part of the segment,
        ``log_bytes`` is the size of the file.
        """
        if self.prefix is not None:
            # The number of entries that point into the valid part of the log.
            passed = match.passed if match is not None else 0
            usable = self._check_beyond_log(self.prefix.positions, passed, log_bytes)
            if match is not None:
                self._report_mismatches(self.prefix, match)
                usable -= match.mismatch_count
            self.found.sort(key=lambda item: item.position or 0)
            self._add_usable_count(max(usable, 0))
        return self.found

    def _add_usable_count(self, usable: int) -> None:
        """Add the number of usable entries to the first finding."""
        for number, item in enumerate(self.found):
            text = "" if number else f". {usable:,} of {self.entries:,} entries can be used"
            detail = {**item.detail, "entries": self.entries, "usable": usable}
            self.found[number] = replace(item, message=item.message + text, detail=detail)

    def _check_beyond_log(self, positions: Sequence[int], passed: int, log_bytes: int) -> int:
        """Report the first entry that points beyond the log.

        Returns the number of earlier entries.
        """
        number = bisect_left(positions, log_bytes, passed)
        if number < len(positions):
            self.add(
                "index_entry_beyond_log",
                16 * number,
                f"an entry points to byte {positions[number]}, but the log has only {log_bytes:,} "
                "bytes",
            )
        return number

    def _report_mismatches(self, prefix: offset_index.IndexPrefix, match: IndexMatch) -> None:
        for number in match.mismatches[:MAX_INDEX_FINDINGS]:
            self.add(
                "index_entry_mismatch",
                16 * number,
                f"an entry says that the record with offset {prefix.offsets[number]} begins at "
                f"byte {prefix.positions[number]}, but it does not",
            )
        hidden = match.mismatch_count - MAX_INDEX_FINDINGS
        if hidden > 0:
            number = match.mismatches[MAX_INDEX_FINDINGS]
            self.add(
                "index_entry_mismatch", 16 * number, f"the index has {hidden:,} more wrong entries"
            )


def index_prefix(evidence: Evidence, entry: Entry) -> offset_index.IndexPrefix | None:
    """Return the usable entries of an index, or ``None`` if it is unreadable."""
    check = load_index(evidence, entry, active=True, step=2)
    return check.prefix if check is not None else None


def load_index(
    evidence: Evidence,
    entry: Entry | None,
    *,
    active: bool,
    step: Step,
    log_bytes: int = MAX_OFFSET,
) -> IndexCheck | None:
    """Read an index. ``log_bytes`` is the size that its log had when it was listed."""
    if entry is None:
        return None
    check = IndexCheck(entry, active=active, step=step)
    if entry.type != "file":
        if active:
            check.found.append(
                finding(
                    "not_regular_file",
                    entry.path,
                    message=not_a_file("the index of the active segment", entry.type),
                    step=step,
                )
            )
        else:
            check.add("index_entry_mismatch", 0, not_a_file("the index", entry.type))
        return check
    data = b""
    try:
        with evidence.open(entry.path) as source:
            size = source.size
            prefix = _read_if_intact(source)
        if prefix is None or (prefix.positions and prefix.positions[-1] >= log_bytes):
            # This slower read finds the position of a problem, and reports disk errors. It also
            # omits the entries that a running broker has added since the log was listed.
            data = evidence.read(entry.path, MAX_INDEX_BYTES)
            prefix = offset_index.valid_prefix(data[:MAX_INDEX_BYTES])
    except UnreadableError as error:
        check.found.append(error.finding)
        return check
    check.prefix = prefix
    check.entries = len(prefix.offsets)
    # Each is the position of a problem: an entry out of order, or bytes after the last entry.
    if prefix.not_increasing is not None or prefix.stray is not None:
        # Count all entries up to the last byte that is not zero, rounding up.
        check.entries = -(-len(data.rstrip(b"\0")) // offset_index.ENTRY_BYTES)
    if prefix.not_increasing is not None:
        check.add(
            "index_entry_not_increasing",
            prefix.not_increasing,
            "the offsets do not ascend here, so this entry and all later ones are ignored",
        )
    if prefix.stray is not None:
        check.add("index_stray_entry", prefix.stray, "there are bytes after the last entry")
    left = size % offset_index.ENTRY_BYTES
    if left:
        text = f"its size of {size:,} bytes is not a multiple of {offset_index.ENTRY_BYTES}"
        check.add("index_size_unaligned", size - left, text, length=left)
    return check


def _read_if_intact(source: ByteSource) -> offset_index.IndexPrefix | None:
    """Read the entries of an index, skipping its sparse regions. Returns ``None`` for any problem.

    The entries end in the first block that ends with zeros.
    """
    size = min(source.size, MAX_INDEX_BYTES)
    parts, position = [], 0
    try:
        while position < size:
            part = source.pread(min(_BLOCK_BYTES, size - position), position)
            parts.append(part)
            position += len(part)
            if not part[-offset_index.ENTRY_BYTES :].strip(b"\0"):
                break  # this is the end of the list or of the file
        if not _has_only_zeros(source, position, size):
            return None
    except OSError:
        return None
    prefix = offset_index.valid_prefix(b"".join(parts))
    return prefix if prefix.not_increasing is None and prefix.stray is None else None


def _has_only_zeros(source: ByteSource, position: int, size: int) -> bool:
    """Are all bytes from ``position`` to ``size`` zero?"""
    while position < size:
        position = source.data_from(position)
        part = source.pread(min(len(_ZEROS), max(size - position, 0)), position)
        if not part:
            break
        if part != _ZEROS[: len(part)]:
            return False
        position += len(part)
    return True
