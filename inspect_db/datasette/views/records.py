"""The views of the search, of a partition's records, of single records and of aggregates."""

from dataclasses import replace
from typing import Any

from datasette.utils.asgi import Response

from inspect_db.datasette.responses import (
    Page,
    PageNotFound,
)
from inspect_db.datasette.urls import unescape_form_name
from inspect_db.datasette.views.topics import no_partition_error, parse_topic_partition
from inspect_db.pages import operations
from inspect_db.pages.consumers import delays
from inspect_db.pages.pagination import require_choice
from inspect_db.pages.records import aggregates, record_list, search, single_record
from inspect_db.pages.storage.lost_offsets import find_lost
from inspect_db.pages.time_span import parse_time_span
from inspect_db.sql import name_lookup
from inspect_db.sql.notes.table_limits import MISSING_COMMITS, REMOVED_RECORDS, UNDONE_RECORDS
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import Scope
from inspect_db.values import SIGNED_MAX, to_sql_name


def parse_payload_format(page: Page) -> str:
    """The format in which the user wants to see payloads."""
    forms = {name: name for name in ("auto", "text", "json", "hex")}
    return require_choice("as", page.query.get("as", "auto"), forms)


def parse_newest(page: Page) -> bool:
    """Does the user want a list of records to begin with the newest?"""
    orders = {"oldest": "", "newest": "newest"}
    return bool(require_choice("order", page.query.get("order", "oldest"), orders))


def parse_start_location(page: Page) -> record_list.RecordLocation | None:
    """The location at which a list of records continues."""
    file_id, position = page.parse_query_number("file"), page.parse_query_number("position")
    return None if file_id is None else (min(file_id, SIGNED_MAX), min(position or 0, SIGNED_MAX))


def show_search(page: Page) -> Any:
    # The hits are looked up afterwards, within the same time limit.
    seconds = 0.7 * page.datasette.setting("sql_time_limit_ms") / 1000
    text = page.query.get("q", "")
    document = search.search_records(
        page.connection, page.reader, text, seconds, viewable=page.viewable_tables
    )
    removed: str | None = "the search cannot find records that are lost or were removed."
    if page.may_view_optional_tables and not document["logs"]:
        removed = REMOVED_RECORDS.describe(page.connection)
    return page.respond(
        "search.html", document, removed=removed, wanted=unescape_form_name(text), searched=text
    )


def show_records(page: Page) -> Any:
    selection = record_list.RecordSelection(
        offset=page.parse_query_number("offset"),
        location=parse_start_location(page),
        newest=parse_newest(page),
        key=page.parse_query_name("key"),
        transaction=page.parse_query_name("transaction"),
        lost=page.may_view_optional_tables,
        span=parse_time_span(page.query),
    )
    document = record_list.list_records(
        page.connection, page.reader, *parse_topic_partition(page), selection
    )
    if document is None:
        raise no_partition_error(page)
    # The key may have been pasted with the quoting of JSON, CSV or Python. So if nothing matches,
    # try each other way to decode it.
    for key in name_lookup.all_readings(page.query.get("key", "")) if selection.key else ():
        if not document["items"] and key != selection.key:
            other = replace(selection, key=key)
            retried = record_list.list_records(
                page.connection, page.reader, *parse_topic_partition(page), other
            )
            document = retried if retried and retried["items"] else document
    lost = find_lost(page.connection, *parse_topic_partition(page), selection.offset)
    return page.respond("records.html", document, form=parse_payload_format(page), lost=lost)


def redirect_to_offset(page: Page) -> Any:
    topic_partition, offset = parse_topic_partition(page), page.parse_path_number("offset")
    location = record_list.next_record(page.connection, *topic_partition, offset)
    if location is None:  # the list says why there is no such record
        return Response.redirect(page.urls.records(*topic_partition, offset=offset))
    query_string = (
        "" if record_list.offset_at(page.connection, location) == offset else f"?offset={offset}"
    )
    return Response.redirect(page.urls.record(*location) + query_string)


def show_record(page: Page) -> Any:
    try:
        location = page.parse_path_number("file"), page.parse_path_number("position")
        document = single_record.describe_record(
            page.connection,
            page.reader,
            *location,
            page.parse_query_number("item") or 0,
            staged="staged_records" in page.viewable_tables,
            first_byte=page.parse_query_number("byte"),
        )
    except OverflowError:
        document = None
    if document and document["record"]:
        note = single_record.describe_earlier_use(page.connection, document["record"])
        document["notes"] = [note] if note else []
        if "operations" in page.viewable_tables:
            document["kept"] = operations.find_keeping(page.connection, document["record"])
    gap = lost = missing_commits = None
    may_view = set(delays.TABLES).issubset(page.viewable_tables)
    if document and (record := document["record"]) and may_view:
        document |= delays.list_passing_groups(page.connection, *location)
        if any(it["at_most"] or not it["kind"] for it in document["passed_by"] or ()):
            scope = Scope(topic=to_sql_name(record["topic"]), since=record["appended_at"])
            missing_commits = run_cached(MISSING_COMMITS.describe, page.connection, scope)
    if document and (record := document["record"]) and not page.json:
        requested = page.parse_query_number("offset")
        gap = record_list.gap_before(page.connection, record, requested)
        offset = requested if gap else record["record_offset"]
        lost = find_lost(page.connection, to_sql_name(record["topic"]), record["partition"], offset)
    return page.respond(
        "record.html", document, gap=gap, lost=lost, missing_commits=missing_commits
    )


def redirect_to_path(page: Page) -> Any:
    """Redirect from the path of a file to its row, or to the record at a position in it."""
    path = page.decode_path_name("path", "path")
    row = page.connection.execute("select file_id from files where path = ?", (path,)).fetchone()
    if row is None:
        raise page.unknown_name_error("path", path, page.urls.place)
    position = page.url_vars.get("position")
    if position is None:
        return Response.redirect(page.urls.file(row[0]))
    return Response.redirect(page.urls.record(row[0], page.parse_path_number("position")))


def show_aggregates(page: Page) -> Any:
    name = page.decode_path_name("topic", "topic")
    document = aggregates.list_aggregates(page.connection, name, page.list_options)
    if document is None:
        raise page.unknown_name_error("topic", name, page.urls.aggregates)
    undone = UNDONE_RECORDS.describe(page.connection)
    return page.respond("aggregates.html", document | {"notes": [undone] if undone else []})


def show_aggregate(page: Page) -> Any:
    aggregate_id = (*parse_topic_partition(page), page.decode_path_name("key", "key"))
    document = aggregates.describe_aggregate(
        page.connection,
        page.reader,
        aggregate_id,
        parse_start_location(page),
        parse_time_span(page.query),
    )
    if document is None:
        near = aggregates.find_adjacent_aggregates(
            page.connection, aggregate_id[0], aggregate_id[2]
        )
        suggestions = (
            (item["key"], page.urls.aggregate(aggregate_id[0], item["partition"], item["key"]))
            for item in near
        )
        raise PageNotFound("the partition has no aggregate with this key", suggestions=suggestions)
    return page.respond("aggregate.html", document, form=parse_payload_format(page))
