"""The views of the overview, the findings and the comparison with a backup."""

from typing import Any, Final

from datasette.utils import tilde_decode

from inspect_db.check.judgement import read_judgement
from inspect_db.datasette import databases
from inspect_db.datasette.responses import (
    Page,
    PageNotFound,
    create_handler,
    error_response,
    json_response,
)
from inspect_db.datasette.urls import page_urls
from inspect_db.datasette.views.groups import list_viewable_stalls, survey_viewable_groups
from inspect_db.incident import verdict
from inspect_db.pages import operations
from inspect_db.pages.consumers import backups
from inspect_db.pages.consumers.missed_marks import mark_groups
from inspect_db.pages.diagnosis import findings, overview
from inspect_db.pages.storage import topics
from inspect_db.sql import restores
from inspect_db.sql.result_cache import run_cached
from inspect_db.values import SIGNED_MAX
lazy from inspect_db.datasette.comparison import StillRunning, get_comparison
lazy from inspect_db.pages.diagnosis.comparison import describe_comparison

#: ``way_out``, as a table and as a template variable, means the recovery steps.
RECOVERY_TABLES: Final = ("build", "incidents", "impact", "way_out")


def show_overview(page: Page) -> Any:
    survey = survey_viewable_groups(page)
    document = overview.build_overview(page.connection, survey.missed) | list_viewable_stalls(page)
    lists = filter(None, (document["most_lag"], document["troubled_groups"]))
    document |= mark_groups(page.connection, survey, [it for one in lists for it in one["items"]])
    if set(backups.TABLES).issubset(page.viewable_tables):
        document["backup_history"] = backups.describe_history(page.connection)
    if set(restores.TABLES).issubset(page.viewable_tables):
        document["restores"] = [it._asdict() for it in restores.list_restores(page.connection)]
    if "operations" in page.viewable_tables:
        document |= run_cached(operations.list_latest_operations, page.connection)
    evidence = databases.evidence_of(page.datasette, page.database.name)
    return page.respond(
        "overview.html",
        document,
        evidence=evidence,
        partial=overview.describe_partial_input(page.connection, document),
        has_backup=databases.backup_of(page.datasette, page.database.name) is not None,
        log_bytes=overview.log_bytes(page.connection),
        unreachable=topics.count_unreachable(page.connection),
    )


def show_verdict(page: Page) -> Any:
    judgement = read_judgement(page.connection, transactions=page.may_view_optional_tables)
    return json_response(verdict.verdict_json(judgement))


async def handle_comparison(datasette: Any, request: Any) -> Any:
    """Wait for the comparison without occupying a connection, and then show it."""
    route = tilde_decode(request.url_vars["database"])
    database = {item.route: item for _, item in databases.list_ours(datasette)}.get(route)
    try:
        result = await get_comparison(datasette, database.name) if database else None
    except PageNotFound as error:
        urls = page_urls(datasette, database)
        response = error_response(datasette, request.path, str(error), error.status, urls)
        if isinstance(error, StillRunning):
            response.headers |= {"Refresh": "1", "Retry-After": "1"}
        return response

    def show(page: Page) -> Any:
        if result is None:
            message = "This server has no backup to compare this database with."
            return page.respond("compare.html", {"ok": False, "error": message})
        document = describe_comparison(result, page.list_options)
        backup = page_urls(datasette, datasette.databases[result.b])
        return page.respond("compare.html", document, backup=backup)

    return await create_handler(show)(datasette, request)


def _recovery_steps_url(page: Page) -> str | None:
    """The URL of the page with the recovery steps, if the database has any."""
    shown = (
        page.may_view_optional_tables
        and not page.json
        and overview.has_recovery_steps(page.connection)
    )
    return page.urls.home if shown else None


def show_findings(page: Page) -> Any:
    return page.respond(
        "findings.html",
        findings.summarize_findings(page.connection),
        way_out=_recovery_steps_url(page),
    )


def show_code(page: Page) -> Any:
    code = page.decode_path_name("code", "code")
    document = findings.describe_code(page.connection, code, page.list_options)
    if document is None:
        raise page.unknown_name_error("code", code, page.urls.code)
    return page.respond("code.html", document, way_out=_recovery_steps_url(page))


def show_finding(page: Page) -> Any:
    document = findings.describe_finding(
        page.connection, min(page.parse_path_number("finding"), SIGNED_MAX)
    )
    return page.respond("finding.html", document, way_out=_recovery_steps_url(page))
