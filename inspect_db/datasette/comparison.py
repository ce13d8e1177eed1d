"""Compare two served databases in the background, and cache the result until a file changes.

The plugin's setting ``compare_with`` names another database of the same Datasette, so no request
names a path, and both databases have permissions. :func:`inspect_db.diff.compare` opens its own
connections. It can read every record, which may take longer than a request should wait.
"""

import asyncio
import os
import time
from dataclasses import dataclass, replace
from typing import Any, Final
from weakref import WeakKeyDictionary

import apsw

from cursus.formats import timestamps
from cursus.host.threads import call_in_background
from inspect_db import diff
from inspect_db.datasette import databases, permissions
from inspect_db.datasette.jobs import Signature, signature
from inspect_db.datasette.responses import PageNotFound
from inspect_db.failure import Failure


class StillRunning(PageNotFound):
    """The comparison goes on in the background. A later request gets its result."""

    def __init__(self) -> None:
        super().__init__("The comparison is still running. This page reloads until it ends.", 503)


@dataclass(frozen=True, slots=True)
class _Job:
    signatures: tuple[Signature | None, Signature | None]
    task: asyncio.Future[diff.Comparison]


#: The latest comparison of each database.
_jobs: Final[WeakKeyDictionary[Any, _Job]] = WeakKeyDictionary()


async def get_comparison(datasette: Any, name: str) -> diff.Comparison | None:
    """Compare a database with its ``compare_with``. Return ``None`` if it has no such setting.

    Raises ``Forbidden`` unless the user may view all tables of both, :class:`StillRunning` if
    there is no result within the time limit, and :class:`PageNotFound` if the comparison fails.
    """
    other = databases.backup_of(datasette, name)
    if other is None:
        return None
    await permissions.require_whole_database(datasette, name)
    if not databases.is_ours(datasette, other):
        raise PageNotFound("the database to compare with is missing, or cannot be read", 503)
    await permissions.require_whole_database(datasette, other)
    a, b = datasette.databases[name], datasette.databases[other]
    signatures = signature(a.path), signature(b.path)
    job = _jobs.get(a)
    # An outdated job must end first, so that frequent builds cannot pile up threads.
    if job is None or (job.task.done() and job.signatures != signatures):
        # With ``asyncio.to_thread``, Ctrl-C would wait for the end of the comparison.
        work = call_in_background(lambda: _compare(datasette, a, b))
        job = _jobs[a] = _Job(signatures, asyncio.wrap_future(work))
    await asyncio.wait([job.task], timeout=datasette.setting("sql_time_limit_ms") / 1000)
    if not job.task.done() or job.signatures != signatures:
        raise StillRunning
    # A failure waits for one request to show it. Only then is the comparison tried again.
    if _has_failed(job) and _jobs.get(a) is job:
        del _jobs[a]
    return job.task.result()


def _has_failed(job: _Job) -> bool:
    return job.task.cancelled() or job.task.exception() is not None


def _compare(datasette: Any, a: Any, b: Any) -> diff.Comparison:
    """Compare two databases. The result and any error have their names instead of their paths."""
    first, second = os.path.abspath(a.path), os.path.abspath(b.path)
    server = diff.Server(databases.reader_of(datasette, a.name))
    try:
        result = diff.compare(first, second, timestamps.from_unix_ns(time.time_ns()), server)
    except (Failure, apsw.Error) as error:
        reason = str(error).replace(first, a.name).replace(second, b.name)
        raise PageNotFound(f"the databases cannot be compared: {reason}", 503) from None
    return replace(result, a=a.name, b=b.name)
