"""Find the offsets whose records are lost, gained or different, for ``inspect-db diff``.

For each partition, every record of the two inputs (the *sides* A and B) is reduced to its offset
and a 64-bit hash, its *fingerprint*. If A has offsets 0 to 9 and B has 0 to 6, the result is
"orders/0 loses 3 records: offsets 7 to 9". If the sides have given one offset to two records,
it counts as lost and as gained (see ``histories``).

A record counts if it can be decoded and its segment is live, that is, not marked as deleted. It
counts even if it follows damage at which a broker stops reading, because it can still be recovered
from the file.

Segments with the same digest are not read. The others are read from their files if both sides have
them, so every byte counts. Otherwise, the rows of both databases are compared. A server can add
the payloads that its database lacks, from the log directory that it was started with.
"""

import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from cursus.console.terminal import format_quantity, format_range
from cursus.formats.segment.record_checksums import CHANGED, INTACT, UNCHECKED
from cursus.layout import INTERNAL_TOPIC, MAX_OFFSET, parse_numbered_segment
from cursus.replay.changed_records import check_batch, open_checksums
from cursus.replay.interfaces import RecordBatch, SegmentRef, UnreadableError
from inspect_db.db import record_reader
from inspect_db.db.record_reader import EvidenceReader, ReadRefused, decode_any_format, read_fully
from inspect_db.diff.fingerprints import MAX_RANGES, Fingerprints, Offsets, Outcome, Reuse, compare
from inspect_db.diff.histories import Histories
from inspect_db.diff.result import Change
from inspect_db.diff.sides import Pair, Side
from inspect_db.schema import SLOT_COLUMNS, schema_objects
from inspect_db.values import (
    from_name,
    from_number,
    from_number_or_none,
    to_sql_name,
    to_sql_number,
)

#: Columns of ``records`` that say where a record is, and not what it contains.
_LOCATION_COLUMNS: Final = {"topic", "partition", "state", "path", "file_id", "position"}
_METADATA_COLUMNS: Final = {"metadata", "control_key", "control_value"}
_STATES: Final = {"intact": INTACT, "changed": CHANGED, "unchecked": UNCHECKED, None: UNCHECKED}
#: Payloads are read from a segment in pieces of this size.
_READ_BYTES: Final = 4 << 20


#: The column ``seam`` says how the offsets of a segment follow those of the previous one; the
#: listed values mean that they do not overlap. ``after_loss`` is true if the partition has missing
#: or damaged offsets before the segment.
_LIVE_SEGMENTS: Final = """
select f.path, s.topic, s.partition, s.base_offset, s.active, s.compacted, s.size,
    f.content as digest,
    file_id,
    s.size - s.record_bytes as undecoded_bytes,
    s.records = s.reachable_records
        and s.seam in ('first', 'contiguous', 'compacted', 'gap', 'empty') as self_contained,
    exists (
        select 1 from damage as d
        where d.topic = s.topic and d.partition = s.partition and d.first_offset < s.base_offset
          and d.kind <> 'corrupt'
    ) as after_loss,
    lead(s.base_offset) over (partition by s.topic, s.partition order by f.path) as next_base
from segments as s join files as f using (file_id)
where s.state = 'live'
"""
_ALL_EXPIRED: Final = """
select min(cause = 'retention') and max(last_offset) >= ?4 from removals
where topic = ?1 and partition = ?2 and last_offset >= ?3 and first_offset <= ?4
"""


class _Segment(NamedTuple):
    """A live segment of one side.

    It is ``self_contained`` if it has no offsets that belong in another segment. ``next_base``
    is the base offset of the following segment, if there is one. ``checksums_digest`` is that of
    the checksum file, which has the times of the records.
    """

    path: str
    digest: str | None
    file_id: int
    undecoded_bytes: int
    self_contained: bool
    ref: SegmentRef
    next_base: int | None
    checksums_digest: str | None

    @property
    def identity(self) -> tuple[str, str | None, int | None]:
        """The path, the digest and the marked tail, which are equal for identical segments."""
        return self.path, self.digest, self.ref.marked_tail


