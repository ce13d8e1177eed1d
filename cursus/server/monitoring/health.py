"""``/live`` and ``/ready``: is the process alive, and would a request succeed?

``/live`` always answers 200. ``/ready`` runs every check for each request::

    {"status":"not_ready","checks":{"storage":"ok","topic_metadata":"…"}}

Source: docs/spec/broker.md, sections 2.4 and 4.
"""

from collections.abc import Callable, Mapping
from typing import Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from cursus.formats.json import canonical as canonical_json

#: Returns the result of each check by name: "ok", or the problem.
Checks = Callable[[], Mapping[str, str]]

OK: Final = "ok"
_ALLOWED_METHODS: Final = ("GET", "HEAD")


def live_body() -> bytes:
    """The body of ``/live``."""
    return canonical_json.encode_compact({"status": "live"}) + b"\n"


def ready_body(checks: Mapping[str, str]) -> tuple[bool, bytes]:
    """Return whether the broker is ready, and the body of ``/ready``."""
    ready = all(result == OK for result in checks.values())
    document: dict[str, canonical_json.Writable] = {"status": "ready" if ready else "not_ready"}
    if checks:
        document["checks"] = {name: checks[name] for name in sorted(checks)}
    return ready, canonical_json.encode_compact(document) + b"\n"


class _ReadOnlyEndpoint:
    """An endpoint that answers GET and HEAD, and refuses every other method with status 405."""

    def __init__(self, respond: Callable[[], Response]) -> None:
        self._respond = respond

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response: Response
        if Request(scope).method in _ALLOWED_METHODS:
            response = self._respond()
        else:
            allow = {"Allow": ", ".join(_ALLOWED_METHODS)}
            response = PlainTextResponse("method not allowed\n", 405, allow)
        await response(scope, receive, send)


def create_app(run_checks: Checks) -> Starlette:
    """Create the application with these two pages. Every other path returns 404."""

    def live() -> Response:
        return Response(live_body(), media_type="application/json")

    def ready() -> Response:
        is_ready, body = ready_body(run_checks())
        return Response(body, 200 if is_ready else 503, media_type="application/json")

    app = Starlette(
        routes=[Route("/live", _ReadOnlyEndpoint(live)), Route("/ready", _ReadOnlyEndpoint(ready))]
    )
    app.router.redirect_slashes = False
    return app
