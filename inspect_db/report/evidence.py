"""Hash the input of a report, and build a database that is the same in every place."""

import hashlib
import os
import stat
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from typing import Final

import apsw

from cursus.console.progress import stage
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.files import names_in, open_preserving_atime
from cursus.evidence.fs.hashing import hash_files
from cursus.evidence.fs.lock_probe import is_path_in_use
from inspect_db import sources
from inspect_db.check.judgement import judge
from inspect_db.failure import Failure
from inspect_db.load import BuildOptions, build
from inspect_db.load.backup_history.backups import list_backups
from inspect_db.opened import Database
from inspect_db.report.database import ReportDatabase
from inspect_db.sources.extract import private_folder
from inspect_db.values import to_sql_name

#: The database has this path in place of the real one.
_LOG_DIR: Final = "/LOG_DIR"
_USE_A_BACKUP: Final = "Stop the broker, or make a copy with `cursus backup`, and name that copy"


@dataclass(frozen=True, slots=True)
class Input:
    """An archive or directory at ``path``. ``name`` can lead into the archive."""

    name: str
    path: str
    statuses: dict[str, os.stat_result]
    sha256: str

    @classmethod
    def read(cls, name: str, path: str) -> Input:
        """Hash every regular file, also those that the inspector ignores."""
        if os.path.isdir(path) and is_path_in_use(path):
            raise Failure(f"a broker is using {name}, so its files will change. {_USE_A_BACKUP}")
        path = os.path.realpath(path)
        statuses = dict(_walk(path))
        with stage("hashing"):
            return cls(name, path, statuses, _hash(path, statuses))

    @property
    def inner_path(self) -> str:
        """The path inside the archive, if there is one."""
        archive = sources.find_enclosing_archive(self.name)
        return self.name.removeprefix(archive).strip("/") if archive else ""

    def require_unchanged(self) -> None:
        """Raise :class:`Failure` if a file has changed since it was hashed."""
        before, after = (
            {path: (it.st_ino, it.st_size, it.st_mtime_ns, it.st_ctime_ns) for path, it in pairs}
            for pairs in (self.statuses.items(), _walk(self.path))
        )
        if before != after:
            raise Failure(f"{self.name} has changed while it was read. {_USE_A_BACKUP}")


@dataclass(frozen=True, slots=True)
class Evidence:
    """The opened ``source``, what it was read from, and the backups of ``--history``."""

    source: sources.Source
    main: Input
    backups: dict[str, Input]

    def list_facts(self) -> dict[str, str]:
        """Return the lines of a report that are equal for equal evidence."""
        what = "archive" if self.source.archive else "files"
        facts = {f"SHA-256 of the {what}": self.main.sha256}
        if self.main.inner_path:
            facts["Path in the archive"] = self.main.inner_path
        for label, it in self.backups.items():
            facts[f"SHA-256 of {label}, from --history"] = f"{it.sha256} {it.inner_path}".strip()
        return facts

    def explain(self) -> Iterator[str]:
        """Yield the text that helps a reader to find and hash the same evidence."""
        if not self.source.archive:  # without -z, sha256sum would escape some names
            yield "In the directory, this prints the SHA-256 of the files:"
            yield "`find . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum -z | sha256sum`"
        for label, it in self.backups.items():
            yield f"- {label}, to pass with `--history`, was named {os.path.basename(it.name)}"

    @contextmanager
    def open_database(self, options: BuildOptions, built_at: str) -> Iterator[Database]:
        """Build a temporary database. When the block ends, the evidence must be unchanged."""
        # Under another name, a directory is read like an archive: without its inodes and its host.
        source = replace(self.source, location=replace(self.source.location, name=_LOG_DIR))
        with private_folder() as folder:
            path = os.path.join(folder, "report.db")
            try:
                build(source, path, options)
            except Failure as error:
                raise Failure(str(error).replace(_LOG_DIR, self.source.name)) from None
            judgement = judge(path)
            if judgement.verdict == "starts_clean" and judgement.holds_nothing:
                raise Failure(
                    f"{self.source.name} is empty: it has no manifest and no topics, so a report "
                    "would show no loss. Check the path, and that its volume is mounted"
                )
            self._remove_place_and_time(path, built_at)
            with ReportDatabase(path, source) as database:
                yield database
        for item in (self.main, *self.backups.values()):
            item.require_unchanged()

    def _remove_place_and_time(self, path: str, built_at: str) -> None:
        with closing(apsw.Connection(path)) as connection, connection:
            connection.execute("update build set built_at = ?, in_use = null", (built_at,))
            blank = "size = 0, mtime_ns = 0, modified_at = null"
            connection.execute(f"update files set {blank} where type = 'directory'")
            names = [(label, to_sql_name(it.name)) for label, it in self.backups.items()]
            for table in ("history_backups", "_backup_files"):
                connection.executemany(f"update {table} set backup = ? where backup = ?", names)


@contextmanager
def open_evidence(path: str, history: Sequence[str]) -> Iterator[Evidence]:
    """Open and hash the input and the backups. Raises :class:`Failure` and ``OSError``."""
    with ExitStack() as stack:
        stack.enter_context(_assume_utc())
        # An archive is hashed first, so that a change during its unpacking is noticed.
        archive = sources.find_enclosing_archive(path)
        main = Input.read(path, archive) if archive else None
        source = stack.enter_context(sources.open_source(path))
        if source.kind == "database" or source.is_case:
            what = "a regression case" if source.is_case else "a database"
            raise Failure(
                f"{path} is {what}, which was derived from the evidence and may have been edited. "
                "Name the log directory, or an archive of it"
            )
        location = source.require_whole_directory()
        main = main or Input.read(source.name, source.archive or location.path)
        backups = [
            Input.read(it.path, sources.find_enclosing_archive(it.path) or it.path)
            for it in list_backups(history)
        ]
        backups.sort(key=lambda it: (it.sha256, it.inner_path))
        labelled = {f"BACKUP_{number}": it for number, it in enumerate(backups, 1)}
        yield Evidence(source, replace(main, name=source.name), labelled)


@contextmanager
def _assume_utc() -> Iterator[None]:
    """A zip archive can have times without a zone, which are otherwise read as local times."""
    zone = os.environ.get("TZ")
    os.environ["TZ"] = "UTC0"
    time.tzset()
    try:
        yield
    finally:
        del os.environ["TZ"]
        os.environ.update({} if zone is None else {"TZ": zone})
        time.tzset()


def _walk(root: str, path: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yield ``root`` as "", and every path below it. Links are not followed."""
    full_path = os.path.join(root, path) if path else root
    yield path, (status := os.lstat(full_path))
    if stat.S_ISDIR(status.st_mode):
        for name in names_in(full_path):
            yield from _walk(root, os.path.join(path, name))


def _hash(root: str, statuses: dict[str, os.stat_result]) -> str:
    paths = sorted((p for p, it in statuses.items() if stat.S_ISREG(it.st_mode)), key=os.fsencode)
    if paths == [""]:
        with open(root, "rb", opener=open_preserving_atime) as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    total = hashlib.sha256()
    try:
        directory = LogDirectory.at(root, walk=False)
    except LogDirectoryError as error:
        raise Failure.of(error) from None
    with directory, closing(hash_files(directory, paths)) as digests:
        for path, digest in digests:
            if isinstance(digest, OSError):
                raise Failure(f"{os.path.join(root, path)} cannot be hashed: {digest}")
            total.update(os.fsencode(f"{digest.hex()}  ./{path}\0"))
    return total.hexdigest()