class _UnknownOffsetsError(Exception):
    """The records cannot be matched by offset, so the partition is reported as not compared.

    Release 0.1.0 stored no offsets in its records. They are found by counting from the start of the
    log, which fails after an unknown number of records has been lost.
    """


def find_changes(pair: Pair, histories: Histories) -> Iterator[Change]:
    """Yield, for each partition, the offsets that only A has, that only B has, and that differ."""
    # Saved JSON reports of ``cursus-storage`` have no records.
    if any(side.report_details is not None for side in pair.sides):
        return
    first, second = _read_segments(pair.a), _read_segments(pair.b)
    for topic, partition in sorted({*first, *second}):
        a, b = first[topic, partition], second[topic, partition]
        if not pair.can_read(topic) or not all(pair.can_read(segment.path) for segment in (*a, *b)):
            continue
        identical = {segment.identity for segment in a if segment.digest} & {
            segment.identity for segment in b
        }
        has_same_logs = len(a) == len(b) == len(identical)
        if topic in histories.reset:
            identical = set()
        else:
            identical -= _find_other_checksums(a, b)
        has_equal_files = any(it.ref.size for it in a if it.identity in identical)
        histories.add(topic, partition, Outcome(), has_equal_files=has_equal_files)
        if len(a) == len(b) == len(identical):
            continue
        earlier_notes = dict(pair.notes)
        for side, segments in zip(pair.sides, (a, b), strict=True):
            for segment in segments:
                if segment.undecoded_bytes and segment.identity not in identical:
                    size = format_quantity(segment.undecoded_bytes, "byte")
                    pair.note_not_compared(
                        f"{size} of {segment.path} in {side.label}: no record can be decoded"
                    )
        # Identical segments can be skipped only if no offset can also occur in another segment.
        if all(segment.self_contained for segment in (*a, *b)):
            a = [segment for segment in a if segment.identity not in identical]
            b = [segment for segment in b if segment.identity not in identical]
        reuse = _choose_reuse(histories, topic)
        outcome = _compare_partition(pair, topic, partition, a, b, reuse, has_equal_files)
        histories.add(topic, partition, outcome, has_equal_files=has_equal_files)
        if has_same_logs and reuse != "always":  # the digests have compared all but the times
            pair.notes = earlier_notes
        has_expired = reuse == "content" and _has_expired(pair.b, topic, partition, outcome.only_a)
        yield from _describe_outcome(topic, partition, outcome, has_expired=has_expired)


def _find_other_checksums(a: list[_Segment], b: list[_Segment]) -> set[object]:
    """Return the identities of equal segments whose records may have other times."""
    digests = {it.identity: it.checksums_digest for it in b if it.checksums_digest}
    return {
        it.identity
        for it in a
        if it.checksums_digest and digests.get(it.identity) not in {None, it.checksums_digest}
    }


def _choose_reuse(histories: Histories, topic: str) -> Reuse:
    if topic in histories.reset:
        return "always"
    # A translation changes the producer of each record, and can change its offset, but no time.
    return "time" if topic in histories.rewritten else "content"


def _read_segments(side: Side) -> dict[tuple[str, int], list[_Segment]]:
    """Read the live segments of one side, by topic and partition."""
    segments = defaultdict(list)
    sql = "select path, content from files where kind = 'segment_checksums'"
    checksum_digests = {from_name(path): digest for path, digest in side.query(sql)}
    for row in side.query(_LIVE_SEGMENTS):
        path, topic, partition, base, active, compacted, size = row[:7]
        digest, file_id, undecoded_bytes, self_contained, after_loss, next_base = row[7:]
        path, topic, partition = from_name(path), from_name(topic), int(partition)
        ref = SegmentRef(
            path,
            topic,
            partition,
            base=int(base),
            size=size,
            active=active,
            deleted=False,
            gaps_allowed=compacted,
            internal=topic == INTERNAL_TOPIC,
            later_formats=True,
            marked_tail=side.marked_tails.get(path),
        )
        # Older releases named a segment by its number, and not by its base offset.
        if numbered := parse_numbered_segment(path):
            ref = replace(ref, number=numbered[1], estimated=bool(after_loss))
        segments[topic, partition].append(
            _Segment(
                path=path,
                digest=digest,
                file_id=file_id,
                undecoded_bytes=undecoded_bytes,
                self_contained=self_contained,
                ref=ref,
                next_base=None if next_base is None else int(next_base),
                checksums_digest=checksum_digests.get(ref.checksums_path),
            )
        )
    return segments


