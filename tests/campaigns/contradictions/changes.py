"""Compare the actions that a verdict announces with what a startup changed on disk.

``invariants.py`` and ``test_actions.py`` call :func:`find_unexplained_changes`.

An action lists in ``files`` what becomes of each file (docs/verdict-json.md)::

    {"path", "keeps": K, "written": W, "sha256": D, "size": S}

The first K bytes stay, W bytes with the digest D follow them, then zeros up to S;
S is null for a file that is removed. One file may be changed several times. Only
its last state is on the disk, so changes are followed from the last one backwards:
what a change keeps is what the one before it must have left.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from campaigns.contradictions.scene import Files

Change = Mapping[str, Any]
#: Empty, and never removed: they say nothing.
LOCKS: Final = re.compile(r"\.cursus\.lock|[^/]+/partition_\d+\.lock")
_ABSENT: Final = object()


def find_changed_paths(before: Files, after: Files) -> set[str]:
    """Paths that appeared, disappeared or hold other bytes; lock files left out."""
    return {
        path
        for path in before.keys() | after.keys()
        if before.get(path, _ABSENT) != after.get(path, _ABSENT) and not LOCKS.fullmatch(path)
    }


def find_unexplained_changes(
    before: Files, after: Files, actions: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Differences between what the actions say and what happened, as sentences."""
    announced: dict[str, list[Change]] = {}
    for action in actions:
        for change in action.get("files", ()):
            announced.setdefault(change["path"], []).append(change)
    folders = {path.rpartition("/")[0] for path in announced}
    wrong = []
    for path in sorted(find_changed_paths(before, after) - announced.keys()):
        if path.endswith(".crc") and f"{path.removesuffix('.crc')}.log" in announced:
            continue  # checksums follow their log, and are no part of the plan
        if path.endswith(".start") and path in after:
            continue  # a start record only informs, so writing it is no repair
        is_folder = before.get(path) is None and after.get(path) is None
        if not (is_folder and any(f"{folder}/".startswith(f"{path}/") for folder in folders)):
            wrong.append(f"{path} changed, and no action says so")
    for path, changes in announced.items():
        text = _difference(before.get(path), after.get(path, _ABSENT), changes)
        if text is not None:
            wrong.append(f"{path}: {text}")
    return wrong


def _difference(before: bytes | None, now: object, changes: Sequence[Change]) -> str | None:
    """Follow the announced changes of one file backwards from its present content."""
    last = changes[-1]
    if last["size"] is None or not isinstance(now, bytes):
        gone = now is _ABSENT and last["size"] is None
        return None if gone else f"{last['size']} bytes announced, and there is {str(now)[:40]}"
    if len(now) != last["size"]:
        return f"{last['size']} bytes announced, {len(now)} found"
    known = now
    for change in reversed(changes):
        keeps, end = change["keeps"], change["keeps"] + change["written"]
        if change["size"] is None:
            return None  # what stood there before is gone, and this is another file
        if len(known) >= end and hashlib.sha256(known[keeps:end]).hexdigest() != change["sha256"]:
            return f"other bytes than announced from {keeps} to {end}"
        if known[end:].strip(b"\0"):
            return f"zeros announced from {end} on, others found"
        known = known[:keeps]
    kept = before is not None and before.startswith(known)
    return None if kept or not known else f"the first {len(known)} bytes were to be kept"
