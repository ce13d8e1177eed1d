"""One run of a series. The order of its steps is what protects the last good backup:

1. Lock the folder, record that a run has begun, and finish what a killed run has left.
2. Make the backup, as ``.unchecked``.
3. Validate the new backup, and compare it with the last good one. If that one is damaged, go back
   to an intact one, and compare again. Then look for further damage in the log directory.
4. Durably give the new backup the name for its grade.
5. Only then delete older backups, unless the last good one was damaged, and record the result.

A new series compares with no backup in step 3, and sets the old ones aside instead of step 5.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.free_space import is_lack_of_space
from cursus.backup.series import checks, decisions, report, retention, status
from cursus.backup.series.advice import Adviser, advise_on_space
from cursus.backup.series.decisions import Check, Outcome
from cursus.backup.series.folder import BEING_DELETED, SeriesFolder, SeriesState
from cursus.backup.series.names import list_members
from cursus.backup.series.request import Request
from cursus.backup.series.status import RunResult
from cursus.backup.sources import BrokerNotReadyError
from cursus.backup.staging import Backup, back_up, describe_os_error
from cursus.evidence.directory import LogDirectoryError
from cursus.evidence.fs.identity import is_inside
from cursus.formats.recovery.series_names import Grade, Member, format_time
from cursus.host.access import find_log_owner
from cursus.settings.table import ConfigError
from cursus.storage.disk.durable import Durable

#: A timer that makes up for a missed night can run while the broker is still starting.
_BROKER_WAIT_SECONDS: Final = 120
#: A broker holds the lock for an instant when it looks for a killed run.
_LOCK_ATTEMPTS: Final = 5
_LOCK_PAUSE_SECONDS: Final = 0.05

#: Copies a log directory to a new path.
MakeBackup = Callable[[str, str], Backup]


def run_series(
    request: Request,
    print_line: Callable[[str], None],
    *,
    now: int,
    make_backup: MakeBackup = back_up,
    disk: Durable | None = None,
) -> RunResult:
    """Add a backup to a series, and print the result. ``now`` is the Unix time for its name."""
    path = Path(request.folder)
    try:
        with ExitStack() as stack:
            _check_paths(request.log_dir, path)
            _lock(path, stack)
            folder = SeriesFolder(path, disk or Durable(), find_log_owner(request.log_dir))
            return _Run(request, folder, print_line, make_backup, now).execute()
    except (BackupError, OSError) as error:
        _report_error(error, path, None, print_line)
        return RunResult.FAILED


def _check_paths(log_dir: str, folder: Path) -> None:
    """Refuse a folder in which a run would change a log directory."""
    if not folder.is_dir():
        raise BackupError(f"{folder} is not a directory; create or mount it first")
    if is_inside(os.path.realpath(folder), log_dir):
        raise BackupError(f"{folder} is inside the log directory; choose a folder outside it")
    if os.path.lexists(folder / layout.MANIFEST):
        raise BackupError(f"{folder} is a log directory or a backup, not a folder for backups")
    for name in (BEING_DELETED, *(item.name for item in list_members(folder))):
        path = folder / name
        if not path.is_symlink() and is_inside(os.path.realpath(log_dir), str(path)):
            raise BackupError(f"{log_dir} is itself a backup of this series")


def _lock(folder: Path, stack: ExitStack) -> None:
    for _ in range(_LOCK_ATTEMPTS):
        with suppress(BlockingIOError):
            stack.enter_context(status.lock_folder(folder))
            return
        time.sleep(_LOCK_PAUSE_SECONDS)
    raise BackupError(f"another run is using {folder}; wait until it has ended")


def _report_error(
    error: Exception, folder: Path, backup: Member | None, print_line: Callable[[str], None]
) -> None:
    cause = describe_os_error(error, str(folder)) if isinstance(error, OSError) else str(error)
    print_line(report.format_error(cause, backup))
    if is_lack_of_space(error):
        for line in advise_on_space(folder):
            print_line(line)


class _Run:
    """The steps of a run that holds the lock of its folder."""

    def __init__(
        self,
        request: Request,
        folder: SeriesFolder,
        print_line: Callable[[str], None],
        make_backup: MakeBackup,
        now: int,
    ) -> None:
        self._request, self._folder = request, folder
        self._print_line, self._make_backup, self._now = print_line, make_backup, now
        self._record = status.RunRecord()
        with suppress(OSError):  # the run replaces a record that it cannot read, such as a link
            self._record = status.read_record(folder.path)
        #: The new backup, once it exists.
        self._new: Member | None = None
        self._earlier: list[Member] = []
        self._references: list[Member] = []
        self._checks: list[Check] = []
        self._has_spared_backup = False
        self._has_found_damaged_backup = False
        #: The broker's settings, unless they are invalid.
        self._settings: dict[str, Any] | None = None

    def execute(self) -> RunResult:
        """Run all steps between the two writes of the record."""
        with suppress(OSError):  # this frees space, but must not prevent a backup
            self._folder.finish_deletion()
        before = RunResult.KILLED if self._record.running else self._record.result
        self._write_record(started=self._now, running=True, result=before)
        try:
            result = self._add_backup()
            self._write_record(running=False, result=result)
        except (BackupError, ConfigError, OSError) as error:
            result = RunResult.FAILED
            with suppress(OSError):
                self._write_record(running=False, result=result)
            _report_error(error, self._folder.path, self._new, self._print_line)
        return result

    def _add_backup(self) -> RunResult:
        state = self._open_series()
        self._earlier = list_members(self._folder.path, state.own_names if state else ())
        taken = [*self._earlier, *self._folder.list_old_series().values()]
        new = Member(decisions.choose_time(taken, self._now), Grade.UNCHECKED)
        self._check(new, self._copy(new), state or SeriesState())
        if self._request.new_series:
            return RunResult(self._begin_series(new))
        # Without the state, nothing says which gaps are new. The run then fails anyway.
        state = state or SeriesState(accepted_gaps=tuple(decisions.collect_gaps(self._checks)))
        return self._continue_series(new, state)

    def _open_series(self) -> SeriesState | None:
        """Finish an interrupted change of series. Return the state, unless it is damaged."""
        try:
            if old_series := self._folder.finish_change():
                self._print_line(report.format_finished_change(old_series))
            return self._folder.read_state()
        except BackupError as error:
            if not self._request.new_series:
                command = self._request.format_new_series_command()
                reason = f"{error}. Begin a new series with `{command}`"
                self._checks.append(Check(Outcome.NO_RESULT, (reason,)))
            return None

    def _copy(self, new: Member) -> Backup:
        backup = self._copy_when_ready(self._folder.path / new.name)
        if backup.left_out:
            reason = "The new backup lacks the links or special files that the warnings name"
            self._checks.append(Check(Outcome.NO_RESULT, (reason,)))
        self._new = new
        return backup

    def _check(self, new: Member, backup: Backup, state: SeriesState) -> None:
        self._references = decisions.choose_references(self._earlier, state.last_good, new.time)
        verdict, validation = self._check_backup(backup, state)
        while not self._request.new_series and self._rename_damaged_references(verdict):
            self._has_found_damaged_backup = True
            self._references = decisions.choose_references(self._earlier, state.last_good, new.time)
        if self._has_found_damaged_backup:
            verdict, validation = self._check_backup(backup, state)
        self._checks += (verdict, validation)
        # The log directory would only show the same damage again.
        if Outcome.DAMAGE not in {verdict.outcome, validation.outcome}:
            log_dir, settings = self._request.log_dir, self._settings or {}
            self._checks.append(checks.check_log_directory(log_dir, settings))

    def _rename_damaged_references(self, check: Check) -> bool:
        """Verify the references, except those that the comparison has already read as intact."""
        good = decisions.select(self._references, Grade.GOOD)
        return any(self._rename_if_damaged(it) for it in good if it.name not in check.verified)

    def _rename_if_damaged(self, member: Member) -> Member | None:
        """Take the good name from a damaged backup, so that no person or run relies on it."""
        try:
            change = checks.find_change(self._folder.path / member.name)
        except (OSError, LogDirectoryError) as error:
            reason = f"The backup {member.name} could not be verified: {error}"
            self._checks.append(Check(Outcome.NO_RESULT, (reason,)))
            return None
        if change is None:
            return None
        damaged = self._folder.name_backup(member, Grade.DAMAGED)
        self._earlier[self._earlier.index(member)] = damaged
        self._print(report.format_damage(member, damaged, change))
        return damaged

    def _check_backup(self, backup: Backup, state: SeriesState) -> tuple[Check, Check]:
        """Return the verdict on the new backup, and its validation."""
        try:
            self._settings = self._request.load_settings()
        except ConfigError as error:
            reason = f"The broker's settings are invalid: {error}"
            return Check(Outcome.NO_RESULT, (reason,)), Check(Outcome.NO_RESULT)
        references = [] if self._request.new_series else self._references
        earlier = (state.retention.get(format_time(item.time), {}) for item in references)
        stricter = retention.find_stricter_limits(self._settings, earlier)
        intact_first = sorted(references, key=lambda item: item.grade is Grade.DAMAGED)
        paths = self._folder.locate(intact_first)
        verdict, validation = checks.check_backup(self._settings | stricter, backup, paths)
        if stricter:
            notes = (*verdict.notes, report.format_raised_limits(stricter))
            verdict = verdict._replace(notes=notes)
        return verdict, validation

    def _copy_when_ready(self, path: Path) -> Backup:
        for second in range(_BROKER_WAIT_SECONDS):
            with suppress(BrokerNotReadyError):
                return self._make_backup(self._request.log_dir, str(path))
            if not second:
                self._print_line(report.format_waiting(_BROKER_WAIT_SECONDS))
            time.sleep(1)
        return self._make_backup(self._request.log_dir, str(path))

    def _continue_series(self, new: Member, state: SeriesState) -> RunResult:
        accepted = state.accepted_gaps
        keepable = {it.name: it for it in self._earlier if it.name in state.keepable}
        others = [it for it in self._earlier if it.name not in keepable]
        grade = decisions.grade_backup(self._checks, accepted, others)
        if grade is Grade.GOOD:
            return self._accept_backup(new, state, [*keepable.values()])
        is_keepable = decisions.is_keepable(self._checks, accepted) and all(
            it.grade is not Grade.SUSPECT for it in others
        )
        new_gaps = decisions.collect_gaps(self._checks, accepted)
        if is_keepable:
            names = (*keepable, new._replace(grade=grade).name)
            self._folder.write_state(structs.replace(state, keepable=names))
        self._new = new = self._folder.name_backup(new, grade)
        self._print(report.format_failure(new, self._checks, new_gaps, self._earlier))
        try:
            if not self._has_found_damaged_backup:
                self._delete_surplus(new)
        finally:
            # The advice comes last, because its commands name the backups that remain.
            if grade is Grade.SUSPECT:
                self._advise_on_damage(lacks_records=bool(new_gaps) or self._has_spared_backup)
            if is_keepable:
                self._print_line(
                    "If you keep the changed records instead, no new series is needed."
                )
        return RunResult(grade)

    def _accept_backup(
        self, new: Member, old: SeriesState, keepable: Sequence[Member]
    ) -> RunResult:
        """Make the new backup the last good one."""
        damaged = decisions.select(self._references, Grade.DAMAGED)
        removed = [topic for check in self._checks for topic in check.removed_topics]
        # The next run compares with the new backup, so a kill must not lose this number.
        self._record_removals(len(removed))
        state = self._build_state(new, previous=self._references[:1])
        times = {format_time(item.time) for item in self._earlier}
        limits = {time: it for time, it in old.retention.items() if time in times} | state.retention
        names = tuple(item.name for item in keepable)
        self._folder.write_state(structs.replace(state, keepable=names, retention=limits))
        self._new = new = self._folder.name_backup(new, Grade.GOOD)
        self._print(report.format_success(new, self._checks, self._references, state.accepted_gaps))
        if removed:
            self._print_line(report.format_removal(removed))
            self._print(self._adviser.advise_on_removal(is_deleting=not damaged))
        if damaged:
            return RunResult.FAILED
        self._delete_surplus(new, keepable)
        return RunResult.GOOD

    def _build_state(self, new: Member, previous: Sequence[Member] = ()) -> SeriesState:
        return SeriesState(
            # Only today's gaps stay accepted. Another could excuse a loss in a recreated topic.
            accepted_gaps=tuple(decisions.collect_gaps(self._checks)),
            last_good=tuple(format_time(item.time) for item in (new, *previous)),
            retention={format_time(new.time): retention.select_limits(self._settings or {})},
        )

    def _record_removals(self, count: int) -> None:
        if count != self._record.removed_topics:
            self._write_record(removed_topics=count)

    def _delete_surplus(self, new: Member, keepable: Sequence[Member] = ()) -> None:
        if not (keep := self._request.find_limit()):
            return
        surplus = decisions.choose_deletions(self._earlier, new, keep, self._references, keepable)
        # After a second loss, a suspect backup can be the only one that has the records.
        compares = bool(surplus) and new.grade is Grade.SUSPECT
        from_new = self._adviser.count_restorable([new]) if compares else None
        for old in surplus:
            if compares and decisions.restores_more(
                self._adviser.count_restorable([old]), from_new
            ):
                self._has_spared_backup = True
                self._print_line(f"Kept {old.name}, which may have data that was lost since.")
            else:
                self._earlier.remove(old)
                self._folder.delete_backup(old)
                self._print_line(f"Deleted {old.name}.")

    def _advise_on_damage(self, *, lacks_records: bool) -> None:
        self._print(
            self._adviser.advise_on_damage(self._earlier, self._checks, lacks_records=lacks_records)
        )

    def _begin_series(self, new: Member) -> Grade:
        gaps = decisions.collect_gaps(self._checks)
        grade = decisions.grade_backup(self._checks, accepted=gaps, earlier=())
        if grade is not Grade.GOOD:
            self._new = new = self._folder.name_backup(new, grade)
            self._print(report.format_refused_series(new, self._checks))
            if grade is Grade.SUSPECT:
                self._advise_on_damage(lacks_records=False)
            return grade
        old_series = self._folder.locate_old_series(new)
        if sources := [item for item in self._earlier if not item.is_foreign]:
            self._print(self._adviser.advise_on_old_series(new, sources))
        self._print(report.format_uncompared(list(self._folder.list_old_series())))
        # Even a foreign entry would make the new series suspect, if it is named so.
        old = [it for it in self._earlier if not it.is_foreign or it.grade is Grade.SUSPECT]
        self._folder.begin_series(new, old, self._build_state(new))
        self._record_removals(0)
        self._new = new = new._replace(grade=grade)
        self._print(report.format_new_series(new, gaps, len(old), old_series))
        return grade

    @property
    def _adviser(self) -> Adviser:
        return Adviser(self._request, self._folder, self._settings, self._references)

    def _write_record(self, **changes: Any) -> None:
        self._record = structs.replace(self._record, **changes)
        self._folder.write_record(self._record)

    def _print(self, lines: Iterable[str]) -> None:
        for line in lines:
            self._print_line(line)
