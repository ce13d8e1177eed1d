"""Put records back into the logs that have lost them.

The inspector has chosen this remedy and the copies. Its open files cannot come through a pipe, so
this module finds the records again, for which it reads only the damaged logs.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from cursus.backup.repair import install
from cursus.backup.repair.request import Request
from cursus.console.progress import stage
from cursus.evidence import confirm
from cursus.evidence.directory import LogDirectory
from cursus.evidence.patched_view import PatchedView
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.passed_records import find_passed_records
from cursus.evidence.repair.plan import Repair, check_repair, find_originals
from cursus.evidence.repair_messages import Decision
from cursus.formats.recovery.salvage_report import PassedRange
from cursus.formats.timestamps import from_unix_ns
from cursus.replay.startup_config import StartupConfig
from cursus.storage.disk.durable import Durable


@dataclass(frozen=True, slots=True)
class PutBack:
    """A repair in place of the directory ``evidence``."""

    evidence: LogDirectory
    repair: Repair
    #: The records that come back, but that a group may have passed meanwhile.
    passed: Sequence[PassedRange]

    @property
    def is_whole(self) -> bool:
        """Does it cure everything? The files may have changed since the inspector saw them."""
        repair = self.repair
        return not (repair.damage or repair.originals.unmatched or repair.gaps)

    @property
    def archives_logs(self) -> bool:
        """Does a damaged file go to the archive? A deleted one leaves nothing to keep."""
        return any(log.had_file for log in self.repair.originals.logs)

    @property
    def archived_bytes(self) -> int:
        """The size of the damaged logs."""
        entries = (self.evidence.get(log.entry.path) for log in self.repair.originals.logs)
        return sum(entry.size for entry in entries if entry)

    def require_space(self, archive: str) -> None:
        """Raise ``ReplaceError`` unless the new logs and the archive fit."""
        install.require_space(self.evidence, self.repair.originals.logs, archive)

    def install(self, disk: Durable, archive: str) -> None:
        """Change the locked directory. Raises ``EditError`` and ``OSError``."""
        install.install_logs(disk, self.evidence, self.repair, archive)


@contextmanager
def plan_put_back(request: Request, log_dir: str, decision: Decision) -> Iterator[PutBack]:
    """Open the directory and the copies. Raises ``LogDirectoryError`` and ``OSError``."""
    config, now = StartupConfig.from_settings(request.settings), from_unix_ns(time.time_ns())
    with ExitStack() as stack:
        with stage("finding the original records"):
            if request.execute:
                evidence = stack.enter_context(LogDirectory.at(log_dir, holds_lock=True))
                plan, evidence.bad_blocks = decision.plan, decision.bad_blocks
            else:  # a broker may have written since the inspector's check
                evidence, plan = stack.enter_context(confirm.open_and_check(log_dir, config, now))
            checked = decision.repaired
            paths = checked.copies if checked else ()
            copies = (stack.enter_context(LogDirectory.at(path)) for path in paths)
            originals = find_originals(evidence, ScannedLogs.of(plan), copies)
            if request.execute and checked and checked.logs == [it.entry for it in originals.logs]:
                # Each new log must still read back as in this plan before it is installed.
                view = PatchedView(evidence, (it.marker or it.patched for it in originals.logs))
                indexes = checked.outdated_indexes
                repair = Repair(originals, view, checked.plan, (), checked.gaps, indexes)
            else:
                repair = check_repair(evidence, originals, config, now)
        yield PutBack(evidence, repair, find_passed_records(repair))
