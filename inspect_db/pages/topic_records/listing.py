"""Create the JSON document that lists the records of a whole topic, as consumers receive them.

Records have no order across partitions. The list reads *batches* of byte ranges
(``reading_order``) until the page is full or its time is over. Either way, ``next`` is the location
of the first record that this page has not dealt with, so the next page neither skips nor repeats
one.
"""

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any, Final

from cursus.console.display import keep_mark
from cursus.console.terminal import format_quantity
from cursus.replay.finding_limits import format_names
from inspect_db.pages import JsonObject, decode_stored, fetch_one, is_manifest_missing
from inspect_db.pages.records import payloads
from inspect_db.pages.records.record_list import RecordLocation
from inspect_db.pages.topic_records.exact_numbers import LONG_NUMBER, is_rounded_by_sqlite
from inspect_db.pages.topic_records.field_notes import note_similar_value, note_unknown_field
from inspect_db.pages.topic_records.json_fields import FieldPath, parse_pointer, read_fields
from inspect_db.pages.topic_records.reading_order import choose_page_size, iter_batches
from inspect_db.pages.topic_records.record_statement import RecordFilter, write_statement
from inspect_db.pages.topic_records.topic_log import (
    ANY_PAYLOAD,
    Payloads,
    Range,
    Row,
    TopicLog,
)
from inspect_db.pages.topic_records.topic_summary import PayloadSample, summarize_topic
from inspect_db.sql.name_lookup import choose_reading
from inspect_db.sql.payload_scan import TextFilter
from inspect_db.values import blob_to_text, name_bytes

#: A filter tests this many bytes of a payload, because SQLite makes several copies of them.
_MAX_TESTED_BYTES: Final = 8 << 20
#: The field columns of a larger payload are left unknown.
_MAX_PARSED_BYTES: Final = 1 << 20
_TOO_LARGE: Final = f"a filter reads only the first {_MAX_TESTED_BYTES >> 20} MiB of a payload"
_MAX_REASONS: Final = 3
#: In a time span, the notes on fields come from this many records.
_SPAN_SAMPLE: Final = 25
#: So many payloads of the sample are parsed to find the fields with long numbers.
_LONG_NUMBER_SAMPLE: Final = 100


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
    counted = None if log.times.conditions else summarize_topic(log)
    notes = [*limit_notes, *_list_transaction_notes(log)]
    notes += log.times.list_notes(log.topic, log.partition)
    times = log.times.describe(log.topic)
    search = _Search(log, wanted, deadline)
    search.run(start, choose_page_size(log, newest=wanted.newest))
    # Rows of alternating partitions would suggest an order across them.
    rows = sorted(search.rows, key=lambda row: int(row.partition))
    # A sample of all times says little about a span, and takes far longer to read than its page.
    summary, sample = counted or summarize_topic(log, sorted(rows))
    items = _describe_rows(log, rows, wanted)
    if start is None:
        notes += _list_field_notes(search, items, sample)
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
        "paths": list(wanted.paths),
        "where": wanted.where or None,
        "value": blob_to_text(wanted.value),
        "newest": wanted.newest,
        "items": items,
        "next": search.next and {"file_id": search.next[0], "position": search.next[1]},
        "searched_all": not search.is_out_of_time,
        "unsearched": search.unsearched.total(),
        "notes": [*_list_unsearched_notes(log, search.unsearched), *notes],
        "summary": summary,
        "sql": write_statement(
            log,
            wanted,
            with_times=times["has_times"],
            rounded=_find_rounded_fields(wanted, items, sample),
        ),
        "has_evidence": log.reader is not None,
        **times,
    }


# -- the search ----------------------------------------------------------------------------


def resolve_typed_values(
    log: TopicLog, wanted: RecordFilter, typed: Mapping[str, str], seconds: float
) -> tuple[RecordFilter, list[str]]:
    """Add the ``typed`` filters to ``wanted``, each in the reading that the topic contains.

    A backslash can begin an escape, or stand for itself. Each reading is looked for during at most
    ``seconds``. The second result has the notes on the choices.
    """
    found: set[str] = set()
    unfinished: set[str] = set()

    def contains(name: str, reading: Any, whole: bool) -> bool:
        if whole and name == "text":
            return False
        alone = RecordFilter(where=wanted.where, **{name: reading})
        search = _Search(log, alone, min(time.monotonic() + seconds, deadline))
        search.run(None, size=0)
        if search.next:
            (unfinished if search.is_out_of_time else found).add(name)
        return bool(search.next) and not search.is_out_of_time

    deadline = time.monotonic() + 3 * seconds
    values: dict[str, Any] = {}
    notes = []
    for name, text in typed.items():
        values[name], own_notes = choose_reading(
            partial(contains, name), f"the {name}", text, escaped=True, note_decoding=False
        )
        notes += own_notes
        if name in unfinished - found and "\\" in text:
            notes.append(
                f"there was no time to look for each meaning of the {name}, so its backslashes "
                "begin escapes. To search for a backslash itself, type it twice."
            )
    return replace(wanted, **values), notes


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

    def run(self, start: RecordLocation | None, size: int) -> None:
        """Search until the page is full or the time is over. Each call makes some progress."""
        newest = self.wanted.newest
        for number, batch in enumerate(iter_batches(self.log, start, newest=newest)):
            segment, low, high = batch[0]
            if number and self._stop_if_late((segment.file_id, high - 1 if newest else low)):
                return
            for row in self._iter_matches(batch, size + 1):
                if len(self.rows) == size:
                    self.next = row.file_id, row.position
                    return
                self.rows.append(row)
            if self.is_out_of_time:
                return

    def _stop_if_late(self, location: RecordLocation) -> bool:
        if time.monotonic() > self.deadline:
            self.next, self.is_out_of_time = location, True
        return self.is_out_of_time

    def _iter_matches(self, batch: list[Range], limit: int) -> Iterator[Row]:
        conditions = self.wanted.list_row_conditions()
        if not self.wanted.list_payload_conditions():
            yield from self.log.read_rows(batch, conditions, limit, backwards=self.wanted.newest)
            return
        candidates = self.log.read_payloads(batch, self._text_filter)
        if self._text_filter is not ANY_PAYLOAD:  # skip the rows of segments without the text
            files = {file_id for file_id, _ in candidates.found}
            if not self.log.has_whole_payloads:
                files |= candidates.from_database.keys()
            batch = [item for item in batch if item.segment.file_id in files]
        rows = self.log.read_rows(batch, conditions, backwards=self.wanted.newest)
        for number, row in enumerate(rows):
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