def _compare_partition(
    pair: Pair,
    topic: str,
    partition: int,
    a: list[_Segment],
    b: list[_Segment],
    reuse: Reuse,
    has_equal_files: bool,
) -> Outcome:
    """Compare the records in the segments ``a`` and ``b`` of one partition.

    ``has_equal_files`` is set if the sides have records in common that are not in these segments.
    """
    name = f"{topic}/{partition}"
    sufficient_modes = {"all", "internal"} if topic == INTERNAL_TOPIC else {"all"}
    for side in pair.sides:
        if side.directory is None and side.records_mode not in sufficient_modes:
            pair.note_not_compared(
                f"the records of {name}: {side.label} was built with --records {side.records_mode}"
            )
            return Outcome()
    # The files of A help only if B has stored more of each payload than A.
    lacks_payloads = pair.a.payload_bytes < pair.b.payload_bytes and reuse != "always"
    compare_with = partial(_compare_segments, pair, name, a, b, reuse, has_equal_files)
    reader = pair.server.reader if pair.server and lacks_payloads else None
    try:
        outcome = compare_with(reader)
    except ReadRefused as error:
        pair.note_not_compared(f"the payloads of {name} in the log directory: {error}")
        outcome = compare_with(None)
    else:
        if outcome.unproven.count:
            pair.note_not_compared(
                f"the payloads of {format_quantity(outcome.unproven.count, 'record')} of {name} "
                f"({_format_ranges(outcome.unproven, max_ranges=3)}): a database does not have "
                f"these records in full; {_advise_on_payloads(pair)}"
            )
    return outcome


def _advise_on_payloads(pair: Pair) -> str:
    """Say how to compare whole payloads. A server takes no log directory for the backup."""
    if pair.server is None:
        return "name the log directory, or build with a larger --payload-bytes"
    build = "`inspect-db build` and a larger --payload-bytes"
    if pair.server.reader or pair.a.payload_bytes > pair.b.payload_bytes:
        return f"build the database of the backup again with {build}"
    if pair.a.payload_bytes < pair.b.payload_bytes:
        return (
            "start the server with --evidence LOG_DIR, or serve a database from "
            f"`inspect-db build --payload-bytes {pair.b.payload_bytes}`"
        )
    return f"build both databases again with {build}"


def _compare_segments(
    pair: Pair,
    name: str,
    a: list[_Segment],
    b: list[_Segment],
    reuse: Reuse,
    has_equal_files: bool,
    reader: EvidenceReader | None,
) -> Outcome:
    """Compare the fingerprints of both sides. ``reader`` adds the payloads of A to its rows."""
    from_files = all(side.directory is not None for side in pair.sides)
    with tempfile.TemporaryFile() as file_a, tempfile.TemporaryFile() as file_b:
        fingerprints = Fingerprints(file_a), Fingerprints(file_b)
        skipped = []
        for side, segments, into in zip(pair.sides, (a, b), fingerprints, strict=True):
            try:
                for segment in segments:
                    if not from_files:
                        _fingerprint_rows(pair, side, segment, into, reader)
                    elif not _fingerprint_file(pair, side, segment, into):
                        skipped.append(_skip_segment(pair, name, side, segment))
            except _UnknownOffsetsError:
                reason = f"after a loss in {side.label}, their offsets are unknown"
                pair.note_not_compared(f"the records of {name}: {reason}")
                return Outcome()
        outcome = compare(*fingerprints, skipped, reuse)
        # Without checksums, only this shows a topic that was deleted and created again.
        if reuse == "content" and outcome.differs_throughout and not has_equal_files:
            return compare(*fingerprints, skipped, "always")
        return outcome


