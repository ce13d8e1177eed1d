"""Archive a log directory, and put the files of another one in its place.

The directory and its lock file stay, and the lock is held throughout. Each step is durable before
the next begins::

    by copy                             by rename                     a broker
    1  create the archive, guarded      the same                      serves the old directory
    2  copy, compare, seal the archive  arm the guard
    3  arm the guard                    rename, seal the archive      refuses, once it is armed
    4  delete the originals             delete what had to be copied  refuses
    5  copy the source into the guard, as ``copying``                 refuses
    6  rename ``copying`` to ``new``                                  refuses
    7  move the files of ``new`` up into the directory                refuses
    8  remove the guard                                               serves the new directory

A later run continues at 5 if it finds ``copying``, and at 7 if it finds ``new``. Outside the guard,
only step 4 deletes anything.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from threading import Event
from typing import Literal

from cursus import layout
from cursus.backup import trees
from cursus.backup.archive import Archive, ArchiveTakenError
from cursus.backup.guard import Guard
from cursus.backup.trees import Listing, ReplaceError
from cursus.console import progress
from cursus.console.shell import quote
from cursus.evidence import ownership, parallel_scan, recovery_report
from cursus.evidence.checksums import changed_backup, first_mismatch
from cursus.evidence.detect import recognise
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.identity import is_inside
from cursus.formats.recovery.replace_record import ReplaceRecord
from cursus.host import access, room
from cursus.host.attributes import Attributes
from cursus.host.threads import for_each_file
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey import guard
from cursus.replay.verdict_text import place
from cursus.settings.table import Config
from cursus.storage.disk.durable import Durable
from cursus.storage.disk.locks import StorageLockedError, lock_log_directory
from cursus.storage.errors import reason
from cursus.storage.metadata.orphan_archive import ArchiveError, broker_lock

#: The first thing that is left to do. Only ``beginning`` and ``done`` have no armed guard.
Stage = Literal["beginning", "archiving", "copying", "placing", "done"]


@contextmanager
def replacement(
    log_dir: str,
    source: str | None,
    archive: str,
    *,
    archive_only: bool = False,
    delete_later_release: bool = False,
    config: Config | None = None,
    config_file: str | None = None,
    disk: Durable | None = None,
) -> Iterator[Replacement]:
    """Check everything, and change nothing. No broker can start until the block ends.

    Raises :class:`ReplaceError`, also for errors inside the block.
    """
    disk = disk or Durable()
    try:
        with ExitStack() as locks:
            paths = _resolved(log_dir, source, archive)
            with progress.stage("checking"):
                found = Replacement(
                    disk, locks, paths, archive_only, delete_later_release, config, config_file
                )
            yield found
    except OSError as error:
        advice = "Make room on that disk" if error.errno in room.FULL else access.advice_for(error)
        text = f"{error.filename or log_dir}: {reason(error)}"
        raise ReplaceError(f"{text}. {advice}" if advice else text) from error
    except LogDirectoryError as error:
        raise ReplaceError(str(error)) from error


class Replacement:
    """A replacement that has passed its checks.

    ``old`` and ``new`` are the startup checks of the log directory and the source, as far as they
    are still needed. ``litter`` stays in the directory, and ``left_out`` stays in the source.
    ``owner`` has the broker's files so far, unless that is root. ``placed`` and ``archived`` set
    the attributes of the new and the old files, and know what the file systems have refused.
    ``config`` is the broker's configuration, if the user has named its ``config_file``.
    """

    def __init__(
        self,
        disk: Durable,
        locks: ExitStack,
        paths: ReplaceRecord,
        only: bool,
        later: bool,
        config: Config | None,
        config_file: str | None = None,
    ) -> None:
        self.paths, self.archive_only, self.config = paths, only, config
        self.config_file = config_file
        self._disk, self._locks, self._guard = disk, locks, Guard(disk, paths.log_dir)
        self.old: Plan | None = None
        self.new: Plan | None = None
        self.litter: list[str] = []
        self.left_out: list[str] = []
        self.incoming: Listing = {}
        self.archive: Archive | None = None
        self._had_lock = os.path.lexists(os.path.join(paths.log_dir, layout.LOG_DIR_LOCK))
        self._hold(paths.log_dir)
        self.stage = self._stage()
        if not only:
            self._check_access()
        if paths.source is not None and self.stage != "placing":
            self._read_source(paths.source)
        if self.stage == "beginning":
            self._read_old(later)
        elif self.stage != "placing":
            self._read_rest()
        self.owner = self._owner()
        self.placed, self.archived = Attributes(disk, self.owner), Attributes(disk, self.owner)
        above = paths.archive if os.path.isdir(paths.archive) else os.path.dirname(paths.archive)
        self.rename = bool(self.archive) and not only and trees.can_rename(paths.log_dir, above)
        if self.stage != "done":
            self._check_room(above)

    # -- checks ----------------------------------------------------------------------

    def _hold(self, directory: str, *, shared: bool = False) -> None:
        try:
            self._locks.enter_context(broker_lock(directory, shared=shared))
        except ArchiveError as error:
            if isinstance(error.__context__, BlockingIOError):
                raise _in_use(directory) from None
            raise ReplaceError(str(error)) from None

    def _stage(self) -> Stage:
        if not self._guard.armed:
            return "beginning"
        paths, stored = self.paths, self._guard.record()
        stage: Stage = "copying" if os.path.lexists(self._guard.copying) else "archiving"
        stage = "placing" if os.path.lexists(self._guard.new) else stage
        if stored is not None and stored.role != "log_dir":
            raise ReplaceError(f"{paths.log_dir} is an unfinished archive of {stored.log_dir}")
        # If the source is lost, another one can take its place until it has been copied.
        other = stored is not None and stored.source != paths.source
        other = other and (stage == "placing" or paths.source is None)
        # A volume can be mounted elsewhere by now. The content of the archive is checked later.
        moved = stored is not None and stored.archive != paths.archive
        moved = moved and not (os.path.isdir(paths.archive) and os.listdir(paths.archive))
        if self.archive_only or other or moved:
            finish = (
                stored.command(paths.log_dir, self.config_file) if stored else "the same command"
            )
            raise ReplaceError(
                f"an earlier replacement of {paths.log_dir} is unfinished. Finish it with: {finish}"
            )
        if stage == "archiving" and not os.path.lexists(paths.archive):
            raise ReplaceError(
                f"{paths.archive} is gone, but old files may have been moved there. Mount its disk "
                "again. If it is lost for good, create an empty directory of this name"
            )
        return stage

    def _read_source(self, source: str) -> None:
        if os.path.isfile(source):
            raise ReplaceError(f"{source} is a file. If it is an archive, unpack it first")
        if mistake := recognise(source).mistake:
            raise ReplaceError(mistake)
        self._hold(source, shared=True)
        with LogDirectory.at(source, held=True) as evidence:
            if unfinished := guard.interrupted_replace(evidence):
                raise ReplaceError(f"{source}: {guard.refusal(unfinished)}")
            if changed := first_mismatch(evidence):
                advice = f"If a broker has run on it, delete {layout.CHECKSUM_LIST} there"
                if changed_backup([changed]):
                    advice = "No broker has run on it, so its data may be wrong. Use another copy"
                raise ReplaceError(
                    f"{source} differs from its checksum list: {changed.path}: {changed.message}. "
                    f"{advice}"
                )
            limits = StartupConfig.from_config(self.config) if self.config else None
            self.new = plan = parallel_scan.plan(evidence, limits)
            if plan.verdict in {"refuses", "undetermined"} and (cause := plan.first_cause):
                raise ReplaceError(
                    f"a broker {'would' if plan.verdict == 'refuses' else 'may'} refuse {source}: "
                    f"{place(cause, length=False)}: {cause.message}. "
                    f"See `inspect-db verdict {quote(source)}`"
                )
            if not plan.manifest.present:
                raise ReplaceError(f"{source} has no {layout.MANIFEST}, so it holds no topics")
            self._list_source(evidence, plan)

    def _list_source(self, evidence: LogDirectory, plan: Plan) -> None:
        source, owners = evidence.log_dir, ownership.ownership(evidence, plan)
        for path, why in ownership.unreadable(evidence, owners):
            raise ReplaceError(f"{source}/{path} {why}")
        for entry in evidence.entries:
            path = entry.path
            if path in owners.foreign:
                # A broker might follow a link, so the copy would lack something.
                if entry.type == "symlink" or path in plan.manifest.by_name:
                    raise ReplaceError(f"{source}/{path} {owners.foreign[path]}")
                self.left_out.append(path)
            elif path in owners.ours and _is_copied(path):
                self.incoming[path] = found = os.lstat(os.path.join(source, path))
                if entry.type == "file" and found.st_mtime_ns != entry.mtime_ns:
                    raise ReplaceError(f"{source}/{path} has changed meanwhile")
        if layout.GUARD in self.incoming:
            raise ReplaceError(f"{source} has a topic {layout.GUARD}; the command needs this name")

    def _read_old(self, delete_later_release: bool) -> None:
        log_dir = self.paths.log_dir
        with LogDirectory.at(log_dir, held=True) as evidence:
            self.old = parallel_scan.plan(evidence)
            owners = ownership.ownership(evidence, self.old)
            dangers = [*ownership.dangers(evidence, owners)]
            source = self.paths.source
            has_data = not self.old.holds_nothing
            outdated = (
                source is not None and has_data and recovery_report.is_outdated(source, evidence)
            )
        if (later := ownership.later_formats(self.old, owners)) and not delete_later_release:
            dangers.append(ownership.later_danger(later))
        if dangers:
            raise ReplaceError(f"{log_dir} cannot be replaced safely: {'; '.join(dangers)}")
        self.litter = owners.litter
        try:
            self._examine_archive(owners.ours)
        except ArchiveTakenError as error:
            if self.archive_only or not self._holds_source(owners.ours):
                raise ReplaceError(
                    f"{error}. If an earlier run has finished, nothing is left to do. "
                    "Otherwise, choose a new name for the archive"
                ) from None
            self.stage = "done"
        if source and outdated and self.stage != "done":
            raise ReplaceError(
                f"{log_dir} has changed since {source} was recovered from it, so newer records and "
                "commits would be lost. Recover again. To go back to this recovery on purpose, "
                f"first rename {recovery_report.report_path(source)}"
            )

    def _read_rest(self) -> None:
        """The ownership rules need the whole directory, so the guard has kept their result."""
        if self.stage == "archiving":
            self._examine_archive(self._guard.old_files())
        else:
            self._unit(set())

    def _unit(self, ours: set[str]) -> Listing:
        log_dir = self.paths.log_dir
        unit = trees.listing(log_dir, ours.__contains__)
        for path, status in unit.items():
            if trees.is_folder(status) or (path in ours and stat.S_ISREG(status.st_mode)):
                continue
            if path != layout.LOG_DIR_LOCK:
                raise ReplaceError(f"{log_dir}/{path} has appeared meanwhile. Move it away")
        return {path: status for path, status in unit.items() if path in ours}

    def _examine_archive(self, ours: set[str]) -> None:
        paths, resumed = self.paths, self.stage != "beginning"
        unit = self._unit(ours)
        archive = Archive(
            self._disk, paths.log_dir, paths.archive, unit, ours.__contains__, resumed=resumed
        )
        archive.examine(exact=not resumed)
        self.archive = archive

    def _holds_source(self, ours: set[str]) -> bool:
        """Is the directory exactly what a finished run leaves?"""
        paths = self.paths
        present = trees.files_of({n: it for n, it in self._unit(ours).items() if _is_copied(n)})
        return set(present) == set(trees.files_of(self.incoming)) and all(
            trees.same_bytes(f"{paths.source}/{it}", self.incoming[it], f"{paths.log_dir}/{it}")
            for it in present
        )

    def _check_access(self) -> None:
        """Unless root runs the command, the new files belong to the account that does."""
        log_dir, current = self.paths.log_dir, access.Account.current()
        if current.uid and (broker := access.broker_account(log_dir)).uid != current.uid:
            raise ReplaceError(
                f"{log_dir} belongs to account {broker.name}, which could not write the new files. "
                "Run the command as that account or as root"
            )
        if not access.can_write_in(log_dir):
            found = access.directory_warning(log_dir, current)
            advice = f". If a broker is to run as {current.name}, first run as root: "
            raise ReplaceError(f"{log_dir} is not writable{advice + found[1] if found else ''}")

    def _owner(self) -> access.Account | None:
        more = list(self.archive.unit.values()) if self.archive else []
        if not os.geteuid() and self.old is not None and self.old.holds_nothing:
            more += self.incoming.values()  # a new volume shows no account
        return access.owner_of(self.paths.log_dir, more)

    def _check_room(self, above: str) -> None:
        log_dir, archive, gain = self.paths.log_dir, self.archive, 0
        if archive is not None:
            if not archive.whole and not access.can_write_in(above):
                raise ReplaceError(f"{above} is not writable. Choose another place for the archive")
            needed = trees.space_for_copies(log_dir, archive.copied(rename=self.rename))
            outdated = trees.space_of(archive.outdated.values())
            trees.require_space(above, needed, "the archive", outdated)
            renamed = archive.missing.keys() - archive.copied(rename=self.rename).keys()
            freed = (it for n, it in archive.unit.items() if n not in renamed and it.st_nlink == 1)
            gain = trees.space_of(freed)
            gain += (outdated - needed) * room.takes_room_from(above, log_dir)
        elif self.stage == "copying":
            gain = trees.space_of(trees.listing(self._guard.copying).values())
        if self.paths.source is not None:
            needed = trees.space_for_copies(self.paths.source, self.incoming)
            trees.require_space(log_dir, needed, "the new directory", gain)
        for path in self.incoming.keys() & set(self.litter):
            if not os.path.isdir(os.path.join(log_dir, path)):
                raise ReplaceError(f"{log_dir}/{path} has the name of a new topic. Move it away")

    # -- the switch --------------------------------------------------------------------

    @property
    def unfinished(self) -> bool:
        """Does the guard keep brokers out now?"""
        with suppress(OSError, ReplaceError):
            return self._guard.armed
        return True

    def execute(self) -> None:
        """Do what is left to do. Raises :class:`ReplaceError` and ``OSError``."""
        archive, done = self.archive, 0
        copied = archive.copied(rename=self.rename) if archive else {}
        total = trees.space_of([*copied.values(), *self.incoming.values()])

        def advance(count: int) -> None:
            nonlocal done
            done += count

        with progress.stage("copying", total, lambda: done):
            self._switch(archive, advance)

    def _switch(self, archive: Archive | None, advance: trees.Advance) -> None:
        if self.stage == "done":
            self._guard.remove()
            return
        if not self.archive_only:
            self._take_lock()
        if self.stage != "beginning":
            self._guard.sync()
            if self._guard.record() != self.paths:
                self._guard.rewrite(self.paths, self.placed)
        if archive is not None:
            archive.begin(self.archived, rename=self.rename)
            if self.rename:
                self._arm(archive)
            archive.fill(self.archived, advance, rename=self.rename, seal=True)
            if self.archive_only:
                return
            self._arm(archive)
            archive.remove_originals()
        if self.stage != "placing":
            self._copy_source(advance)
        self._place()
        self._guard.remove()
        self.stage = "done"

    def _take_lock(self) -> None:
        """Create the lock file if there was none. The checks must not leave one."""
        log_dir = self.paths.log_dir
        path = os.path.join(log_dir, layout.LOG_DIR_LOCK)
        if not self._had_lock:
            if os.path.lexists(path):
                raise _in_use(log_dir)
            try:
                self._locks.enter_context(lock_log_directory(log_dir))
            except StorageLockedError:
                raise _in_use(log_dir) from None
        if (owner := self.placed.owner) is not None and os.lstat(path).st_uid != owner.uid:
            self.placed.give(path)
            self._disk.sync_file(path)

    def _arm(self, archive: Archive) -> None:
        if self.stage == "beginning":
            self._guard.arm(self.paths, self.placed, archive.unit)
            self.stage = "archiving"

    def _copy_source(self, advance: trees.Advance) -> None:
        disk, copying, folders = self._disk, self._guard.copying, trees.folders_of(self.incoming)
        trees.make_folders(disk, self._guard.path, [layout.GUARD_COPYING], self.placed)
        for name in os.listdir(copying):
            trees.discard(disk, os.path.join(copying, name))
        trees.make_folders(disk, copying, folders, self.placed)

        over = Event()

        def go_on(count: int) -> None:
            if over.is_set():
                raise InterruptedError
            advance(count)

        def copy(path: str) -> None:
            original, target = f"{self.paths.source}/{path}", os.path.join(copying, path)
            trees.copy_file(disk, original, self.incoming[path], target, self.placed, go_on)

        size = trees.space_of(self.incoming.values())
        for_each_file(copy, trees.files_of(self.incoming), size, over)
        trees.sync_folders(disk, copying, folders)
        disk.rename(copying, self._guard.new)
        self._guard.sync()

    def _place(self) -> None:
        """Move file by file, because the folder of an old topic stays if it has litter."""
        log_dir, new = self.paths.log_dir, trees.listing(self._guard.new)
        trees.make_folders(self._disk, log_dir, trees.folders_of(new), self.placed)
        for path in trees.files_of(new):
            copy, target = os.path.join(self._guard.new, path), os.path.join(log_dir, path)
            if os.path.lexists(target) and not trees.same_bytes(copy, new[path], target):
                raise ReplaceError(f"{target} has appeared meanwhile. Move it away")
            self._disk.rename(copy, target)
        trees.sync_folders(self._disk, log_dir, trees.folders_of(new))


def _is_copied(path: str) -> bool:
    """A broker makes its own locks, and would outdate the checksum list."""
    kind = layout.classify(tuple(path.split("/")), directory=False).kind
    return path != layout.CHECKSUM_LIST and layout.file_class(kind) is not layout.FileClass.LOCK


def _in_use(directory: str) -> ReplaceError:
    return ReplaceError(f"a broker or another command is using {directory}. Stop it first")


def _resolved(log_dir: str, source: str | None, archive: str) -> ReplaceRecord:
    given = {"--log-dir": log_dir, "--with": source, "--archive": archive}
    if blank := [flag for flag, path in given.items() if path is not None and not path.strip()]:
        raise ReplaceError(f"the path after {blank[0]} is empty; is a variable not set?")
    real = {flag: os.path.realpath(path) for flag, path in given.items() if path is not None}
    if why := ownership.forbidden_place(real["--log-dir"]):
        raise ReplaceError(why)
    if not os.path.isdir(real["--log-dir"]):
        raise ReplaceError(f"{log_dir} is not a directory. Create it for the broker's account")
    for outer, path in real.items():
        for inner, other in real.items():
            if inner != outer and is_inside(other, path):
                raise ReplaceError(f"{outer} {path} and {inner} {other} overlap")
    if not os.path.isdir(above := os.path.dirname(real["--archive"])):
        raise ReplaceError(f"{above} is not a directory. Create it first")
    return ReplaceRecord("log_dir", real["--log-dir"], real["--archive"], real.get("--with"))
