"""One run of ``cursus repair``: get the remedy, list what it loses, and carry it out if allowed."""

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from enum import IntEnum

from cursus.backup import retention_forecast, trees
from cursus.backup.editing import lock_for_owner
from cursus.backup.guard import Guard
from cursus.backup.repair import in_place, inspector, places, report
from cursus.backup.repair.places import RebuildFolder
from cursus.backup.repair.request import Request
from cursus.backup.replace import Rebuilt, Replacement, replacement
from cursus.console.display import safe_line
from cursus.evidence.checksums import is_unused_backup
from cursus.evidence.repair_messages import Built, Decision, Inspector, Question
from cursus.host.access import find_log_owner
from cursus.host.room import DiskSpace
from cursus.replay.plan import Plan
from cursus.settings.table import DEFAULTS
from cursus.storage.disk.durable import Durable


class Outcome(IntEnum):
    """The exit codes."""

    GOOD = 0
    IMPOSSIBLE = 1
    NEEDS_CONSENT = 3


def run_repair(
    request: Request, show: Callable[[str], object], disk: Durable | None = None
) -> Outcome:
    """Plan the repair, and make it if the request says so. ``show`` gets each line, escaped.

    Raises ``EditError``, ``ReplaceError``, ``InspectorError``, ``StorageLockedError``,
    ``LogDirectoryError`` and ``OSError``.
    """
    log_dir = request.check_paths()
    places.list_archives(request, log_dir)  # refuses a wrong --archive before the long check
    with ExitStack() as stack:
        # An empty directory may be a mount point without its volume, and no remedy changes it.
        # A lock file would turn off the checksum list of a restored backup. Only a rebuild changes
        # that, which takes the lock later, and refuses if a broker has written meanwhile.
        is_locked = request.execute and bool(os.listdir(log_dir)) and not is_unused_backup(log_dir)
        if is_locked:
            stack.enter_context(lock_for_owner(log_dir, find_log_owner(log_dir)))
        child = stack.enter_context(inspector.start_inspector())
        return _Run(request, log_dir, child, show, disk or Durable(), is_locked).run()


