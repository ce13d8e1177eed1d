"""One run of ``cursus repair``: check the paths, plan the repair, and make it if that is wanted."""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Final

from cursus import layout
from cursus.backup.editing import EditError, lock_and_open
from cursus.backup.live.directory import can_follow_repair
from cursus.backup.repair import install
from cursus.console.progress import stage
from cursus.evidence import confirm
from cursus.evidence.checksums import is_unused_backup
from cursus.evidence.copies import list_copies
from cursus.evidence.detect import advise_on_file, recognise
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.deleted_files import list_deleted_files
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.live_copy import find_side, name_current_backup
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.originals import RecordRange
from cursus.evidence.repair.passed_records import find_passed_records
from cursus.evidence.repair.plan import Repair, check_repair, find_originals
from cursus.formats.recovery.salvage_report import PassedRange
from cursus.formats.timestamps import from_unix_ns
from cursus.host.access import can_write_in
from cursus.host.room import DiskSpace
from cursus.replay.losses import find_first_restorable
from cursus.replay.startup_config import StartupConfig
from cursus.storage.disk.durable import Durable

NEEDS_ARCHIVE: Final = "--execute needs --archive, a directory for the damaged logs"


@dataclass(frozen=True, slots=True)
class Request:
    """What the user asks for. ``settings`` are from the broker's ``config_file``."""

    log_dir: str
    sources: Sequence[str]
    archive: str | None = None
    execute: bool = False
    config_file: str | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    accept_loss: bool = False


@dataclass(slots=True)
class Result:
    """What a run has done, or would do. The directories of ``repair`` are closed by then."""

    repair: Repair
    #: The paths of all copies, and why some of them could not be read.
    copies: Sequence[str]
    unreadable_copies: Sequence[str]
    has_bad_blocks: bool
    passed: Sequence[PassedRange] = ()
    #: The live copies that will refuse to follow the repaired directory.
    stuck_copies: Sequence[str] = ()
    #: The free space is below the minimum with which a broker accepts writes.
    lacks_reserve: bool = False
    #: The gaps before the start of a log, if the request accepts them.
    accepted: Sequence[RecordRange] = ()
    #: A copy from which a recovery may fill a gap.
    copy_for_recovery: str | None = None

    @property
    def gaps(self) -> list[RecordRange]:
        """The gaps that remain an alarm."""
        return [it for it in self.repair.gaps if it not in self.accepted]


def run_repair(request: Request, disk: Durable | None = None) -> Result:
    """Plan the repair. Make it if the request says so, and if it cures all damage.

    Raises ``EditError``, ``ReplaceError``, ``StorageLockedError``, ``LogDirectoryError`` and
    ``OSError``.
    """
    log_dir = _check_log_dir(request.log_dir)
    paths = list(dict.fromkeys(path for it in request.sources for path in _list_directories(it)))
    archive = None if request.archive is None else _check_archive(request.archive, log_dir, paths)
    if any(is_inside(path, log_dir) for path in paths):
        raise EditError("the originals must come from a copy outside the log directory")
    if list_deleted_files(log_dir):
        raise EditError(
            "the running broker still has files open that another program has deleted. Do not "
            "stop it yet, but follow the steps of `inspect-db verdict`"
        )
    config, now = StartupConfig.from_settings(request.settings), from_unix_ns(time.time_ns())
    unreadable: list[str] = []
    with ExitStack() as stack:
        with stage("checking"):
            if request.execute:
                owner = os.stat(os.path.join(log_dir, layout.MANIFEST))
                evidence = stack.enter_context(lock_and_open(log_dir, owner))
                scanned = ScannedLogs.read(evidence)
            else:  # a broker may be running
                evidence, plan = stack.enter_context(confirm.open_and_check(log_dir, config, now))
                scanned = ScannedLogs.of(plan)
                del plan
            originals = find_originals(evidence, scanned, _open_each(paths, stack, unreadable))
            repair = check_repair(evidence, originals, config, now)
        result = Result(repair, paths, unreadable, scanned.has_bad_blocks)
        if repair.damage or originals.unmatched:
            return result
        install.require_space(evidence, originals.logs, archive)
        result.passed = find_passed_records(repair)
        result.stuck_copies = [it for it in paths if not can_follow_repair(it, repair)]
        result.copy_for_recovery = next((it for it in paths if _may_fill_gap(it, repair)), None)
        if request.accept_loss and not result.copy_for_recovery:
            result.accepted = repair.list_lost_starts()
        if request.execute:
            disk = disk or Durable()
            if archive is not None:
                install.install_logs(disk, evidence, repair, archive)
            elif originals.logs:
                raise EditError(f"a copy has some of the records, so {NEEDS_ARCHIVE}")
            for key in dict.fromkeys(it.key for it in result.accepted):
                install.accept_lost_start(disk, repair.plan, key)
            space = DiskSpace.measure(log_dir)
            result.lacks_reserve = not space.has_space_for(space.reserve(request.settings))
    return result


