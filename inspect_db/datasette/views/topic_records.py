"""The view of the page that lists the records of a whole topic."""

import time
from typing import Any, Final

from datasette import Forbidden

from cursus.console.display import unescape_text
from cursus.layout import INTERNAL_TOPIC
from inspect_db.datasette.responses import Page
from inspect_db.datasette.views.records import parse_newest, parse_start_location
from inspect_db.pages.pagination import ParameterError
from inspect_db.pages.time_span import parse_time_span
from inspect_db.pages.topic_records.listing import list_topic_records, resolve_typed_values
from inspect_db.pages.topic_records.record_statement import RecordFilter, write_count_statement
from inspect_db.pages.topic_records.topic_log import TopicLog
from inspect_db.sql.notes.causes import notes_on_table
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import Scope
from inspect_db.values import to_sql_number

#: Permissions are usually checked after a page has been read. These are checked before, because the
#: duration of a denied search would show whether a payload has the text.
_PAYLOAD_TABLES: Final = ("records", "committed_records")
#: The notes on lost records read these tables. Without permission, the page has no such notes.
_NOTE_TABLES: Final = ("damage", "offset_losses")
OPTIONAL_TABLES: Final = (*_PAYLOAD_TABLES, *_NOTE_TABLES)
_TYPED_FILTERS: Final = ("key", "producer", "text", "value")
MAX_FIELDS: Final = 12
#: The search gets this share of the time limit. The payloads of its hits are read afterwards.
_SEARCH_SHARE: Final = 0.6


def show_topic_records(page: Page) -> Any:
    """Respond with one page of the list."""
    seconds = _SEARCH_SHARE * page.datasette.setting("sql_time_limit_ms") / 1000
    deadline = time.monotonic() + seconds
    for table in _PAYLOAD_TABLES:
        if table not in page.viewable_tables:
            raise Forbidden(f"This needs permission to view the table {table}")
    topic = page.decode_path_name("topic", "topic")
    partition = page.parse_query_number("partition")
    start = parse_start_location(page)
    number = None if partition is None else to_sql_number(partition)
    span = parse_time_span(page.query)
    log = TopicLog(page.connection, page.reader, topic, number, span)
    scope = Scope(topic=topic, since=span.since, until=span.until)
    view = "records" if topic == INTERNAL_TOPIC else "committed_records"
    notes = (
        run_cached(notes_on_table, page.connection, view, scope)
        if page.may_view_optional_tables
        else ()
    )
    typed = {name: page.query[name] for name in _TYPED_FILTERS if name in page.query}
    wanted, reading_notes = resolve_typed_values(log, _parse_filter(page), typed, seconds / 6)
    document = list_topic_records(log, wanted, start, deadline, [*reading_notes, *notes])
    if document is None:
        raise page.unknown_name_error("topic", topic, page.urls.topic_records)
    return page.respond(
        "topic_records.html",
        document,
        is_first_page=start is None,
        has_whole_payloads=log.has_whole_payloads,
        has_payloads=bool(log.reader or log.stored_bytes),
        count_keys=page.urls.sql(write_count_statement(log, "partition, key")),
        count_producers=page.urls.sql(write_count_statement(log, "producer")),
    )


def _parse_filter(page: Page) -> RecordFilter:
    fields, paths = (
        tuple(dict.fromkeys(map(unescape_text, page.query_lists.get(name, ()))))
        for name in ("field", "path")
    )
    if len(fields) + len(paths) > MAX_FIELDS:
        raise ParameterError(f"choose at most {MAX_FIELDS} fields as columns")
    return RecordFilter(
        shape=unescape_text(page.query.get("shape", "")),
        fields=fields,
        paths=paths,
        where=unescape_text(page.query.get("where", "")),
        newest=parse_newest(page),
    )