class _Run:
    def __init__(
        self,
        request: Request,
        log_dir: str,
        child: Inspector,
        show: Callable[[str], object],
        disk: Durable,
        is_locked: bool,
    ) -> None:
        self._request, self._log_dir, self._child = request, log_dir, child
        self._show, self._disk, self._is_locked = show, disk, is_locked

    def run(self) -> Outcome:
        request, is_locked = self._request, self._is_locked
        if folder := places.find_unfinished(request, self._log_dir, self._disk):
            return self._finish_installation(folder)
        if is_locked:
            Guard(self._disk, self._log_dir).remove()  # what a run has left that was killed
        decision = self._child.decide(
            Question(
                self._log_dir,
                is_locked,
                request.sources,
                request.series,
                request.config_file,
                request.settings,
                request.same_topics,
                request.no_backups,
            )
        )
        self._pass_on(decision.notes)
        match decision.remedy:
            case "none" if decision.plan.holds_nothing:
                self._say(report.describe_empty(request))
                return Outcome.IMPOSSIBLE
            case "none":
                if is_locked:  # an earlier run may have been killed just before its last sync
                    topics = {topic for topic, _ in decision.plan.partitions}
                    present = topics.intersection(os.listdir(self._log_dir))
                    trees.sync_folders(self._disk, self._log_dir, present)
                self._say(report.describe_healthy(request, decision))
                self._pass_on(decision.offers)
                return Outcome.GOOD
            case "in_place":
                if is_locked or not request.execute:
                    return self._put_back(decision)
                return self._rebuild(decision)
            case "rebuild":
                return self._rebuild(decision)
            case "recover" | "by_hand":
                self._say(report.describe_refusal(request, decision))
                self._pass_on([*decision.incidents, *decision.steps])
                self._say(report.refer_to_verdict(decision))
                return Outcome.IMPOSSIBLE

    def _put_back(self, decision: Decision) -> Outcome:
        request = self._request
        with in_place.plan_put_back(request, self._log_dir, decision) as found:
            if not found.is_whole:
                return self._rebuild(decision)
            archive = places.choose_archive(request, self._log_dir, moved=found.archived_bytes)
            found.require_space(archive)
            times = {it.path: it.mtime_ns for it in found.repair.view.entries}
            losses = [*self._list_unread(found.repair.plan, times)]
            if self._needs_consent(losses):
                intention = report.describe_put_back(request, found)
                return self._ask(decision, intention, [*losses, *decision.stays_out])
            if request.execute:
                if found.archives_logs:
                    places.make_folder(self._disk, archive, self._log_dir)
                found.install(self._disk, archive)
            self._say(report.announce_put_back(request, found))
            self._pass_on([*losses, *decision.stays_out])
            self._say(report.advise_on_put_back(request, decision, found, archive))
        return self._conclude(decision, has_losses=bool(losses))

    def _rebuild(self, decision: Decision) -> Outcome:
        request, log_dir = self._request, self._log_dir
        archive = places.choose_archive(request, log_dir, built=decision.size, moved=decision.size)
        folder = places.choose_rebuild_folder(archive, log_dir)
        intention = [*report.describe_rebuild(request, folder)]
        # The build lists the losses too, so only a run that may stop needs the preview.
        if not (request.execute and request.accept_loss):
            preview = self._child.preview(folder.new_dir)
            losses = [*preview.losses, *self._list_unread(decision.plan, decision.times)]
            if self._needs_consent(losses):
                return self._ask(decision, intention, [*losses, *preview.stays_out])
            if not request.execute:
                self._say(report.announce_rebuild(request, has_losses=bool(losses)))
                self._pass_on([*decision.incidents, *losses, *preview.stays_out])
                self._say(intention)
                return self._conclude(decision, has_losses=bool(losses))
        with ExitStack() as stack:
            claim = places.claim_rebuild_folder(self._disk, archive, log_dir)
            folder, created = stack.enter_context(claim)
            with ExitStack() as unused_build:
                unused_build.callback(self._remove_build, folder, created)
                built = self._child.build(folder.new_dir)
                rebuilt = Rebuilt(decision.plan, built.plan, self._is_locked)
                job = stack.enter_context(self._replace(folder, rebuilt))
                # Only the new files show the age of the records that come back from copies.
                losses = [*built.losses, *self._list_unread(job.new, job.source.times)]
                if self._needs_consent(losses):
                    return self._ask(decision, intention, [*losses, *built.stays_out])
                unused_build.pop_all()
            job.execute()
        return self._report_rebuild(folder, built._replace(losses=losses), job, decision)

    def _remove_build(self, folder: RebuildFolder, created: Sequence[str]) -> None:
        """Leave nothing of a run that stops before the installation."""
        # After Ctrl-C, the child would go on writing. The next run clears the folder instead.
        if not isinstance(sys.exception(), KeyboardInterrupt):
            with suppress(OSError):
                folder.clear(self._disk)
                for path in dict.fromkeys([folder.path, *reversed(created)]):
                    trees.remove_folder(self._disk, path)

    def _finish_installation(self, folder: RebuildFolder) -> Outcome:
        """The interrupted run had the operator's consent, and no broker starts until this ends."""
        if not self._request.execute:
            self._say(report.describe_unfinished(self._request))
            return Outcome.GOOD
        built = self._child.read_report(folder.new_dir)
        with self._replace(folder, Rebuilt(is_locked=self._is_locked)) as job:
            job.execute()
        return self._report_rebuild(folder, built, job, decision=None)

    def _replace(
        self, folder: RebuildFolder, rebuilt: Rebuilt
    ) -> AbstractContextManager[Replacement]:
        return replacement(
            self._log_dir,
            folder.new_dir,
            folder.damaged,
            config=self._request.config,
            config_file=self._request.config_file,
            disk=self._disk,
            rebuilt=rebuilt,
        )

    def _report_rebuild(
        self, folder: RebuildFolder, built: Built, job: Replacement, decision: Decision | None
    ) -> Outcome:
        self._say(report.announce_rebuild(self._request, has_losses=bool(built.losses)))
        self._pass_on([*built.losses, *built.returned, *built.stays_out])
        self._say(report.locate_old_files(folder, job))
        self._pass_on(built.advice)  # last, because a closed topic waits for its owner
        return self._conclude(
            decision,
            has_losses=bool(built.losses),
            concerns_applications=built.concerns_applications,
        )

    def _list_unread(self, plan: Plan | None, times: Mapping[str, int]) -> Iterator[str]:
        if plan is None:
            return
        config = self._request.config or DEFAULTS
        if unread := retention_forecast.find_unread(plan, times, config, time.time_ns()):
            yield from map(safe_line, retention_forecast.describe_unread(unread))
            yield retention_forecast.HOW_TO_KEEP

    def _needs_consent(self, losses: Sequence[str]) -> bool:
        return bool(losses) and not self._request.accept_loss

    def _ask(self, decision: Decision, intention: Iterable[str], losses: Sequence[str]) -> Outcome:
        self._say(report.announce_loss(self._request))
        self._pass_on([*decision.incidents, *losses])
        self._say(report.ask_for_consent(self._request, decision, intention))
        return Outcome.NEEDS_CONSENT

    def _conclude(
        self, decision: Decision | None, *, has_losses: bool, concerns_applications: bool = False
    ) -> Outcome:
        request = self._request
        space = DiskSpace.measure(self._log_dir)
        lacks_reserve = not space.has_space_for(space.reserve(request.settings))
        self._say(
            report.describe_next_step(
                request,
                decision,
                has_losses=has_losses,
                lacks_reserve=lacks_reserve,
                concerns_applications=concerns_applications,
            )
        )
        return Outcome.GOOD

    def _say(self, lines: Iterable[str]) -> None:
        self._pass_on(map(safe_line, lines))

    def _pass_on(self, escaped_lines: Iterable[str]) -> None:
        for line in escaped_lines:
            self._show(line)
