"""Compare the offset index of a segment with its log.

``scan`` calls :func:`load_index` before it reads the segment, and :meth:`IndexCheck.finish`
afterwards. An index is a sparse file of 16-byte entries, each with an offset and a byte position.
The *prefix* of an index is the list of valid entries at its start.

A wrong index never prevents startup, because the broker checks each entry before using it. At
startup, the broker repairs the index of the active segment.

A *finding* is a reported problem or fact, and its ``effect`` says what a broker does about it at
startup. ``step`` is the startup step that reads the segment. ``evidence`` gives read-only access to
the log directory.

Source: docs/spec/segments.md, sections 5, 11 and 18; docs/spec/README.md, decision 28.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from math import ceil
from typing import Final

from cursus.catalogue.findings import Finding, Step, finding
from cursus.formats.segment import offset_index
from cursus.replay.finding_limits import describe_wrong_type
from cursus.replay.interfaces import ByteSource, Entry, Evidence, IndexMatch, UnreadableError
from cursus.replay.verdicts import TOPICS_STEP

#: Maximum number of bytes to read from an index.
MAX_INDEX_BYTES: Final = 64 << 20
MAX_INDEX_FINDINGS: Final = 100
#: Size of the blocks in which an index is read. Most indexes have few entries.
_BLOCK_BYTES: Final = 4096
_ZEROS: Final = bytes(1 << 20)


class IndexCheck:
    """Collects the problems found in an index, including differences from the log."""

    def __init__(self, file: Entry, *, active: bool, step: Step) -> None:
        self.file = file
        self.active = active
        self.step = step
        self.prefix: offset_index.IndexPrefix | None = None
        self.entry_count = 0
        self.findings: list[Finding] = []

    def add(
        self, code: str, position: int, message: str, length: int = offset_index.ENTRY_BYTES
    ) -> None:
        """Add a finding about the bytes at ``position`` in the index.

        A broker truncates an active index at startup, which removes a bad tail ("recovers"). A
        wrong entry in the middle stays, as does every problem of a closed index ("ignores").
        """
        self.findings.append(
            finding(
                code,
                self.file.path,
                position=position,
                length=length,
                message=message,
                step=self.step,
                effect="recovers" if self.active and code != "index_entry_mismatch" else "ignores",
            )
        )

    def finish(self, match: IndexMatch | None, log_bytes: int) -> list[Finding]:
        """Return the findings. Call this method after the scan.

        ``match`` is the result of comparing the entries with the valid records. Entries that point
        beyond ``log_bytes`` are reported. If records follow a damaged part of the segment,
        ``log_bytes`` is the size of the file.
        """
        if self.prefix is not None:
            entries_within_log = match.passed if match is not None else 0
            usable = self._check_beyond_log(self.prefix.positions, entries_within_log, log_bytes)
            if match is not None:
                self._report_mismatches(self.prefix, match)
                usable -= match.mismatch_count
            self.findings.sort(key=lambda item: item.position or 0)
            self._add_usable_count(max(usable, 0))
            if self.entry_count * offset_index.ENTRY_BYTES >= MAX_INDEX_BYTES:
                self._report_unread_entries()
        return self.findings

    def _report_unread_entries(self) -> None:
        if self.file.size > MAX_INDEX_BYTES:
            text = f"only the first {MAX_INDEX_BYTES:,} bytes of the index were checked"
            self.findings.append(
                finding(
                    "check_limit_reached", self.file.path, position=MAX_INDEX_BYTES, message=text
                )
            )

    def _add_usable_count(self, usable: int) -> None:
        """Add the entry counts to the details of all findings, and to the first one's message."""
        for number, item in enumerate(self.findings):
            text = "" if number else f". {usable:,} of {self.entry_count:,} entries can be used"
            detail = {**item.detail, "entries": self.entry_count, "usable": usable}
            self.findings[number] = replace(item, message=item.message + text, detail=detail)

    def _check_beyond_log(
        self, positions: Sequence[int], entries_within_log: int, log_bytes: int
    ) -> int:
        """Report the first entry that points beyond the log.

        Returns the number of earlier entries.
        """
        number = bisect_left(positions, log_bytes, entries_within_log)
        if number < len(positions):
            self.add(
                "index_entry_beyond_log",
                offset_index.ENTRY_BYTES * number,
                f"an entry points to byte {positions[number]}, but the log has only {log_bytes:,} "
                "bytes",
            )
        return number

    def _report_mismatches(self, prefix: offset_index.IndexPrefix, match: IndexMatch) -> None:
        for number in match.mismatches[:MAX_INDEX_FINDINGS]:
            self.add(
                "index_entry_mismatch",
                offset_index.ENTRY_BYTES * number,
                f"an entry says that the record with offset {prefix.offsets[number]} begins at "
                f"byte {prefix.positions[number]}, but it does not",
            )
        omitted = match.mismatch_count - MAX_INDEX_FINDINGS
        if omitted > 0:
            number = match.mismatches[MAX_INDEX_FINDINGS]
            self.add(
                "index_entry_mismatch",
                offset_index.ENTRY_BYTES * number,
                f"the index has {omitted:,} more wrong entries",
            )


