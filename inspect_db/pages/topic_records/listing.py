"""Create the JSON document that lists the records of a whole topic, as consumers receive them.

The list goes through one partition after the other, because records have no order across
partitions. It reads *batches* of byte ranges (:mod:`inspect_db.pages.topic_records.topic_log`)
until the page is full or its time is over. Either way, ``next`` is the location of the first record
that this page has not dealt with, so the next page neither skips nor repeats one.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.replay.finding_limits import format_names
from inspect_db.pages import LIST_LIMIT, JsonObject, decode_stored, fetch_one, is_manifest_missing
from inspect_db.pages.pagination import ParameterError
from inspect_db.pages.records import payloads
from inspect_db.pages.records.record_list import RecordLocation
from inspect_db.pages.topic_records.json_fields import read_fields
from inspect_db.pages.topic_records.record_statement import RecordFilter, write_statement
from inspect_db.pages.topic_records.topic_log import (
    ANY_PAYLOAD,
    Payloads,
    Range,
    Row,
    Segment,
    TopicLog,
)
from inspect_db.pages.topic_records.topic_summary import summarize_topic
from inspect_db.sql.payload_scan import TextFilter
from inspect_db.values import blob_to_text, name_bytes

#: Batches grow from the first size to the last, so that a page without a filter reads little.
_FIRST_BATCH_BYTES: Final = 32 << 10
_MAX_BATCH_BYTES: Final = 8 << 20
#: Each segment counts as at least this many bytes of a batch, because opening it takes time too.
_MIN_RANGE_BYTES: Final = 16 << 10
#: A filter tests this many bytes of a payload, because SQLite makes several copies of them.
_MAX_TESTED_BYTES: Final = 8 << 20
#: The field columns of a larger payload are left unknown.
_MAX_PARSED_BYTES: Final = 1 << 20
_TOO_LARGE: Final = f"a filter reads only the first {_MAX_TESTED_BYTES >> 20} MiB of a payload"
_MAX_REASONS: Final = 3


def list_topic_records(
    log: TopicLog,
    wanted: RecordFilter,
    start: RecordLocation | None,
    deadline: float,
    limit_notes: Sequence[str] = (),
) -> JsonObject | None:
    """One page of the list, or ``None`` if the database does not have the topic.

    The search stops soon after ``deadline``, a time of ``time.monotonic``, and ``searched_all`` is
    then false. ``unsearched`` counts the records between ``start`` and ``next`` for which a filter
    lacked the whole payload. ``limit_notes`` become part of the document's ``notes``.
    """
    connection = log.connection
    topic = fetch_one(
        connection, "select topic, declared from topics where topic = ?", (log.topic,)
    )
    if topic is None:
        return None
    # These come first, so that the search gets only the time that they leave.
    summary = summarize_topic(log)
    notes = [*limit_notes, *_list_transaction_notes(log)]
    search = _Search(log, wanted, deadline)
    search.run(_iter_batches(log.segments, start))
    return {
        "topic": topic["topic"],
        "orphan": topic["declared"] == 0 and not is_manifest_missing(connection),
        "committed": log.is_committed,
        "stored": log.is_stored,
        "partition": decode_stored("partition", log.partition),
        "key": blob_to_text(wanted.key),
        "producer": blob_to_text(wanted.producer),
        "text": blob_to_text(wanted.text),
        "shape": wanted.shape or None,
        "fields": list(wanted.fields),
        "items": _describe_rows(log, search.rows, wanted.fields),
        "next": search.next and {"file_id": search.next[0], "position": search.next[1]},
        "searched_all": not search.is_out_of_time,
        "unsearched": search.unsearched.total(),
        "notes": [*_list_unsearched_notes(log, search.unsearched), *notes],
        "summary": summary,
        "sql": write_statement(log, wanted),
        "has_evidence": log.reader is not None,
    }


# -- the search ----------------------------------------------------------------------------


def _iter_batches(segments: list[Segment], start: RecordLocation | None) -> Iterator[list[Range]]:
    """Split the segments into batches, from ``start`` on. Raises :class:`ParameterError`."""
    file_ids = [segment.file_id for segment in segments]
    if start is not None and start[0] not in file_ids:
        raise ParameterError(
            "file is not a segment of this list. The database may have been built again, so "
            "remove file and position from the URL"
        )
    first, position = (file_ids.index(start[0]), start[1]) if start else (0, 0)
    batch: list[Range] = []
    size = bytes_left = _FIRST_BATCH_BYTES
    for segment in segments[first:]:
        while position < segment.size:
            end = min(position + bytes_left, segment.size)
            batch.append(Range(segment, position, end))
            bytes_left -= max(end - position, _MIN_RANGE_BYTES)
            position = end
            if bytes_left <= 0:
                yield batch
                batch = []
                size = bytes_left = min(4 * size, _MAX_BATCH_BYTES)
        position = 0
    if batch:
        yield batch


@dataclass
class _Search:
    """Collects the rows of one page. ``unsearched`` counts records by the reason."""

    log: TopicLog
    wanted: RecordFilter
    deadline: float
    rows: list[Row] = field(default_factory=list)
    next: RecordLocation | None = None
    is_out_of_time: bool = False
    unsearched: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        text = self.wanted.required_text
        self._test_sql = self.wanted.write_payload_test()
        self._text_filter = (
            ANY_PAYLOAD
            if text is None
            else TextFilter([name_bytes(text)], text if isinstance(text, str) else "")
        )

    def run(self, batches: Iterator[list[Range]]) -> None:
        """Search until the page is full or the time is over. Each call makes some progress."""
        for number, batch in enumerate(batches):
            if number and self._stop_if_late((batch[0].segment.file_id, batch[0].start)):
                return
            for row in self._iter_matches(batch):
                if len(self.rows) == LIST_LIMIT:
                    self.next = row.file_id, row.position
                    return
                self.rows.append(row)
            if self.is_out_of_time:
                return

    def _stop_if_late(self, location: RecordLocation) -> bool:
        if time.monotonic() > self.deadline:
            self.next, self.is_out_of_time = location, True
        return self.is_out_of_time

    def _iter_matches(self, batch: list[Range]) -> Iterator[Row]:
        conditions = self.wanted.list_row_conditions()
        if self.wanted.text is None and not self.wanted.shape:
            yield from self.log.read_rows(batch, conditions, LIST_LIMIT + 1)
            return
        candidates = self.log.read_payloads(batch, self._text_filter)
        if self._text_filter is not ANY_PAYLOAD:  # skip the rows of segments without the text
            files = {file_id for file_id, _ in candidates.found}
            if not self.log.has_whole_payloads:
                files |= candidates.from_database.keys()
            batch = [item for item in batch if item.segment.file_id in files]
        for number, row in enumerate(self.log.read_rows(batch, conditions)):
            if number and self._stop_if_late((row.file_id, row.position)):
                return
            if self._test_payload(row, candidates):
                yield row

    def _test_payload(self, row: Row, candidates: Payloads) -> bool:
        """Does the payload match? If that is unknown, count the record as unsearched."""
        data, reason = candidates.get(row), candidates.explain_truncation(row)
        if data is not None:
            values = (data[:_MAX_TESTED_BYTES], row.payload_bytes)
            if self.log.connection.execute(self._test_sql, values).fetchall():
                return True
            if len(data) > _MAX_TESTED_BYTES:
                reason = _TOO_LARGE
        if reason is not None:
            self.unsearched[reason] += 1
        return False


def _describe_rows(log: TopicLog, rows: list[Row], fields: tuple[str, ...]) -> list[JsonObject]:
    """Add the start of each payload, and the ``fields`` that it has, or ``None`` if unknown."""
    parsed = [row for row in rows if fields and row.payload_bytes <= _MAX_PARSED_BYTES]
    whole_payloads = log.read_payloads(log.cover_rows(parsed))
    sql = "select length, payload from records where file_id = ? and position = ?"
    items = []
    for row in rows:
        item = {column: decode_stored(column, value) for column, value in row._asdict().items()}
        item |= fetch_one(log.connection, sql, (row.file_id, row.position)) or {}
        data = whole_payloads.get_whole(row) if row in parsed else None
        values = read_fields(data or b"")
        item["fields"] = (
            None
            if fields and data is None
            else {
                name: values[name][: payloads.MAX_SHOWN_BYTES] for name in fields if name in values
            }
        )
        items.append(item)
    return payloads.with_payloads(log.connection, log.reader, items)


# -- notes ---------------------------------------------------------------------------------


def _list_transaction_notes(log: TopicLog) -> Iterator[str]:
    """The notes on transactions that hide records of this list, or that it cannot judge."""
    place = "topic = ?1 and (?2 is null or partition = ?2)"
    values = (log.topic, log.partition)
    if not log.is_committed:
        sql = f"select 1 from segments where {place} and transactional_records > 0 limit 1"
        if log.connection.execute(sql, values).fetchall():
            yield "this list can include records of aborted or open transactions."
        return
    # The first condition on the outcome lets SQLite use the index of unfinished transactions.
    blocked = log.connection.execute(
        "select partition, min(first_offset) from transaction_partitions "
        f"where outcome in ('undecided', 'committing') and {place} "
        "and outcome <> 'committing' and written_records > 0 group by partition",
        values,
    ).fetchall()
    if ends := [
        f"partition {int(partition)} before offset {int(offset):,}"
        for partition, offset in blocked
        if offset is not None
    ]:
        yield (
            "read-committed consumers stop at an open transaction, so this list ends in "
            f"{format_names(ends)}. See the query open_transactions."
        )


def _list_unsearched_notes(log: TopicLog, counts: Counter[str]) -> Iterator[str]:
    """The note on the records that a filter could not judge, with the most frequent reasons."""
    if not counts:
        return
    stored = (
        f"only the first {format_quantity(log.stored_bytes, 'byte')} of each payload"
        if log.stored_bytes
        else "no payloads"
    )
    without_files = (
        f"the database has {stored}. To search the log directory, start `inspect-db serve` again "
        "with `--evidence LOG_DIR`"
    )
    reasons = [reason or without_files for reason, _ in counts.most_common(_MAX_REASONS)]
    yield (
        f"{format_quantity(counts.total(), 'record')} could not be searched"
        f"{' in full' if log.stored_bytes else ''} for this page: {'; '.join(reasons)}."
    )