def _describe_rows(log: TopicLog, rows: list[Row], wanted: RecordFilter) -> list[JsonObject]:
    """Add the start of each payload, and its ``fields`` and ``paths``, or ``None`` if unknown."""
    columns: dict[str, dict[str, FieldPath]] = {
        "fields": {name: (name,) for name in wanted.fields},
        "paths": {pointer: parse_pointer(pointer) for pointer in wanted.paths},
    }
    paths = [path for chosen in columns.values() for path in chosen.values()]
    parsed = [row for row in rows if paths and row.payload_bytes <= _MAX_PARSED_BYTES]
    whole_payloads = log.read_payloads(log.cover_rows(parsed))
    sql = (
        "select length, payload, aggregate_version, event_type, appended_at from records "
        "where file_id = ? and position = ?"
    )
    items = []
    for row in rows:
        item = {column: decode_stored(column, value) for column, value in row._asdict().items()}
        item |= fetch_one(log.connection, sql, (row.file_id, row.position)) or {}
        data = whole_payloads.get_whole(row) if row in parsed else None
        values = read_fields(data or b"", paths)
        item["labels"] = {}
        for key, chosen in columns.items():
            found = {name: values[path] for name, path in chosen.items() if path in values}
            item["labels"][key] = {name: _shorten(value.label) for name, value in found.items()}
            known = {name: _shorten(value.text) for name, value in found.items()}
            item[key] = None if chosen and data is None else known
        if data and data.lstrip().startswith(b"["):  # only a path can be an index
            item["fields"] = item["labels"]["fields"] = {}
        items.append(item)
    return payloads.with_payloads(log.connection, log.reader, items)


def _find_rounded_fields(
    wanted: RecordFilter, items: list[JsonObject], sample: PayloadSample
) -> set[FieldPath]:
    """Find the columns in which the page or the sample has a number that SQLite would round."""
    columns: list[tuple[str, str, FieldPath]] = [("fields", it, (it,)) for it in wanted.fields]
    columns += [("paths", pointer, parse_pointer(pointer)) for pointer in wanted.paths]
    if not columns:
        return set()
    # The label of a string that looks like a number has quotes.
    labels = [
        (path, it["labels"][key].get(name, "")) for it in items for key, name, path in columns
    ]
    paths = [path for _, _, path in columns]
    for data in islice(filter(LONG_NUMBER.search, sample.payloads), _LONG_NUMBER_SAMPLE):
        labels += ((path, value.label) for path, value in read_fields(data, paths).items())
    return {path for path, label in labels if is_rounded_by_sqlite(label)}


def _shorten(text: str) -> str:
    return keep_mark(text, text[: payloads.MAX_SHOWN_BYTES])


# -- notes ---------------------------------------------------------------------------------


def _list_field_notes(
    search: _Search, items: list[JsonObject], sample: PayloadSample
) -> Iterator[str]:
    """The notes on fields and values that no listed record has, and that may be misspelt."""
    log, wanted = search.log, search.wanted
    shown = {
        key: {name for item in items for name in item[key] or ()} for key in ("fields", "paths")
    }
    unseen: list[FieldPath] = [(name,) for name in wanted.fields if name not in shown["fields"]]
    unseen += [parse_pointer(path) for path in wanted.paths if path not in shown["paths"]]
    if wanted.value is not None and not items:
        unseen.append(wanted.compared_path)
    if wanted.shape_path and (not items or wanted.shape.startswith("lacks")):
        unseen.append(wanted.shape_path)
    place = "topic" if log.partition is None else "partition"
    if unseen and log.times.conditions:  # the summary has only the records that match
        unfiltered = _Search(log, RecordFilter(), search.deadline)
        unfiltered.run(None, _SPAN_SAMPLE)
        sample = PayloadSample(log, sorted(unfiltered.rows), has_all_rows=not unfiltered.next)
        place += " in this time span"
    for path in dict.fromkeys(unseen):
        yield from note_unknown_field(sample, path, place)
    if isinstance(wanted.value, str) and not items:
        yield from note_similar_value(sample, wanted.compared_path, wanted.value)


def _list_transaction_notes(log: TopicLog) -> Iterator[str]:
    """The notes on transactions that hide records of this list, or that it cannot judge."""
    place = "topic = ?1 and (?2 is null or partition = ?2)"
    values = (log.topic, log.partition)
    if not log.is_committed:
        sql = f"select 1 from segments where {place} and transactional_records > 0 limit 1"
        if log.connection.execute(sql, values).fetchall():
            yield "this list can include records of aborted or open transactions."
        return
    if ends := [
        f"partition {int(partition)} before offset {offset:,}"
        for partition, offset in log.blocked_offsets.items()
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
