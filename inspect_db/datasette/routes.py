"""The URLs of our pages, and the view function of each.

A view reads the parameters of the request (``page``), gets a JSON document from
:mod:`inspect_db.pages`, and renders it with a template. :data:`ROUTES`, at the end, maps the URLs
to the views. It also lists the *optional* tables of each page: a user who may not view them gets
the page without those sections.

A database that was built from only a part of a log directory lacks some tables.
``read_if_available`` returns ``None`` if a query reads one of them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from dataclasses import replace
from difflib import get_close_matches
from typing import Any, Final

from datasette import Forbidden
from datasette.utils import tilde_decode
from datasette.utils.asgi import Response

from cursus.console.display import safe_text
from inspect_db.check.judgement import read_judgement
from inspect_db.datasette import databases, offset_chart, partition_chart, permissions, topic_chart
from inspect_db.datasette.responses import (
    Page,
    PageNotFound,
    View,
    create_handler,
    error_response,
    html_response,
    json_response,
    json_text_response,
)
from inspect_db.datasette.topic_records import OPTIONAL_TABLES, show_topic_records
from inspect_db.datasette.urls import page_urls, unescape_form_name
from inspect_db.failure import Failure
from inspect_db.files.inventory import reference_inventory
from inspect_db.incident import verdict
from inspect_db.pages import (
    aggregates,
    are_groups_recovered,
    events,
    fetch_all,
    findings,
    groups,
    inventory,
    missed_records,
    offset_history,
    overview,
    read_if_available,
    record_list,
    records,
    search,
    stalls,
    topic_history,
    topic_progress,
    topics,
    transactions,
)
from inspect_db.pages.pagination import require_choice
from inspect_db.sql import checks, name_lookup, notes
from inspect_db.sql.catalogue import QueryError, named_queries
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import Scope
from inspect_db.sql.table_limits import MISSING_COMMITS, REMOVED_RECORDS, REWRITTEN_JOURNAL
from inspect_db.values import SIGNED_MAX, SqlName, SqlNumber, to_sql_number


async def _read_summary(database: Any) -> Any:
    try:
        return await database.execute_fn(overview.summarize_database)
    except (Forbidden, sqlite3.Error, LookupError, TypeError, ValueError):
        return None  # the other databases are still listed, and this one's page has the reason


async def _list_databases(datasette: Any, request: Any) -> Any:
    entries = [
        {
            "name": name,
            "href": page_urls(datasette, database).home,
            "build": await _read_summary(database),
        }
        for name, database in databases.list_ours(datasette)
        if await permissions.may_view(datasette, request.actor, name)
    ]
    return html_response(datasette, "list.html", at=None, databases=entries)


def _list_stalls(page: Page, group: SqlName | None = None) -> dict[str, Any]:
    viewable = [table in page.viewable_tables for table in stalls.TABLES]
    return (
        stalls.list_stalls(page.connection, group, find_stuck=all(viewable)) if viewable[0] else {}
    )


def _show_overview(page: Page) -> Any:
    document = overview.build_overview(page.connection) | _list_stalls(page)
    evidence = databases.evidence_of(page.datasette, page.database.name)
    return page.respond(
        "overview.html",
        document,
        evidence=evidence,
        has_backup=databases.backup_of(page.datasette, page.database.name) is not None,
        log_bytes=overview.log_bytes(page.connection),
        unreachable=topics.count_unreachable(page.connection),
    )


def _show_verdict(page: Page) -> Any:
    judgement = read_judgement(page.connection, transactions=page.may_view_optional_tables)
    return json_response(verdict.verdict_json(judgement))


def _show_queries(page: Page) -> Any:
    return page.respond("queries.html", {"queries": overview.list_queries(page.connection)})


def _show_search(page: Page) -> Any:
    # The hits are looked up afterwards, within the same time limit.
    seconds = 0.7 * page.datasette.setting("sql_time_limit_ms") / 1000
    text = page.query.get("q", "")
    document = search.search_records(
        page.connection, page.reader, text, seconds, note_losses=page.may_view_optional_tables
    )
    return page.respond("search.html", document, wanted=unescape_form_name(text), searched=text)


def _show_timeline(page: Page) -> Any:
    if problem := checks.why_unanswerable(page.connection, named_queries()["timeline"]):
        raise PageNotFound(problem)
    parameters = {field: page.query[field] for field in events.FIELDS if field in page.query}
    # Programs read every event, and so does a user who filters by one kind.
    fold = page.query.get("fold", "off" if page.json or "kind" in parameters else "on")
    options = events.TimelineOptions(
        files="files" in page.query,
        fold=bool(require_choice("fold", fold, {"on": "on", "off": ""})),
        start=page.query.get("start"),
        skip=min(page.parse_query_number("skip") or 0, SIGNED_MAX // 2),
        lost=page.may_view_optional_tables,
    )
    try:
        document = events.build_timeline(page.connection, parameters, options)
    except QueryError as error:  # the form stays, so that the user can correct it
        failure = {"ok": False, "error": str(error), "files": options.files}
        return page.respond("timeline.html", failure, status=400)
    return page.respond("timeline.html", document)


async def _handle_comparison(datasette: Any, request: Any) -> Any:
    """Wait for the comparison without occupying a connection, and then show it."""
    # These import the whole build, which no other page needs.
    from inspect_db.datasette.comparison import get_comparison
    from inspect_db.pages.comparison import describe_comparison

    route = tilde_decode(request.url_vars["database"])
    database = {item.route: item for _, item in databases.list_ours(datasette)}.get(route)
    try:
        result = await get_comparison(datasette, database.name) if database else None
    except PageNotFound as error:
        urls = page_urls(datasette, database)
        return error_response(datasette, request.path, str(error), error.status, urls)

    def show(page: Page) -> Any:
        if result is None:
            message = "This server has no backup to compare this database with."
            return page.respond("compare.html", {"ok": False, "error": message})
        document = describe_comparison(result, page.list_options)
        backup = page_urls(datasette, datasette.databases[result.b])
        return page.respond("compare.html", document, backup=backup)

    return await create_handler(show)(datasette, request)


# -- findings ----------------------------------------------------------------------------------


#: ``way_out``, as a table and as a template variable, means the recovery steps.
_RECOVERY_TABLES: Final = ("build", "incidents", "impact", "way_out")


def _recovery_steps_url(page: Page) -> str | None:
    """The URL of the page with the recovery steps, if the database has any."""
    shown = (
        page.may_view_optional_tables
        and not page.json
        and overview.has_recovery_steps(page.connection)
    )
    return page.urls.home if shown else None


def _show_findings(page: Page) -> Any:
    return page.respond(
        "findings.html",
        findings.summarize_findings(page.connection),
        way_out=_recovery_steps_url(page),
    )


def _show_code(page: Page) -> Any:
    code = page.decode_path_name("code", "code")
    document = findings.describe_code(page.connection, code, page.list_options)
    if document is None:
        raise page.unknown_name_error("code", code, page.urls.code)
    return page.respond("code.html", document, way_out=_recovery_steps_url(page))


def _show_finding(page: Page) -> Any:
    document = findings.describe_finding(
        page.connection, min(page.parse_path_number("finding"), SIGNED_MAX)
    )
    return page.respond("finding.html", document, way_out=_recovery_steps_url(page))


# -- the inventory -----------------------------------------------------------------------------


def _show_inventory(page: Page) -> Any:
    document = inventory.list_inventory(
        page.connection, page.list_options, may_list_files=page.may_view_optional_tables
    )
    unread_folder_notes = (
        read_if_available(lambda: notes.notes_on_unread_folders(page.connection))
        if page.may_view_optional_tables
        else None
    )
    return page.respond("inventory.html", document | {"notes": list(unread_folder_notes or ())})


def _show_directory(page: Page) -> Any:
    topic = page.decode_path_name("topic", "topic")
    document = inventory.describe_directory(page.connection, topic, page.list_options)
    if document is None:
        raise page.unknown_name_error("topic", topic, page.urls.directory)
    return page.respond(
        "directory.html", document, codes=inventory.findings_by_code(page.connection, topic)
    )


def _read_manifest_report(page: Page, *, records: bool = True) -> bytes:
    """Return the JSON that the command ``cursus-storage manifest inspect`` would print.

    The stored report can lack the consumer records. With ``records``, they are added to it.
    """
    text, error = page.connection.execute("select inventory, inventory_error from build").fetchone()
    try:
        text = (
            reference_inventory(page.connection, max_bytes=databases.MAX_VALUE_BYTES)
            if records
            else text
        )
    except Failure as failure:
        raise PageNotFound(str(failure)) from None
    if text is None:
        shown = safe_text(str(error)) if error is not None else "the manifest was refused"
        raise PageNotFound(f"there is no inventory: {shown}")
    return bytes(text)


def _show_manifest_report(page: Page) -> Any:
    return json_text_response(_read_manifest_report(page).decode("utf-8"))


def _show_consumer_report(page: Page) -> Any:
    return json_text_response(
        inventory.derive_consumer_report(_read_manifest_report(page)).decode("utf-8")
    )


def _show_orphan_report(page: Page) -> Any:
    text = inventory.derive_orphan_report(_read_manifest_report(page, records=False))
    if text is None:
        raise PageNotFound("there is no manifest, so no directory can be called an orphan")
    return json_text_response(text.decode("utf-8"))


# -- groups and transactions -------------------------------------------------------------------


def _show_groups(page: Page) -> Any:
    stalled = _list_stalls(page)
    stuck = [item["group_name"] for item in stalled.get("stuck") or ()]
    document = groups.list_groups(page.connection, page.list_options, stuck) | stalled
    document |= {
        "recovered": are_groups_recovered(page.connection),
        "later_records": groups.count_later_records(page.connection),
    }
    document |= groups.list_historical_groups(page.connection)
    partitions = (
        groups.count_partitions(page.connection, document["items"])
        if "topics" in page.viewable_tables
        else {}
    )
    return page.respond("groups.html", document, partitions=partitions)


def _show_group(page: Page) -> Any:
    name = page.decode_path_name("group", "group")
    document = groups.describe_group(page.connection, name)
    if document is None:
        raise page.unknown_name_error("group", name, page.urls.group)
    if set(offset_history.LAST_EVENT_TABLES).issubset(page.viewable_tables):
        offset_history.add_last_event(page.connection, document["timeline"])
    axis = offset_chart.choose_default_axis(document["timeline"])
    if axis and "axis" in page.query:
        axis = require_choice("axis", page.query["axis"], {"time": "time", "commits": "commits"})
    image = offset_chart.draw_offsets(document["timeline"], page.urls, by_time=axis == "time")
    document |= _list_stalls(page, name)
    causes = missing_commits = None
    if {*missed_records.TABLES, *topic_history.TABLES}.issubset(page.viewable_tables):
        document |= missed_records.list_missed_records(page.connection, name)
        causes = topic_history.find_loss_causes(page.connection, name, document["losses"] or [])
        missing_commits = MISSING_COMMITS.describe(page.connection, Scope(group=name))
    return page.respond(
        "group.html",
        document,
        image=image,
        axis=axis,
        causes=causes,
        missing_commits=missing_commits,
    )


def _show_transactions(page: Page) -> Any:
    document = transactions.list_transactions(page.connection, page.list_options)
    earlier = (
        transactions.count_earlier_aborts(page.connection)
        if page.list_options.only == "aborted"
        else 0
    )
    if page.may_view_optional_tables:
        document |= transactions.list_incomplete(page.connection)
    return page.respond("transactions.html", document, earlier_aborts=earlier)


def _show_transaction(page: Page) -> Any:
    name = page.decode_path_name("transaction", "transaction")
    document = transactions.describe_transaction(
        page.connection,
        page.reader,
        name,
        page.list_options.page,
        records="staged_records" in page.viewable_tables,
    )
    if document is None:
        raise page.unknown_name_error("transaction", name, page.urls.transaction)
    if "incomplete_transactions" in page.viewable_tables:
        document |= transactions.list_incomplete(page.connection, name)
    note = run_cached(REWRITTEN_JOURNAL.describe, page.connection, Scope(transaction=name))
    document["notes"] = [f"{note} So aborted transactions can be missing."] if note else []
    return page.respond("transaction.html", document, form=_payload_format(page))


# -- topics, partitions and records ------------------------------------------------------------


def _show_topics(page: Page) -> Any:
    document = topics.TOPICS.read(page.connection, page.list_options)
    # Only test whether the table can be read. ``or 1`` keeps an empty table from giving None.
    has_groups = read_if_available(
        lambda: page.connection.execute("select 1 from consumer_groups").fetchone() or 1
    )
    return page.respond(
        "topics.html",
        document | {"groups_known": has_groups is not None},
        unreachable=topics.count_unreachable(page.connection),
    )


_HISTORY_TABLES: Final = (*topic_history.TABLES, "orphan_contents")


def _show_topic(page: Page) -> Any:
    name = page.decode_path_name("topic", "topic")
    document = topics.describe_topic(page.connection, name, page.list_options.page)
    if document is None:
        raise page.unknown_name_error("topic", name, page.urls.topic)
    partition = page.parse_query_number("partition")
    removed = None
    if set(_HISTORY_TABLES).issubset(page.viewable_tables):
        removed = REMOVED_RECORDS.describe(page.connection, Scope(topic=name))
        document |= run_cached(topic_history.read_history, page.connection, name)
        document["contents"] = inventory.orphan_contents(page.connection, name)
    if set(topic_progress.TABLES).issubset(page.viewable_tables):
        document["progress"] = read_if_available(
            lambda: topic_progress.read_progress(page.connection, name, partition)
        )
    return page.respond(
        "topic.html",
        document,
        unreachable=topics.count_unreachable(page.connection),
        chart=None if page.json else topic_chart.draw_progress(document),
        stuck=None if page.json else _list_stalls(page).get("stuck"),
        removed=removed,
        older_settings=notes.OLDER_SETTINGS,
    )


def _parse_topic_partition(page: Page) -> tuple[SqlName, SqlNumber]:
    return page.decode_path_name("topic", "topic"), to_sql_number(
        page.parse_path_number("partition")
    )


def _no_partition_error(page: Page) -> PageNotFound:
    """The error for a partition without files. It suggests the nearest partitions."""
    topic, partition = _parse_topic_partition(page)
    sql = "select topic, partition from partitions where topic = ? order by abs(partition - ?)"
    near = fetch_all(page.connection, f"{sql} limit 5", (topic, partition))
    if not near:
        return page.unknown_name_error("topic", topic, page.urls.topic)
    suggestions = (
        (f"{item['topic']} / {item['partition']}", page.urls.partition(topic, item["partition"]))
        for item in near
    )
    return PageNotFound(
        f"the topic has no files of partition {int(partition)}", suggestions=suggestions
    )


def _show_partition(page: Page) -> Any:
    topic_partition = _parse_topic_partition(page)
    document = topics.describe_partition(page.connection, *topic_partition, page.list_options.page)
    if document is None:
        raise _no_partition_error(page)
    image = (
        None
        if page.json
        else partition_chart.draw_partition(
            document, topics.read_diagram_data(page.connection, *topic_partition)
        )
    )
    return page.respond("partition.html", document, image=image, max_drawn=topics.MAX_DRAWN)


def _payload_format(page: Page) -> str:
    """The format in which the user wants to see payloads."""
    forms = {name: name for name in ("auto", "text", "json", "hex")}
    return require_choice("as", page.query.get("as", "auto"), forms)


def _start_location(page: Page) -> record_list.RecordLocation | None:
    """The location at which a list of records continues."""
    file_id, position = page.parse_query_number("file"), page.parse_query_number("position")
    return None if file_id is None else (min(file_id, SIGNED_MAX), min(position or 0, SIGNED_MAX))


def _show_records(page: Page) -> Any:
    order = require_choice(
        "order", page.query.get("order", "oldest"), {"oldest": "", "newest": "newest"}
    )
    selection = record_list.RecordSelection(
        offset=page.parse_query_number("offset"),
        location=_start_location(page),
        newest=bool(order),
        key=page.parse_query_name("key"),
        transaction=page.parse_query_name("transaction"),
        lost=page.may_view_optional_tables,
    )
    document = record_list.list_records(
        page.connection, page.reader, *_parse_topic_partition(page), selection
    )
    if document is None:
        raise _no_partition_error(page)
    # The key may have been pasted with the quoting of JSON, CSV or Python. So if nothing matches,
    # try each other way to decode it.
    for key in name_lookup.all_readings(page.query.get("key", "")) if selection.key else ():
        if not document["items"] and key != selection.key:
            other = replace(selection, key=key)
            retried = record_list.list_records(
                page.connection, page.reader, *_parse_topic_partition(page), other
            )
            document = retried if retried and retried["items"] else document
    return page.respond("records.html", document, form=_payload_format(page))


def _redirect_to_offset(page: Page) -> Any:
    topic_partition, offset = _parse_topic_partition(page), page.parse_path_number("offset")
    location = record_list.next_record(page.connection, *topic_partition, offset)
    if location is None:  # the list says why there is no such record
        return Response.redirect(page.urls.records(*topic_partition, offset=offset))
    query_string = (
        "" if record_list.offset_at(page.connection, location) == offset else f"?offset={offset}"
    )
    return Response.redirect(page.urls.record(*location) + query_string)


def _show_record(page: Page) -> Any:
    try:
        location = page.parse_path_number("file"), page.parse_path_number("position")
        document = records.describe_record(
            page.connection,
            page.reader,
            *location,
            page.parse_query_number("item") or 0,
            staged=page.may_view_optional_tables,
        )
    except OverflowError:
        document = None
    gap = None
    if document and document["record"] and not page.json:
        gap = record_list.gap_before(
            page.connection, document["record"], page.parse_query_number("offset")
        )
    return page.respond("record.html", document, gap=gap)


def _redirect_to_path(page: Page) -> Any:
    """Redirect from the path of a file to its row, or to the record at a position in it."""
    path = page.decode_path_name("path", "path")
    row = page.connection.execute("select file_id from files where path = ?", (path,)).fetchone()
    if row is None:
        raise page.unknown_name_error("path", path, page.urls.place)
    position = page.url_vars.get("position")
    if position is None:
        return Response.redirect(page.urls.file(row[0]))
    return Response.redirect(page.urls.record(row[0], page.parse_path_number("position")))


def _show_aggregates(page: Page) -> Any:
    name = page.decode_path_name("topic", "topic")
    document = aggregates.list_aggregates(page.connection, name, page.list_options)
    if document is None:
        raise page.unknown_name_error("topic", name, page.urls.aggregates)
    return page.respond("aggregates.html", document)


def _show_aggregate(page: Page) -> Any:
    aggregate_id = (*_parse_topic_partition(page), page.decode_path_name("key", "key"))
    document = aggregates.describe_aggregate(
        page.connection, page.reader, aggregate_id, _start_location(page)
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
    return page.respond("aggregate.html", document, form=_payload_format(page))


# -- URLs --------------------------------------------------------------------------------------


def _suggest_section(page: Page) -> Any:
    sections = {title.lower(): (title, url) for title, url in page.urls.sections()}
    near = get_close_matches(page.url_vars["rest"].partition("/")[0][:40].lower(), sections)
    raise PageNotFound(
        "there is no page at this URL", suggestions=(sections[title] for title in near)
    )


async def _not_found(datasette: Any, request: Any) -> Any:
    return error_response(datasette, request.path, "there is no page at this URL", 404)


_BASE: Final = r"^/-/cursus/(?P<database>[^/]+)"
_TOPIC: Final = r"topic/(?P<topic>[^/.]+)"
_PARTITION: Final = rf"{_TOPIC}/(?P<partition>[0-9]+)"


def _make_route(path: str, view: View, **needs: Any) -> tuple[str, Callable[..., Any]]:
    """The route of a page, and of its JSON document."""
    return rf"{_BASE}/{path}(?P<json>\.json)?$", create_handler(view, **needs)


ROUTES: Final[list[tuple[str, Callable[..., Any]]]] = [
    (r"^/-/cursus/?$", _list_databases),
    (rf"{_BASE}/?$", create_handler(_show_overview, optional=stalls.TABLES)),
    (
        rf"{_BASE}/verdict\.json$",
        create_handler(_show_verdict, optional=["incomplete_transactions"]),
    ),
    (rf"{_BASE}/overview(?P<json>\.json)$", create_handler(_show_overview, optional=stalls.TABLES)),
    (rf"{_BASE}/inventory\.json$", create_handler(_show_manifest_report)),
    (rf"{_BASE}/consumer-records\.json$", create_handler(_show_consumer_report)),
    (rf"{_BASE}/orphans\.json$", create_handler(_show_orphan_report)),
    (rf"{_BASE}/inventory$", create_handler(_show_inventory, optional=["files"])),
    (
        rf"{_BASE}/inventory/page(?P<json>\.json)$",
        create_handler(_show_inventory, optional=["files"]),
    ),
    _make_route(r"directory/(?P<topic>[^/.]+)", _show_directory),
    _make_route("findings", _show_findings, optional=_RECOVERY_TABLES),
    _make_route(r"findings/(?P<code>[^/.]+)", _show_code, optional=_RECOVERY_TABLES),
    _make_route(r"finding/(?P<finding>[0-9]+)", _show_finding, optional=_RECOVERY_TABLES),
    _make_route("groups", _show_groups, optional=("topics", *stalls.TABLES)),
    _make_route(
        r"group/(?P<group>[^/.]+)",
        _show_group,
        optional=(
            *(*missed_records.TABLES, *topic_history.TABLES),
            *(*stalls.TABLES, *offset_history.LAST_EVENT_TABLES),
        ),
    ),
    _make_route("transactions", _show_transactions, optional=["incomplete_transactions"]),
    _make_route(
        r"transaction/(?P<transaction>[^/.]+)",
        _show_transaction,
        reads_log_dir=True,
        optional=["staged_records", "incomplete_transactions"],
    ),
    _make_route("topics", _show_topics),
    _make_route(
        _TOPIC, _show_topic, optional=(*_HISTORY_TABLES, *topic_progress.TABLES, *stalls.TABLES)
    ),
    _make_route(f"{_TOPIC}/aggregates", _show_aggregates),
    _make_route(
        f"{_TOPIC}/records", show_topic_records, reads_log_dir=True, optional=OPTIONAL_TABLES
    ),
    _make_route(_PARTITION, _show_partition),
    _make_route(f"{_PARTITION}/records", _show_records, reads_log_dir=True, optional=["damage"]),
    _make_route(rf"{_PARTITION}/aggregate/(?P<key>[^/.]+)", _show_aggregate, reads_log_dir=True),
    (rf"{_BASE}/{_PARTITION}/offset/(?P<offset>[0-9]+)$", create_handler(_redirect_to_offset)),
    _make_route(
        r"record/(?P<file>[0-9]+)/(?P<position>[0-9]+)",
        _show_record,
        reads_log_dir=True,
        optional=["staged_records"],
    ),
    (rf"{_BASE}/at/(?P<path>[^/.]+)$", create_handler(_redirect_to_path)),
    (rf"{_BASE}/at/(?P<path>[^/.]+)/(?P<position>[0-9]+)$", create_handler(_redirect_to_path)),
    _make_route("search", _show_search, reads_log_dir=True, optional=search.LOSS_TABLES),
    _make_route("timeline", _show_timeline, optional=topic_history.TABLES),
    _make_route("queries", _show_queries),
    (rf"{_BASE}/compare(?P<json>\.json)?$", _handle_comparison),
    (rf"{_BASE}/(?P<rest>.+)$", create_handler(_suggest_section)),
    (r"^/-/cursus/", _not_found),
]