def index_prefix(evidence: Evidence, file: Entry) -> offset_index.IndexPrefix | None:
    """Return the usable entries of an index, or ``None`` if it is unreadable."""
    # ``active`` and ``step`` affect only the findings, which are discarded here.
    check = load_index(evidence, file, active=True, step=TOPICS_STEP)
    return check.prefix if check is not None else None


def load_index(
    evidence: Evidence, file: Entry | None, *, active: bool, step: Step
) -> IndexCheck | None:
    """Read an index, and report the problems that show without reading its log.

    Returns ``None`` if there is no index file. If the file is unreadable, the result has a finding
    but no ``prefix``.
    """
    if file is None:
        return None
    check = IndexCheck(file, active=active, step=step)
    if file.type != "file":
        if active:
            check.findings.append(
                finding(
                    "not_regular_file",
                    file.path,
                    message=describe_wrong_type("the index of the active segment", file.type),
                    step=step,
                )
            )
        else:
            check.add("index_entry_mismatch", 0, describe_wrong_type("the index", file.type))
        return check
    data = b""
    try:
        with evidence.open(file.path) as source:
            size = source.size
            prefix = _read_if_intact(source)
        if prefix is None:
            # This slower read finds the position of a problem, and reports disk errors.
            data = evidence.read(file.path, MAX_INDEX_BYTES)
            prefix = offset_index.decode_valid_prefix(data[:MAX_INDEX_BYTES])
    except UnreadableError as error:
        check.findings.append(error.finding)
        return check
    check.prefix = prefix
    check.entry_count = len(prefix.offsets)
    # Each is the position of a problem: an entry out of order, or bytes after the last entry.
    if prefix.disorder_position is not None or prefix.stray_byte_position is not None:
        # Count all entries up to the last byte that is not zero, rounding up.
        check.entry_count = ceil(len(data.rstrip(b"\0")) / offset_index.ENTRY_BYTES)
    if prefix.disorder_position is not None:
        check.add(
            "index_entry_not_increasing",
            prefix.disorder_position,
            "the offsets do not ascend here, so this entry and all later ones are ignored",
        )
    if prefix.stray_byte_position is not None:
        check.add(
            "index_stray_entry", prefix.stray_byte_position, "there are bytes after the last entry"
        )
    extra_bytes = size % offset_index.ENTRY_BYTES
    if extra_bytes:
        text = f"its size of {size:,} bytes is not a multiple of {offset_index.ENTRY_BYTES}"
        check.add("index_size_unaligned", size - extra_bytes, text, length=extra_bytes)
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
    prefix = offset_index.decode_valid_prefix(b"".join(parts))
    return (
        prefix if prefix.disorder_position is None and prefix.stray_byte_position is None else None
    )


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