def _skip_segment(pair: Pair, name: str, side: Side, segment: _Segment) -> tuple[int, int]:
    """Note that a segment is not compared, and return its first and last possible offset."""
    first, last = segment.ref.base, MAX_OFFSET
    offsets = f"the offsets from {first} on"
    if segment.ref.number is not None:  # its name does not show its offsets
        first, offsets = 0, "the records"
    elif segment.next_base is not None:
        last = max(segment.next_base - 1, first)
        offsets = format_range("offset", first, last)
    pair.note_not_compared(
        f"{offsets} of {name}: {segment.path} was removed or replaced in {side.label} during the "
        "comparison, or can no longer be read"
    )
    return first, last


def _fingerprint_file(pair: Pair, side: Side, segment: _Segment, into: Fingerprints) -> bool:
    """Add the fingerprints of a segment's records to ``into``, from the segment file.

    Return False if the file is no longer the one in the database. Retention or compaction can have
    removed it since that was built.
    """
    assert side.directory is not None
    entry = side.directory.get(segment.path)
    sql = "select inode, ctime_ns from files where file_id = ?"
    inode, changed_at = map(from_number_or_none, next(side.query(sql, segment.file_id)))
    if entry is None:
        return False
    # Unpacked files have no change time, and nobody else writes to them.
    if changed_at is not None and entry.ctime_ns != changed_at:
        if entry.ino != inode or entry.size < segment.ref.size:
            return False
        if not side.judgement.in_use:  # which has one such note for all its files
            pair.note_not_compared(
                f"later writes: {segment.path} changed in {side.label} while it was read"
            )

    def add_batch(batch: RecordBatch) -> None:
        if len(batch):
            if batch.estimated:
                raise _UnknownOffsetsError
            columns = batch.columns()
            first = int(columns.position[0])
            starts = (columns.position - first).tolist()
            ends = (columns.position - first + columns.length).tolist()
            data = read_fully(file, ends[-1], first)
            # The hash of bytes is SipHash with 64 bits.
            fingerprints = [hash(data[a:b]) for a, b in zip(starts, ends, strict=True)]
            marker = columns.control_type.is_nonempty | columns.transaction_marker.is_nonempty
            if checksums is None or batch.has_older_format:
                into.add(columns.offset, fingerprints, marker=marker)
            else:
                states, slots = check_batch(checksums, batch)
                into.add(columns.offset, fingerprints, False, marker, states, slots.seconds)

    try:
        with (
            side.directory.open(segment.path) as file,
            open_checksums(side.directory, segment.ref) as checksums,
        ):
            return side.directory.scan(segment.ref, add_batch).end != "unreadable"
    except UnreadableError:
        return False


def _fingerprint_rows(
    pair: Pair, side: Side, segment: _Segment, into: Fingerprints, reader: EvidenceReader | None
) -> None:
    """Add the fingerprints of a segment's records to ``into``, from the database.

    A database stores only the start of a long payload, and a migrated one can lack metadata. Only
    what both databases have is hashed. Such a fingerprint is marked as partial, because a match
    does not prove that the records are equal.
    """
    lacks_metadata = any("record metadata" in each.unrecorded for each in pair.sides)
    excluded = {"payload", *_LOCATION_COLUMNS, *SLOT_COLUMNS}
    excluded.update(_METADATA_COLUMNS if lacks_metadata else ())
    fields = ", ".join(name for name in schema_objects()["records"].columns if name not in excluded)
    payload = "payload"
    if reader and side is pair.a:
        payload = "read_payload(position, length)"
        read_payload = _create_payload_reader(side, reader, segment.file_id)
        side.database.create_scalar_function("read_payload", read_payload, 2)
    # ?1 is the payload length that both sides have, and ?2 is true if one lacks the metadata.
    # A build drops an incomplete character, of up to three bytes, from a shortened payload.
    rows = side.query(
        "select checksum_state, coalesce(unixepoch(appended_at), 0), "
        "    record_offset, payload_bytes > ?1 or ?2, "
        "    coalesce(transaction_marker, control_type) is not null, "
        f"    coalesce(substr(cast({payload} as blob), 1, "
        f"    iif(payload_bytes > ?1, max(?1 - 3, 0), ?1)), x''), {fields} "
        "from records where file_id = ?3 and record_offset is not null order by position",
        pair.b.payload_bytes if reader else min(each.payload_bytes for each in pair.sides),
        lacks_metadata,
        segment.file_id,
    )
    sql = "select count(*) from _record_rows where file_id = ? and record_offset is null"
    if segment.ref.number is not None:  # a segment of an older release
        ((records_without_offset,),) = side.query(sql, segment.file_id)
        if records_without_offset:
            raise _UnknownOffsetsError
    # The arguments of ``Fingerprints.add``: offset, fingerprint, partial, marker, state and second.
    fingerprints = (
        (from_number(row[0]), hash(repr(row)), bool(row[1]), bool(row[2]), _STATES[state], second)
        for state, second, *row in rows
    )
    while chunk := list(islice(fingerprints, 20_000)):
        into.add(*zip(*chunk, strict=True))


