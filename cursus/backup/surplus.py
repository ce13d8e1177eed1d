"""Find out what a copy from before a repair has that the repaired directory lacks: its *surplus*.

A repair keeps every offset, so a series and a live copy go on after it. But it may have given up
records, and an earlier copy may be the only one that has them. The files in which a directory
records a repair therefore only start the comparison. Its result decides what may be deleted.

The inspector makes that comparison, in a child process (``inspect_db.incident.series_check``).
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec

from cursus.evidence.restores import read_restore_history
from cursus.formats.recovery.restore_history import was_only_rebuilt
from cursus.host.processes import start_child
from cursus.storage.errors import reason


class Surplus(msgspec.Struct, frozen=True):
    """The result for one copy. The first ``kind`` that applies is given:

    * ``unknown``: the comparison has failed, for the reason ``error``.
    * ``other_store``: the logs have other records from their beginnings.
    * ``restorable``: the copy has records that ``cursus repair`` would put back.
    * ``unrestorable``: it has data that no repair can put back, so it must be kept.
    * ``none``: it has nothing more, apart from ``removed_topics``.
    """

    kind: Literal["unknown", "other_store", "restorable", "unrestorable", "none"]
    compared: int = 0
    removed_topics: tuple[str, ...] = ()
    #: The topics that equal records prove to be the same logs.
    same_topics: tuple[str, ...] = ()
    error: str = ""


def was_rebuilt_since(old: Path, new: Path) -> bool:
    """Does ``new`` record a rebuild since the copy ``old``, but no restore and no new offsets?"""
    before, after = (read_restore_history(str(it)) for it in (old, new))
    return was_only_rebuilt(before=before, after=after)


def measure_surplus(old: Path, new: Path) -> Surplus:
    """Compare every record of two backups."""
    answer = ask_inspector("answer_surplus", {"old": str(old), "new": str(new)})
    return msgspec.convert({"kind": "unknown"} | answer, Surplus)


def ask_inspector(function: str, request: Mapping[str, Any]) -> dict[str, Any]:
    """Return the answer of a function of the child. If there is none, ``error`` says why."""
    try:
        child = start_child("inspect_db.incident.series_check", function)
    except OSError as error:
        return {"error": f"no process can start: {reason(error)}"}
    try:
        child.send(request)
        return dict(child.receive())
    except EOFError as error:
        return {"error": f"the inspector {error}"}
    finally:
        child.end()
