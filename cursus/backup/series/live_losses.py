"""Ask the live copy of a series for losses, which can look like deletions in the backups."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cursus.backup.series.decisions import Check, Outcome
from cursus.console.name_lists import format_names
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.live_copy import NAME_IN_SERIES, SIDES
from cursus.evidence.refusal import REFUSAL, find_standing_losses, format_losses
from cursus.host.threads import call_in_background
from cursus.storage.disk.durable import Durable

#: The copy has a disk of its own. If that hangs, a run must end, or no later one would start.
HUNG_SECONDS = 60.0
_UNREADABLE: Final = "unreadable"


class Witness(NamedTuple):
    """What the live copy knows. ``identity`` changes with a new copy, and is empty without one."""

    identity: str = ""
    losses: str = ""

    def check(self, identity_before: str, removed_topics: Sequence[str]) -> Check:
        """Fail on a loss, or if the copy that could tell a removed topic from a loss is gone."""
        if self.losses:
            reason = f"The live copy has seen a loss: {self.losses}"
            return Check(Outcome.DAMAGE, (reason,), lacks_records=True)
        is_replaced = identity_before not in {"", self.identity}
        if removed_topics and (is_replaced or self.identity == _UNREADABLE):
            reason = (
                f"Nothing shows whether {format_names(removed_topics)} was deleted or lost, "
                "because the live copy cannot be read, or was replaced since the last good backup. "
                "Mount its disk. If the copy is new, restore what you need, and add --new-series"
            )
            return Check(Outcome.NO_RESULT, (reason,))
        return Check(Outcome.PASSED, is_keepable=True)


def ask_live_copy(folder: Path, new_backup: str) -> Witness:
    """Return what the copy in the ``folder`` of a series knows about the new backup."""
    copy = folder / NAME_IN_SERIES
    if not os.path.lexists(copy):
        return Witness()
    try:
        identity = call_in_background(lambda: _identify(copy)).result(HUNG_SECONDS)
    except OSError:  # also after the timeout. The command warns of this
        return Witness(_UNREADABLE)
    if not os.path.exists(copy / REFUSAL):
        return Witness(identity)
    try:
        with LogDirectory.at(new_backup) as evidence:
            losses = find_standing_losses(copy, evidence)
    except (OSError, LogDirectoryError) as error:
        return Witness(identity, f"the details cannot be read: {error}")
    return Witness(identity, format_losses(losses) if losses else "")


def _identify(copy: Path) -> str:
    # The first update creates this side, even if the operator uses the same directory again.
    side = Durable().status(str(copy / SIDES[0]))
    return f"{side.inode}/{side.born_ns}" if side else _UNREADABLE
