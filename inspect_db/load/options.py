"""The options and the result of a build."""

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from typing import Literal

from cursus.replay.startup_config import StartupConfig
from inspect_db.failure import Failure

RecordsMode = Literal["all", "internal", "none"]
#: A function that is called with two numbers: the number of bytes already scanned, and the total
#: number of bytes to scan.
Progress = Callable[[int, int], None]


class BuildError(Failure):
    """The build failed, and an older database is unchanged. The message says why."""


@dataclass(frozen=True, slots=True)
class BuildOptions:
    """The options of a build.

    ``as_of`` is the assumed startup time, in nanoseconds since 0001-01-01. ``jobs`` is the number
    of processes that scan segments. By default (``None``), the build uses two processes if the
    machine has at least two cores and there is enough data. Otherwise, it uses one. ``update``
    reuses the existing database. ``jobs`` and ``update`` do not change the content of the new
    database. ``force`` allows the build to replace a database that was built from another
    directory, and to discard one that it would otherwise keep under another name.

    ``records`` says which records get rows: all, only those of ``__consumer_offsets``
    (``internal``), or none. ``payload_bytes`` is how much of each payload is stored. ``hashes``
    adds the SHA-256 of every file. ``history`` names series of backups, backups or archives, whose
    records of ``__consumer_offsets`` are added where compaction has removed them.

    With ``for_writer``, the database of a directory that a later upstream release wrote says what
    that broker does with it. Otherwise it says what this project's broker does.
    """

    as_of: int
    records: RecordsMode = "all"
    payload_bytes: int = 0
    hashes: bool = False
    config: StartupConfig = field(default_factory=StartupConfig)
    jobs: int | None = None
    update: bool = False
    force: bool = False
    history: tuple[str, ...] = ()
    for_writer: bool = True


@dataclass(frozen=True, slots=True)
class BuildResult:
    """The result of a build.

    ``changed`` lists files that changed while they were read. ``scanned`` is the number of bytes of
    logs that were scanned. ``full`` is the reason why an update became a full build, or empty.
    ``kept`` is the new path of the old database, if that had a user's rows, the only copy of a view
    or trigger, or commits that the log directory has lost. ``notes`` tells a user what became of
    the old database, and which backups of ``history`` were left out.
    """

    path: str
    verdict: str
    records: int
    bytes: int
    changed: tuple[str, ...]
    scanned: int = 0
    full: str = ""
    kept: str = ""
    notes: tuple[str, ...] = ()


def config_text(options: BuildOptions) -> str:
    """The broker settings used for the startup check, in their stored form."""
    return json.dumps(asdict(options.config), sort_keys=True)
