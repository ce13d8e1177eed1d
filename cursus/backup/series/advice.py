"""Work out what an operator can do after a run, and the commands for that. ``report`` words it."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cursus.backup.series import checks, decisions, report
from cursus.backup.series.decisions import Check, Restorable
from cursus.backup.series.folder import SeriesFolder
from cursus.backup.series.request import Request
from cursus.console.shell import quote
from cursus.evidence.copies import Copy, find_undone, list_members
from cursus.evidence.directory import LogDirectoryError
from cursus.evidence.live_copy import find_copy_in_series
from cursus.formats.recovery.series_names import Grade, Member, format_time


def advise_on_space(folder: Path) -> Iterator[str]:
    """Say how to make room, without giving up the last backup that can be restored."""
    with suppress(OSError, LogDirectoryError):
        good = decisions.select(list_members(folder), Grade.GOOD)
        while good and checks.find_change(folder / good[-1].name):
            good.pop()
        yield report.format_space_advice(good)


@dataclass(frozen=True, slots=True)
class Adviser:
    """The advice of a run that has made its checks. Invalid ``settings`` are ``None``."""

    request: Request
    folder: SeriesFolder
    settings: Mapping[str, Any] | None
    references: Sequence[Member]

    def advise_on_damage(self, results: Sequence[Check], *, lacks_records: bool) -> Iterator[str]:
        """Yield the verdicts to run after a suspect backup, and how the failures end."""
        if self._is_reference_undone() and not self.request.new_series:
            yield report.format_restore(self.request)
        # Only the live copy has the originals of the records since the last night.
        live_copy = find_copy_in_series(self.folder.path)
        last_good = [*self.folder.locate(self.references), *filter(None, [live_copy])]
        commands = report.Commands(
            self._format_verdict([self.folder.path]), self._format_verdict(last_good)
        )
        yield from commands.select(
            lacks_records=lacks_records or any(check.lacks_records for check in results),
            has_changes=any(check.changed for check in results),
        )
        yield from report.format_way_out(self.request)

    def advise_on_removal(self, *, is_deleting: bool) -> Iterator[str]:
        """Say how, and for how long, a deleted topic can be restored."""
        keep, command = self.request.find_limit(), None
        if keep != 1 or not is_deleting:
            command = self._format_verdict(self.folder.locate(self.references))
        return report.format_way_back(keep, command)

    def advise_on_kept(self, kept: Sequence[Member], folder: Path) -> Iterator[str]:
        """Say what to do with the backups that are set aside in ``folder`` after a repair."""
        command = self._format_verdict([folder / item.name for item in kept])
        return report.format_kept(kept, folder, command)

    def advise_on_old_series(self, new: Member, sources: Sequence[Member]) -> Iterator[str]:
        """Say what the ``sources`` could still restore, once a series has begun with ``new``."""
        found = self.count_restorable(sources)
        paths = [self.folder.locate_old_series(new) / item.name for item in sources]
        if found and (found.has_more or found.has_removed):
            # Only the new backup can prove that they predate a recovery. It is not always passed,
            # because it would contradict them about a changed record.
            with_new = self.count_restorable([*sources, new])
            if with_new and with_new.has_superseded:
                found = with_new
                paths.append(self.folder.path / format_time(new.time))
        names = {item.name for item in self.references}
        last_good = [path for path in paths if path.name in names] or paths[:1]
        commands = report.Commands(self._format_verdict(paths), self._format_verdict(last_good))
        return report.format_restorable(found, commands)

    def count_restorable(self, members: Sequence[Member]) -> Restorable | None:
        """Count what a recovery with these backups could bring back. ``None`` means unknown."""
        if self.settings is None:
            return None
        return checks.count_restorable(self.settings, self.folder.locate(members))

    def _is_reference_undone(self) -> bool:
        """Has a recorded restore or recovery gone back before a backup that the run compares?"""
        series = str(self.folder.path)
        copies = [Copy(f"{series}/{it.name}", it.time, it, series=series) for it in self.references]
        return bool(find_undone(copies, self.request.log_dir))

    def _format_verdict(self, copies: Sequence[Path]) -> str:
        """Return the command that prints the recovery steps with exactly these copies."""
        words = ["inspect-db verdict", quote(self.request.log_dir)]
        if config := self.request.find_config_for_verdict():
            words += ["--config", quote(config)]
        if self.folder.path not in copies:
            words.append("--no-backups")  # the configuration would add the series
        return " ".join([*words, *(f"--fill-from {quote(str(path))}" for path in copies)])
