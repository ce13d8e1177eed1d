"""Keep what is known about the current HTTP request, and limit the memory of responses.

Datasette passes only SQL to a database, so our middleware puts a :class:`RequestState` into a
context variable.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from inspect_db.datasette import queries
from inspect_db.datasette.urls import QUERY_PREFIX, PageUrls

#: Maximum size in bytes of the values in one response. This is enough for 100 payloads of 64 KiB.
MAX_RESPONSE_BYTES: Final = 8 << 20
#: Maximum size in bytes of the values in all unsent responses. The same values need more memory as
#: JSON.
MAX_UNSENT_BYTES: Final = 24 << 20

#: The thread pool of a request: our pages, Datasette's tables, or SQL from a client.
PoolName = Literal["page", "table", "sql"]


@dataclass
class RequestState:
    """What the middleware knows about a request, and the memory that its response uses."""

    pool: PoolName
    #: Is it a named query, or has it SQL from the client? Such a page can say that rows were
    #: omitted. On other pages, a response that is too large is an error.
    query: bool = False
    csv: bool = False
    #: The requested table or named query.
    table: str = ""
    #: Does the client ask for data, such as JSON or CSV, instead of HTML?
    export: bool = False
    database: str | None = None
    urls: PageUrls | None = None
    parameters: tuple[tuple[str, str], ...] = ()
    is_single_row: bool = False
    has_facets: bool = False
    #: Datasette's ``_shape`` of JSON. It is empty for the default.
    shape: str | None = None
    #: Counts towards :data:`MAX_UNSENT_BYTES` until the request has ``ended``.
    reserved_bytes: int = 0
    ended: bool = False
    #: Has the statement failed whose rows the page would show?
    has_failed: bool = False
    #: These replace variables that Datasette passes to its template.
    template_values: dict[str, Any] = field(default_factory=dict)
    response: queries.ResponseNotes = field(default_factory=queries.ResponseNotes)

    @property
    def is_unpaginated(self) -> bool:
        """Is the request for SQL or a named query? These have no next page, unlike a table."""
        # In the URL of SQL from a client, the table is empty (Datasette 0.65) or "-" (1.0).
        return self.query and (self.table in {"", "-"} or self.table.startswith(QUERY_PREFIX))


class _MemoryBudget:
    """Counts the bytes of the values in all unsent responses."""

    def __init__(self) -> None:
        self._held = 0
        self._lock = threading.Lock()

    def reserve(self, request: RequestState, size: int) -> bool:
        """Count more bytes for a response. Return False if this would exceed the limit."""
        if request.csv:  # CSV is sent in parts, so count only the largest part
            size = max(size - request.reserved_bytes, 0)
        with self._lock:
            if request.ended:
                return True  # the client has disconnected, so the response is discarded
            if self._held + size > MAX_UNSENT_BYTES:
                return False
            self._held += size
            request.reserved_bytes += size
            return True

    def release(self, request: RequestState) -> None:
        """Subtract the bytes of a response that was sent or cancelled."""
        with self._lock:
            self._held -= request.reserved_bytes
            request.reserved_bytes, request.ended = 0, True


memory_budget: Final = _MemoryBudget()
_current: Final[ContextVar[RequestState | None]] = ContextVar("cursus_request", default=None)


def current_request() -> RequestState | None:
    """Return the current request, or ``None`` if it is not for one of our databases."""
    return _current.get()


@contextmanager
def track_request(request: RequestState) -> Iterator[None]:
    """Make ``request`` the current request, and release its memory when the response is sent."""
    token = _current.set(request)
    try:
        yield
    finally:
        _current.reset(token)
        memory_budget.release(request)
