"""Our pages: for each URL, the document that it shows and the template that shows it."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from dataclasses import replace
from difflib import get_close_matches
from typing import Any, Final

from datasette import Forbidden
from datasette.utils.asgi import Response

from cursus.console.display import safe_text
from inspect_db.check.judgement import stored_judgement
from inspect_db.datasette import databases, offset_chart, partition_chart, permissions
from inspect_db.datasette.responses import (
    Absent,
    Page,
    View,
    html_answer,
    json_answer,
    json_text,
    on_database,
    refusal,
)
from inspect_db.datasette.urls import addresses_in, typed_name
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
    if_known,
    inventory,
    missed_records,
    overview,
    record_list,
    records,
    search,
    topic_history,
    topics,
    transactions,
)
from inspect_db.pages.pagination import require_choice
from inspect_db.sql import checks, name_lookup, notes
from inspect_db.sql.catalogue import QueryError, named_queries
from inspect_db.values import SIGNED_MAX, SqlName, SqlNumber, number


async def _summary(database: Any) -> Any:
    try:
        return await database.execute_fn(overview.summarize_database)
    except (Forbidden, sqlite3.Error, LookupError, TypeError, ValueError):
        return None  # the other databases are still listed, and this one's page has the reason


async def _list(datasette: Any, request: Any) -> Any:
    found = [
        {
            "name": name,
            "href": addresses_in(datasette, database).home,
            "build": await _summary(database),
        }
        for name, database in databases.ours(datasette)
        if await permissions.may_view(datasette, request.actor, name)
    ]
    return html_answer(datasette, "list.html", at=None, databases=found)


def _overview(page: Page) -> Any:
    found = overview.build_overview(page.rows)
    evidence = databases.evidence_of(page.datasette, page.database.name)
    return page.answer(
        "overview.html",
        found,
        evidence=evidence,
        log_bytes=overview.log_bytes(page.rows),
        unreachable=topics.count_unreachable(page.rows),
    )


def _verdict(page: Page) -> Any:
    return json_answer(verdict.verdict_json(stored_judgement(page.rows)))


def _queries(page: Page) -> Any:
    return page.answer("queries.html", {"queries": overview.list_queries(page.rows)})


def _search(page: Page) -> Any:
    # The hits are looked up afterwards, within the same time limit.
    seconds = 0.7 * page.datasette.setting("sql_time_limit_ms") / 1000
    text = page.query.get("q", "")
    found = search.search_records(page.rows, page.reader, text, seconds, lost=page.shows_optional)
    return page.answer("search.html", found, wanted=typed_name(text), searched=text)


def _timeline(page: Page) -> Any:
    if lack := checks.lack(page.rows, named_queries()["timeline"]):
        raise Absent(lack)
    given = {field: page.query[field] for field in events.FIELDS if field in page.query}
    # Programs read every event, and so does a reader who has asked for one kind.
    fold = page.query.get("fold", "off" if page.json or "kind" in given else "on")
    shown = events.TimelineOptions(
        files="files" in page.query,
        fold=bool(require_choice("fold", fold, {"on": "on", "off": ""})),
        start=page.query.get("start"),
        skip=min(page.asked_number("skip") or 0, SIGNED_MAX // 2),
        lost=page.shows_optional,
    )
    try:
        found = events.build_timeline(page.rows, given, shown)
    except QueryError as error:  # the form stays, so that the reader can correct it
        mistake = {"ok": False, "error": str(error), "files": shown.files}
        return page.answer("timeline.html", mistake, status=400)
    return page.answer("timeline.html", found)


# -- findings ----------------------------------------------------------------------------------


_WAY_OUT: Final = ("build", "incidents", "impact", "way_out")


def _way_out(page: Page) -> str | None:
    """The URL of the page with the way out, if the database has one."""
    shown = page.shows_optional and not page.json and overview.has_recovery_steps(page.rows)
    return page.addresses.home if shown else None


def _findings(page: Page) -> Any:
    return page.answer(
        "findings.html", findings.summarize_findings(page.rows), way_out=_way_out(page)
    )


def _code(page: Page) -> Any:
    code = page.name("code", "code")
    found = findings.describe_code(page.rows, code, page.choice)
    if found is None:
        raise page.unknown("code", code, page.addresses.code)
    return page.answer("code.html", found, way_out=_way_out(page))


def _finding(page: Page) -> Any:
    found = findings.describe_finding(page.rows, min(page.number("finding"), SIGNED_MAX))
    return page.answer("finding.html", found, way_out=_way_out(page))


# -- the inventory -----------------------------------------------------------------------------


def _inventory(page: Page) -> Any:
    found = inventory.list_inventory(page.rows, page.choice)
    unread = if_known(lambda: notes.on_unread_folders(page.rows)) if page.shows_optional else None
    return page.answer("inventory.html", found | {"notes": list(unread or ())})


def _directory(page: Page) -> Any:
    topic = page.name("topic", "topic")
    found = inventory.describe_directory(page.rows, topic, page.choice)
    if found is None:
        raise page.unknown("topic", topic, page.addresses.directory)
    return page.answer("directory.html", found, codes=inventory.findings_by_code(page.rows, topic))


def _report(page: Page, *, records: bool = True) -> bytes:
    """The output of ``manifest inspect``. Without ``records``, it may lack the consumer records."""
    text, error = page.rows.execute("select inventory, inventory_error from build").fetchone()
    try:
        text = reference_inventory(page.rows, most=databases.MAX_VALUE) if records else text
    except Failure as failure:
        raise Absent(str(failure)) from None
    if text is None:
        shown = safe_text(str(error)) if error is not None else "the manifest was refused"
        raise Absent(f"there is no inventory: {shown}")
    return bytes(text)


def _inventory_report(page: Page) -> Any:
    return json_text(_report(page).decode("utf-8"))


def _consumer_report(page: Page) -> Any:
    return json_text(inventory.consumer_report(_report(page)).decode("utf-8"))


def _orphan_report(page: Page) -> Any:
    text = inventory.orphan_report(_report(page, records=False))
    if text is None:
        raise Absent("there is no manifest, so no directory can be called an orphan")
    return json_text(text.decode("utf-8"))


# -- groups and transactions -------------------------------------------------------------------


def _groups(page: Page) -> Any:
    found = groups.GROUPS.read(page.rows, page.choice)
    found |= {
        "recovered": are_groups_recovered(page.rows),
        "later_records": groups.count_later_records(page.rows),
    }
    found |= {"historical": groups.list_historical_groups(page.rows)}
    partitions = groups.count_partitions(page.rows, found["items"]) if page.shows_optional else {}
    return page.answer("groups.html", found, partitions=partitions)


def _group(page: Page) -> Any:
    name = page.name("group", "group")
    found = groups.group(page.rows, name)
    if found is None:
        raise page.unknown("group", name, page.addresses.group)
    axis = offset_chart.usual_axis(found["timeline"])
    if axis and "axis" in page.query:
        axis = require_choice("axis", page.query["axis"], {"time": "time", "commits": "commits"})
    image = offset_chart.offsets(found["timeline"], page.addresses, by_time=axis == "time")
    causes = None
    if page.shows_optional:
        found |= missed_records.list_missed_records(page.rows, name)
        causes = topic_history.find_loss_causes(page.rows, name, found["losses"] or [])
    return page.answer("group.html", found, image=image, axis=axis, causes=causes)


def _transactions(page: Page) -> Any:
    found = transactions.list_transactions(page.rows, page.choice)
    earlier = transactions.count_earlier_aborts(page.rows) if page.choice.only == "aborted" else 0
    return page.answer("transactions.html", found, earlier_aborts=earlier)


def _transaction(page: Page) -> Any:
    name = page.name("transaction", "transaction")
    found = transactions.describe_transaction(
        page.rows, page.reader, name, page.choice.page, records=page.shows_optional
    )
    if found is None:
        raise page.unknown("transaction", name, page.addresses.transaction)
    return page.answer("transaction.html", found, form=_form(page))


# -- topics, partitions and records ------------------------------------------------------------


def _topics(page: Page) -> Any:
    found = topics.TOPICS.read(page.rows, page.choice)
    known = if_known(lambda: page.rows.execute("select 1 from consumer_groups").fetchone() or 1)
    return page.answer(
        "topics.html",
        found | {"groups_known": known is not None},
        unreachable=topics.count_unreachable(page.rows),
    )


def _topic(page: Page) -> Any:
    name = page.name("topic", "topic")
    found = topics.describe_topic(page.rows, name, page.choice.page)
    if found is None:
        raise page.unknown("topic", name, page.addresses.topic)
    if page.shows_optional:
        found |= topic_history.read_history(page.rows, name)
        found["contents"] = inventory.orphan_contents(page.rows, name)
    return page.answer(
        "topic.html",
        found,
        unreachable=topics.count_unreachable(page.rows),
        older_settings=notes.OLDER_SETTINGS,
    )


def _address(page: Page) -> tuple[SqlName, SqlNumber]:
    return page.name("topic", "topic"), number(page.number("partition"))


def _no_partition(page: Page) -> Absent:
    """The error for a partition without files. It offers the partitions nearest to it."""
    topic, partition = _address(page)
    sql = "select topic, partition from partitions where topic = ? order by abs(partition - ?)"
    near = fetch_all(page.rows, f"{sql} limit 5", (topic, partition))
    if not near:
        return page.unknown("topic", topic, page.addresses.topic)
    offers = (
        (f"{it['topic']} / {it['partition']}", page.addresses.partition(topic, it["partition"]))
        for it in near
    )
    return Absent(f"the topic has no files of partition {int(partition)}", offers=offers)


def _partition(page: Page) -> Any:
    address = _address(page)
    found = topics.describe_partition(page.rows, *address, page.choice.page)
    if found is None:
        raise _no_partition(page)
    image = (
        None
        if page.json
        else partition_chart.partition(found, topics.read_diagram_data(page.rows, *address))
    )
    return page.answer("partition.html", found, image=image)


def _form(page: Page) -> str:
    """How the reader wants to see payloads."""
    forms = {name: name for name in ("auto", "text", "json", "hex")}
    return require_choice("as", page.query.get("as", "auto"), forms)


def _continued(page: Page) -> record_list.RecordLocation | None:
    """The place at which a list of records continues."""
    file_id, position = page.asked_number("file"), page.asked_number("position")
    return None if file_id is None else (min(file_id, SIGNED_MAX), min(position or 0, SIGNED_MAX))


def _records(page: Page) -> Any:
    order = require_choice(
        "order", page.query.get("order", "oldest"), {"oldest": "", "newest": "newest"}
    )
    wanted = record_list.RecordSelection(
        offset=page.asked_number("offset"),
        location=_continued(page),
        newest=bool(order),
        key=page.asked_name("key"),
        transaction=page.asked_name("transaction"),
        lost=page.shows_optional,
    )
    found = record_list.list_records(page.rows, page.reader, *_address(page), wanted)
    if found is None:
        raise _no_partition(page)
    # The key may have been pasted from JSON, CSV or Python.
    for key in name_lookup.all_readings(page.query.get("key", "")) if wanted.key else ():
        if not found["items"] and key != wanted.key:
            other = replace(wanted, key=key)
            again = record_list.list_records(page.rows, page.reader, *_address(page), other)
            found = again if again and again["items"] else found
    return page.answer("records.html", found, form=_form(page))


def _offset(page: Page) -> Any:
    address, offset = _address(page), page.number("offset")
    place = record_list.next_record(page.rows, *address, offset)
    if place is None:  # the list says why there is no such record
        return Response.redirect(page.addresses.records(*address, offset=offset))
    asked = "" if record_list.offset_at(page.rows, place) == offset else f"?offset={offset}"
    return Response.redirect(page.addresses.record(*place) + asked)


def _record(page: Page) -> Any:
    try:
        place = page.number("file"), page.number("position")
        found = records.describe_record(
            page.rows, page.reader, *place, page.asked_number("item") or 0
        )
    except OverflowError:
        found = None
    gap = None
    if found and found["record"] and not page.json:
        gap = record_list.gap_before(page.rows, found["record"], page.asked_number("offset"))
    return page.answer("record.html", found, gap=gap)


def _place(page: Page) -> Any:
    path = page.name("path", "path")
    row = page.rows.execute("select file_id from files where path = ?", (path,)).fetchone()
    if row is None:
        raise page.unknown("path", path, page.addresses.place)
    position = page.given.get("position")
    if position is None:
        return Response.redirect(page.addresses.file(row[0]))
    return Response.redirect(page.addresses.record(row[0], page.number("position")))


def _aggregates(page: Page) -> Any:
    name = page.name("topic", "topic")
    found = aggregates.list_aggregates(page.rows, name, page.choice)
    if found is None:
        raise page.unknown("topic", name, page.addresses.aggregates)
    return page.answer("aggregates.html", found)


def _aggregate(page: Page) -> Any:
    address = (*_address(page), page.name("key", "key"))
    found = aggregates.describe_aggregate(page.rows, page.reader, address, _continued(page))
    if found is None:
        near = aggregates.find_adjacent_aggregates(page.rows, address[0], address[2])
        offers = (
            (it["key"], page.addresses.aggregate(address[0], it["partition"], it["key"]))
            for it in near
        )
        raise Absent("the partition has no aggregate with this key", offers=offers)
    return page.answer("aggregate.html", found, form=_form(page))


# -- URLs --------------------------------------------------------------------------------------


def _misspelt(page: Page) -> Any:
    sections = {title.lower(): (title, address) for title, address in page.addresses.sections()}
    near = get_close_matches(page.given["rest"].partition("/")[0][:40].lower(), sections)
    raise Absent("there is no page at this URL", offers=(sections[title] for title in near))


async def _unknown(datasette: Any, request: Any) -> Any:
    return refusal(datasette, request.path, "there is no page at this URL", 404)


_BASE: Final = r"^/-/cursus/(?P<database>[^/]+)"
_TOPIC: Final = r"topic/(?P<topic>[^/.]+)"
_PARTITION: Final = rf"{_TOPIC}/(?P<partition>[0-9]+)"


def _page(path: str, view: View, **needs: Any) -> tuple[str, Callable[..., Any]]:
    """The route of a page, and of its JSON document."""
    return rf"{_BASE}/{path}(?P<json>\.json)?$", on_database(view, **needs)


ROUTES: Final[list[tuple[str, Callable[..., Any]]]] = [
    (r"^/-/cursus/?$", _list),
    (rf"{_BASE}/?$", on_database(_overview)),
    (rf"{_BASE}/verdict\.json$", on_database(_verdict)),
    (rf"{_BASE}/overview(?P<json>\.json)$", on_database(_overview)),
    (rf"{_BASE}/inventory\.json$", on_database(_inventory_report)),
    (rf"{_BASE}/consumer-records\.json$", on_database(_consumer_report)),
    (rf"{_BASE}/orphans\.json$", on_database(_orphan_report)),
    (rf"{_BASE}/inventory$", on_database(_inventory, optional=["files"])),
    (rf"{_BASE}/inventory/page(?P<json>\.json)$", on_database(_inventory, optional=["files"])),
    _page(r"directory/(?P<topic>[^/.]+)", _directory),
    _page("findings", _findings, optional=_WAY_OUT),
    _page(r"findings/(?P<code>[^/.]+)", _code, optional=_WAY_OUT),
    _page(r"finding/(?P<finding>[0-9]+)", _finding, optional=_WAY_OUT),
    _page("groups", _groups, optional=["topics"]),
    _page(
        r"group/(?P<group>[^/.]+)", _group, optional=(*missed_records.TABLES, *topic_history.TABLES)
    ),
    _page("transactions", _transactions),
    _page(
        r"transaction/(?P<transaction>[^/.]+)",
        _transaction,
        evidence=True,
        optional=["staged_records"],
    ),
    _page("topics", _topics),
    _page(_TOPIC, _topic, optional=(*topic_history.TABLES, "orphan_contents")),
    _page(f"{_TOPIC}/aggregates", _aggregates),
    _page(_PARTITION, _partition),
    _page(f"{_PARTITION}/records", _records, evidence=True, optional=["damage"]),
    _page(rf"{_PARTITION}/aggregate/(?P<key>[^/.]+)", _aggregate, evidence=True),
    (rf"{_BASE}/{_PARTITION}/offset/(?P<offset>[0-9]+)$", on_database(_offset)),
    _page(r"record/(?P<file>[0-9]+)/(?P<position>[0-9]+)", _record, evidence=True),
    (rf"{_BASE}/at/(?P<path>[^/.]+)$", on_database(_place)),
    (rf"{_BASE}/at/(?P<path>[^/.]+)/(?P<position>[0-9]+)$", on_database(_place)),
    _page("search", _search, evidence=True, optional=["damage"]),
    _page("timeline", _timeline, optional=["damage"]),
    _page("queries", _queries),
    (rf"{_BASE}/(?P<rest>.+)$", on_database(_misspelt)),
    (r"^/-/cursus/", _unknown),
]
