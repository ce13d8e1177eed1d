"""Find the idle files that another program has deleted or replaced, for the upkeep and the close.

A write notices that by itself (``cursus.storage.disk.file_guard``). This check has two stages,
because a broker can have very many partitions. A few jobs look at all files, beside the running
writes. Only a file that seems lost is then checked in the queue of its log, where no roll or
compaction can be half done.

Source: docs/spec/broker.md, section 9.4.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final

from cursus.broker.partition.partition import Key
from cursus.broker.topics import Topics
from cursus.storage.disk.executor import Job
from cursus.storage.disk.file_guard import FileGuard
from cursus.storage.errors import StoreError
from cursus.storage.log.start_file import StartFile
from cursus.storage.metadata.journal_log import Journal

_FILES_PER_JOB: Final = 500
#: A guard with its partition, which is ``None`` for the journal.
_Guarded = tuple[Key | None, FileGuard]


async def check_files(
    topics: Topics, journal: Journal, run_job: Callable[[Job], Awaitable[Any]]
) -> None:
    """Stop the writes to each log whose file is lost. The log reports that itself."""
    guards = _list_guards(topics, journal)
    while batch := list(islice(guards, _FILES_PER_JOB)):
        for key in await run_job(partial(_select_suspects, batch)):
            # This is also the error of a topic that has been deleted in the meantime.
            with suppress(StoreError, OSError):
                await (journal if key is None else topics.partition(*key).log).check_files()


async def check_start_records(topics: Topics, run_job: Callable[[Job], Awaitable[Any]]) -> None:
    """Write the start records again that are missing or wrong. The broker knows their content."""
    keys = list(topics.declared_keys())
    files = ((key, file) for key in keys if (file := topics.find_start_file(key)))
    while batch := list(islice(files, _FILES_PER_JOB)):
        for key in await run_job(partial(_select_wrong_records, batch)):
            with suppress(StoreError, OSError):
                await topics.partition(*key).log.check_files()


def may_have_lost_files(topics: Topics, journal: Journal) -> bool:
    """Is a file known to be lost, or does an open one seem so?"""
    guards = (journal.guard, *(guard for it in topics.used for guard in it.log.guards))
    return any(guard.is_lost or (guard.is_open and guard.is_suspect()) for guard in guards)


def _list_guards(topics: Topics, journal: Journal) -> Iterator[_Guarded]:
    yield None, journal.guard
    for key in list(topics.declared_keys()):
        for guard in topics.list_guards(key):
            yield key, guard


def _select_suspects(batch: Sequence[_Guarded]) -> list[Key | None]:
    return [key for key, guard in batch if not guard.is_lost and guard.is_suspect()]


def _select_wrong_records(batch: Sequence[tuple[Key, StartFile]]) -> list[Key]:
    return [key for key, file in batch if file.is_suspect()]