def _may_fill_gap(copy: str, repair: Repair) -> bool:
    """Has the copy a log of missing offsets that may come back? One that is unreadable may."""
    for gap in repair.gaps:
        (topic, number), partition = gap.key, repair.plan.partitions.get(gap.key)
        first = max(gap.first, find_first_restorable(partition.log.removals if partition else ()))
        try:
            names = os.listdir(os.path.join(copy, topic))
        except FileNotFoundError:
            continue
        except OSError:
            return True
        logs = (
            layout.classify((topic, it), directory=False) for it in names if layout.is_log_name(it)
        )
        if any(it.partition == number and first <= (it.base or 0) <= gap.last for it in logs):
            return True
    return False


def _list_directories(source: str) -> Iterator[str]:
    """Yield real paths. A backup of any grade can have a record, because the checksums decide."""
    for copy in list_copies(source):
        if copy.series and not (copy.member or copy.is_live):
            continue  # it only lies beside the series, as the archive of this command may
        if copy.series is None:
            if os.path.isfile(copy.path):
                raise EditError(advise_on_file(copy.path))
            if not os.path.isdir(copy.path):
                raise EditError(
                    f'"{source}" is not a directory. If it is on another disk, mount that'
                )
            if (folder := recognise(copy.path)).kind not in {"log_directory", "unreadable"}:
                raise EditError(
                    folder.wrong_path_message or f"{source} is empty. Is its volume mounted?"
                )
        yield name_current_backup(os.path.realpath(copy.path))


def _open_each(paths: Sequence[str], stack: ExitStack, errors: list[str]) -> Iterator[LogDirectory]:
    """Open a copy only when it is needed, because a series can have hundreds."""
    for path in paths:
        try:
            copy = stack.enter_context(LogDirectory.at(path))
        except LogDirectoryError as error:
            errors.append(str(error))
        else:
            yield copy


def _check_log_dir(log_dir: str) -> str:
    """Return the real path, unless the directory must not change or must not get a lock file."""
    if not log_dir.strip():
        raise EditError("the name of the log directory is empty")
    path = os.path.realpath(log_dir)
    os.listdir(path)  # raises the reason why it cannot be read
    is_live_copy = name_current_backup(path) != path or find_side(path)
    if is_live_copy or is_unused_backup(path):
        raise EditError(
            f"{log_dir} is {'a live copy' if is_live_copy else 'a backup'}, which must stay as it "
            "is. Pass it as --from, and the broker's own directory as --log-dir. To repair this "
            "one, first restore it with `cursus replace`"
        )
    if not os.path.lexists(os.path.join(path, layout.MANIFEST)):
        raise EditError(
            recognise(path).wrong_path_message
            or f"{log_dir} has no {layout.MANIFEST}, which a repair cannot bring back. Follow the "
            "steps of `inspect-db verdict`"
        )
    return path


def _check_archive(archive: str, log_dir: str, copies: Sequence[str]) -> str:
    path = os.path.realpath(archive)
    if not archive.strip() or (os.path.lexists(path) and not os.path.isdir(path)):
        raise EditError(f'the archive "{archive}" is not a directory')
    if not os.path.isdir(parent := os.path.dirname(path)):
        raise EditError(f"the archive cannot be created, because {parent} is not a directory")
    if not can_write_in(folder := path if os.path.isdir(path) else parent):
        raise EditError(f"this account cannot write in {folder}. Choose another --archive")
    # An update replaces a whole side of a live copy.
    taken = (side.parent if (side := find_side(os.path.realpath(it))) else it for it in copies)
    if any(is_inside(path, it) for it in (log_dir, *taken)) or any(
        os.path.lexists(os.path.join(it, layout.MANIFEST)) for it in (path, parent)
    ):
        raise EditError(f"the archive {archive} must be outside each log directory and each copy")
    return path
