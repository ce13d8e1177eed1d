"""Check the *source* of ``cursus replace``, and list the files that it installs."""

import os
from dataclasses import dataclass, field

from cursus import layout
from cursus.backup import trees
from cursus.backup.trees import Listing, ReplaceError
from cursus.console.shell import quote
from cursus.evidence import ownership, parallel_scan
from cursus.evidence.checksums import find_backup_change, find_first_mismatch
from cursus.evidence.detect import advise_on_file, recognise
from cursus.evidence.directory import LogDirectory
from cursus.evidence.last_write import find_last_write
from cursus.replay.losses import locate_marked_tails
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey import guard
from cursus.replay.verdict_text import format_location
from cursus.settings.table import Config


@dataclass(frozen=True, slots=True)
class Source:
    """A backup or a recovered directory. The default stands for a run that copies nothing."""

    path: str | None = None
    #: The result of the broker's startup check.
    plan: Plan | None = None
    #: The entries that are copied.
    entries: Listing = field(default_factory=dict)
    #: Files that no broker reads, and that are not copied.
    left_out: list[str] = field(default_factory=list)
    #: The sizes of the copies that leave out a marked tail, because they would lose its mark.
    marked_tails: dict[str, int] = field(default_factory=dict)
    #: The time of the last record or commit.
    last_write: int | None = None

    @property
    def times(self) -> dict[str, int]:
        """The modification times of the new files, in nanoseconds."""
        return {path: status.st_mtime_ns for path, status in self.entries.items()}

    def is_installed_in(self, log_dir: str, present: Listing) -> bool:
        """Do the entries ``present`` in the log directory equal these, as after a finished run?"""
        files = [path for path in trees.files_of(present) if _should_install(path)]
        return set(files) == set(trees.files_of(self.entries)) and all(
            trees.has_same_bytes(
                f"{self.path}/{it}", self.entries[it], f"{log_dir}/{it}", self.marked_tails.get(it)
            )
            for it in files
        )


def require_log_directory(path: str) -> None:
    """Raise :class:`ReplaceError` for a path that is obviously something else."""
    if os.path.isfile(path):
        raise ReplaceError(advise_on_file(path))
    if not_a_log_dir := recognise(path).wrong_path_message:
        raise ReplaceError(not_a_log_dir)


def read_source(path: str, config: Config | None, known: Plan | None, *, is_repair: bool) -> Source:
    """Check that a broker would start on the locked source, unless that result is ``known``."""
    with LogDirectory.at(path, holds_lock=True) as directory:
        _require_intact_source(path, directory)
        startup_config = StartupConfig.from_config(config) if config else None
        plan = known or parallel_scan.plan(directory, startup_config)
        if plan.verdict in {"refuses", "undetermined"} and (cause := plan.first_cause):
            raise ReplaceError(
                f"a broker {'would' if plan.verdict == 'refuses' else 'may'} refuse {path}: "
                f"{format_location(cause, length=False)}: {cause.message}. "
                f"See `inspect-db verdict {quote(path)}`"
            )
        if not plan.manifest.present:
            raise ReplaceError(f"{path} has no {layout.MANIFEST}, so it holds no topics")
        entries, left_out = _list_files(directory, plan)
        # A repair undoes no write.
        last_write = None if is_repair else find_last_write(directory, plan).time
    return Source(path, plan, entries, left_out, locate_marked_tails(plan.findings), last_write)


def _list_files(directory: LogDirectory, plan: Plan) -> tuple[Listing, list[str]]:
    """List the files to copy and to leave out. Refuse a source that cannot be copied."""
    source = directory.log_dir
    entries: Listing = {}
    left_out = []
    classified = ownership.classify_ownership(directory, plan)
    for path, problem in ownership.find_unreadable(directory, classified):
        if path != layout.RESTORE_HISTORY:
            raise ReplaceError(f"{source}/{path} {problem}")
    for entry in (it for it in directory.entries if it.path != layout.RESTORE_HISTORY):
        path = entry.path
        if path in classified.foreign:
            # A broker might follow a link, so the copy would be incomplete.
            if entry.type == "symlink" or path in plan.manifest.by_name:
                raise ReplaceError(f"{source}/{path} {classified.foreign[path]}")
            left_out.append(path)
        elif path in classified.broker_paths and _should_install(path):
            entries[path] = status = os.lstat(os.path.join(source, path))
            if entry.type == "file" and status.st_mtime_ns != entry.mtime_ns:
                raise ReplaceError(f"{source}/{path} has changed meanwhile")
    if layout.GUARD in entries:
        raise ReplaceError(f"{source} has a topic {layout.GUARD}; the command needs this name")
    return entries, left_out


def _require_intact_source(source: str, directory: LogDirectory) -> None:
    """Refuse a source that is half replaced itself, or differs from the checksums of its backup."""
    if unfinished := guard.find_interrupted_replace(directory):
        raise ReplaceError(f"{source}: {guard.format_refusal(unfinished)}")
    if mismatch := find_first_mismatch(directory):
        advice = f"If a broker has run on it, delete {layout.CHECKSUM_LIST} there"
        if find_backup_change([mismatch]):
            advice = "No broker has run on it, so its data may be wrong. Use another backup"
        raise ReplaceError(
            f"{source} differs from its checksum list: "
            f"{mismatch.path}: {mismatch.message}. "
            f"{advice}"
        )


def _should_install(path: str) -> bool:
    """Check whether a file of the source is installed.

    Lock files are not, because a broker creates its own. The checksum list would become outdated,
    and the history of operations is written anew.
    """
    kind = layout.classify(tuple(path.split("/")), directory=False).kind
    is_list = path in {layout.CHECKSUM_LIST, layout.RESTORE_HISTORY}
    return not is_list and layout.file_class(kind) is not layout.FileClass.LOCK