def _create_payload_reader(
    side: Side, reader: EvidenceReader, file_id: int
) -> Callable[..., bytes | None]:
    """Return a function that reads the payload of a record. It raises :class:`ReadRefused`.

    Each read verifies whole blocks of the file, so it fetches many records at once.
    """
    start, data = 0, b""

    def read_payload(position: int, length: int) -> bytes | None:
        nonlocal start, data
        if not start <= position <= start + len(data) - length:
            size = max(length, _READ_BYTES)
            excerpt = record_reader.read(side.database, reader, file_id, position, size)
            start, data = position, excerpt.data if excerpt else b""
        # A frame begins with its length, in 4 bytes.
        record = decode_any_format(data[position - start + 4 : position - start + length])
        return record.payload if record else None

    return read_payload


def _has_expired(side: Side, topic: str, partition: int, offsets: Offsets) -> bool:
    """Does the start record of this side prove that retention has deleted all these offsets?"""
    if not offsets.count:
        return False
    bounds = map(to_sql_number, (offsets.ranges[0][0], offsets.last))
    return bool(next(side.query(_ALL_EXPIRED, to_sql_name(topic), partition, *bounds))[0])


def _describe_outcome(
    topic: str, partition: int, outcome: Outcome, *, has_expired: bool
) -> Iterator[Change]:
    subject = "internal_records" if topic == INTERNAL_TOPIC else "records"
    for offsets, in_a, in_b, template in (
        (outcome.only_a, True, False, "loses {}"),
        (outcome.only_b, False, True, "gains {}"),
        (outcome.different, True, True, "gets other content in {}"),
    ):
        if offsets.count:
            key: dict[str, Any] = {"topic": topic, "partition": partition}
            key |= {"first_offset": offsets.ranges[0][0], "last_offset": offsets.last}
            values = {
                "records": offsets.count,
                "data_records": offsets.data_records,
                "ranges": offsets.ranges,
            }
            amounts = {
                "record": offsets.data_records,
                "transaction marker": offsets.count - offsets.data_records,
            }
            what = template.format(
                " and ".join(format_quantity(n, noun) for noun, n in amounts.items() if n)
            )
            message = f"{topic}/{partition} {what}: {_format_ranges(offsets, MAX_RANGES)}"
            if has_expired and not in_b:
                message += " (retention has deleted these offsets in B)"
            yield Change(subject, key, values if in_a else None, values if in_b else None, message)


def _format_ranges(offsets: Offsets, max_ranges: int) -> str:
    shown = offsets.ranges[:max_ranges]
    if offsets.count == 1:
        return format_range("offset", *shown[0])
    text = ", ".join(str(a) if a == b else f"{a} to {b}" for a, b in shown)
    more = f", and more up to {offsets.last}" if shown[-1][1] < offsets.last else ""
    return f"offsets {text}{more}"
