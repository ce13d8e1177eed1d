"""Keep a failed statement in Datasette's editor, with the cause and the status 400.

Datasette shows an error of SQLite next to the editor. But it first checks the statement itself, and
if that fails, as for a mistyped first word, an error page replaces the editor. So Datasette gets a
stand-in that SQLite rejects, and its template gets the real statement and the real cause.
"""

import re
from typing import Any
from urllib.parse import parse_qsl, urlencode

from datasette.utils import InvalidSql, validate_sql_select

from inspect_db.datasette.request_state import RequestState


def keep_refused_sql(scope: Any, request: RequestState) -> Any:
    """Return the ASGI scope for Datasette, with a stand-in if it would refuse the statement."""
    parameters = dict(parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True))
    sql = parameters.pop("sql", "")
    try:
        if sql:
            validate_sql_select(sql)
    except InvalidSql as error:
        request.template_values |= {"query": {"sql": sql}, "error": str(error)}
        # These links would lead to the stand-in.
        request.template_values |= {"query_error": True, "save_query_url": None}
        # The page has a field for each parameter that the stand-in names.
        names = " ".join(f":{name}" for name in parameters if re.fullmatch(r"\w+", name))
        stand_in = urlencode(parameters | {"sql": f"select {names} from"})
        return {**scope, "query_string": stand_in.encode()}
    return scope


def report_failure(send: Any, request: RequestState) -> Any:
    """Wrap ``send``, so that the page of a failed statement has status 400 in Datasette 1.0 too."""

    async def send_with_status(message: Any) -> None:
        is_wrong = request.has_failed and message.get("status") == 200
        await send(message | {"status": 400} if is_wrong else message)

    return send_with_status
