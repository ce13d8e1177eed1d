"""Recognise the logs of the first upstream releases, and find the base offset of each segment.

These segments are *numbered*: their file names have a serial number instead of a base offset. Their
records have layout A, which stores no offsets, or layout B, which does. The rest of the startup
check needs the base offset in each ``SegmentRef``, so this module scans the files in advance and
counts their records::

    file 0   100 records   base 0
    file 1    80 records   base 100
    file 2   is missing
    file 3    50 records   base 181, estimated

Nothing says how many records file 2 had, so it counts as one. All base offsets after such a loss
are marked ``estimated``, which means that they are only lower bounds.

Source: docs/spec/older-generations.md.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final
from weakref import WeakKeyDictionary

from cursus import layout
from cursus.formats.record import MAGIC
from cursus.formats.segment import older_records
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence, SegmentRef, SegmentScan

#: The size at which those releases began a new segment.
_ROLL_BYTES: Final = 1 << 20
_Refs = tuple[SegmentRef, ...]
_BASES_CACHE: Final[WeakKeyDictionary[Evidence, dict[_Refs, _Refs]]] = WeakKeyDictionary()


def segment_number(entry: Entry) -> int | None:
    """Return the segment number in the name of a regular file, or ``None``."""
    if entry.kind is not FileKind.NONCANONICAL_LOG or entry.type != "file":
        return None
    numbers = layout.parse_numbered_segment(entry.path)
    if numbers is None:
        return None
    _partition, number = numbers
    return number


def classify_older_logs(evidence: Evidence) -> dict[str, str]:
    """Map the path of each log with an old kind of name to ``numbered`` or ``undecoded``.

    ``numbered`` logs can be scanned as segments. ``undecoded`` logs come from even earlier builds,
    whose records this program cannot read. Some of those builds also numbered their files. So the
    files count as ``numbered`` only if a trial scan finds a record of layout A or B in one of them,
    or if all are empty. A file that begins with a record of this release was only renamed, and is
    not in the result.
    """
    logs = [
        entry
        for entry in evidence.entries
        if entry.kind is FileKind.NONCANONICAL_LOG and entry.type == "file"
    ]
    # The very first builds had yet another kind of name. Their records cannot be decoded.
    earliest = [entry for entry in logs if layout.is_earliest_log(entry.path)]
    numbered = [entry for entry in logs if segment_number(entry) is not None]
    heads = {entry.path: _read_first_bytes(evidence, entry) for entry in (*earliest, *numbered)}
    # After its 4-byte length, a current record begins with the magic bytes.
    renamed = {path for path, head in heads.items() if head[4:7] == MAGIC[:3]}
    candidates = [entry for entry in numbered if entry.path not in renamed]
    # ``layouts`` lists the older record layouts that the scan has found.
    has_older_records = any(
        evidence.scan(_make_trial_ref(entry)).layouts for entry in candidates if entry.size
    )
    if not has_older_records and (renamed or evidence.get(layout.MANIFEST) is not None):
        return {}  # the directory is a current one with misnamed files
    readable = has_older_records or not any(entry.size for entry in candidates)
    names = {entry.path: "undecoded" for entry in earliest if entry.path not in renamed}
    return names | {entry.path: "numbered" if readable else "undecoded" for entry in candidates}


def _read_first_bytes(evidence: Evidence, entry: Entry) -> bytes:
    try:
        return evidence.read(entry.path, 8)
    except OSError:  # the scan reports this
        return b""


def _make_trial_ref(entry: Entry) -> SegmentRef:
    """Describe a file for a trial scan, without regard to the other segments of its log."""
    return SegmentRef(
        entry.path,
        entry.topic or "",
        entry.partition or 0,
        base=0,
        size=entry.size,
        active=False,
        deleted=False,
        gaps_allowed=False,
        internal=False,
        later_formats=True,
        number=segment_number(entry),
    )


def find_too_short_segments(refs: Sequence[SegmentRef]) -> set[str]:
    """Return the numbered segments that must have been longer.

    A broker began a new segment only if the old one was full. That cannot have been so if the
    whole next segment would have fitted into it.
    """
    numbered = [ref for ref in refs if ref.number is not None]
    full_size = min(max((ref.size for ref in numbered), default=0), _ROLL_BYTES)
    return {
        ref.path
        for ref, next_ref in pairwise(numbered)
        if next_ref.size and ref.size + next_ref.size <= full_size
    }


def assign_base_offsets_cached(evidence: Evidence, refs: _Refs) -> _Refs:
    """Cache :func:`assign_base_offsets`, since a command can survey several times."""
    cache = _BASES_CACHE.setdefault(evidence, {})
    if refs not in cache:
        cache[refs] = tuple(assign_base_offsets(refs, evidence.scan))
    return cache[refs]


def assign_base_offsets(
    refs: Sequence[SegmentRef], scan_segment: Callable[[SegmentRef], SegmentScan]
) -> Iterator[SegmentRef]:
    """Give each of the live segments of a partition the offset at which it begins.

    If the broker was upgraded in place, files with base offsets in their names follow the numbered
    ones. The name of the first says 0, although it continues the log, so it gets the counted offset
    too.
    """
    too_short_paths = find_too_short_segments(refs)
    base = expected_number = 0
    estimated = False
    for index, ref in enumerate(refs):
        if ref.number is None:  # from here on, the file names have base offsets
            yield replace(ref, base=base, estimated=estimated) if not ref.base else ref
            yield from refs[index + 1 :]
            return
        if ref.number != expected_number:  # a file is missing
            base += 1
            estimated = True
        ref = replace(ref, base=base, estimated=estimated)
        if ref.active and not estimated:  # no segment follows, so there is no need to count
            yield ref
            return
        scan = scan_segment(ref)
        if scan.layouts == (older_records.B,) and scan.first_offset is not None:
            estimated = False  # this layout stores its offsets
            ref = replace(ref, base=scan.first_offset if ref.estimated else base, estimated=False)
        yield ref
        # ``unreachable`` lists the valid records after damage.
        base = max([scan.expected_next, *(run.last_offset + 1 for run in scan.unreachable)])
        estimated |= scan.end != "clean" or ref.path in too_short_paths
        expected_number = (ref.number or 0) + 1
