"""The views of the timeline, and of a restore."""

from typing import Any

from inspect_db.datasette.responses import (
    Page,
    PageNotFound,
)
from inspect_db.pages import operations
from inspect_db.pages.pagination import ParameterError, require_choice
from inspect_db.pages.timeline import events
from inspect_db.sql import checks
from inspect_db.sql.catalogue import QueryError, named_queries
from inspect_db.values import SIGNED_MAX


def show_timeline(page: Page) -> Any:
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
    except QueryError as error:
        raise ParameterError(str(error)) from None
    return page.respond("timeline.html", document, knows_losses=options.lost)


def show_restore(page: Page) -> Any:
    time = page.decode_path_name("restore", "time")
    return page.respond("restore.html", operations.describe_restore(page.connection, time))
