"""Find the conflict copies that file sync tools leave, and write the step that removes them.

A tool such as Dropbox or Syncthing keeps two versions of a file under similar names, and does not
know which is right. So the contents decide. A log or journal only grows: a copy that continues its
original replaces it, and all other copies leave the directory. ``assess`` calls this module first.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.layout import FileClass, FileKind
from cursus.replay.interfaces import Evidence
from cursus.replay.survey.rescued import starts_with
from inspect_db.check.assessment import Impact, Incident
from inspect_db.check.steps import PlannedStep

#: Matches before the extension of a file name, or at the end of a name without one.
_BEFORE_ENDING: Final = r"(?=\.[^.]*$|$)"
#: Syncthing; ownCloud; Dropbox, Nextcloud and Seafile, in several languages; Resilio.
_CONFLICT_TAG: Final = re.compile(
    r"\.sync-conflict-[0-9]{8}-[0-9]{6}(-[A-Z0-9]{7})?|_conflict-[0-9]{8}-[0-9]{6}"
    r"| ?\([^()]*(?i:[ck]onfli)[^()]*(\([0-9]+\))?\)|\.Conflict[0-9]*"
)
#: Google Drive and iCloud add a number, and OneDrive the name of a computer.
_NUMBERED: Final = re.compile(rf"( \([0-9]+\)| [0-9]+|-[A-Z][\w'’ -]*){_BEFORE_ENDING}")
#: The kinds of file whose names a broker does not use.
_STRAY: Final = frozenset({FileKind.UNKNOWN, FileKind.NONCANONICAL_LOG})


@dataclass(frozen=True, slots=True)
class Conflict:
    """A conflict copy, and how its contents relate to those of the original.

    A ``spare`` copy has nothing that is needed, a ``longer`` one continues the original, and one
    that ``differs`` has contents of its own.
    """

    path: str
    original: str
    relation: Literal["spare", "longer", "differs"]


def find_conflict_copies(evidence: Evidence) -> dict[str, str]:
    """Map the path of each conflict copy to that of its original. No file is read."""
    originals = {}
    for entry in evidence.entries:
        if entry.type != "file" or entry.kind not in _STRAY:
            continue
        folder, name = os.path.split(entry.path)
        conflict_tag = _CONFLICT_TAG.search(name)
        original = os.path.join(
            folder, (_CONFLICT_TAG if conflict_tag else _NUMBERED).sub("", name)
        )
        # People also add numbers to names, so these count only beside their original.
        if _classify(original).kind not in _STRAY and (conflict_tag or evidence.get(original)):
            originals[entry.path] = original
    return originals


def compare_copies(evidence: Evidence, renamed: Collection[str]) -> list[Conflict]:
    """Compare each copy with its original.

    A copy without an original is skipped if it is in ``renamed``: it gets its old name back.
    """
    copies: dict[str, list[str]] = defaultdict(list)
    for path, original in find_conflict_copies(evidence).items():
        if evidence.get(original) is not None or path not in renamed:
            copies[original].append(path)
    conflicts = []
    for original, paths in copies.items():
        kind, longest = _classify(original).kind, original
        # A broker can rebuild other files, such as indexes, so their copies are always spare.
        is_irreplaceable = layout.file_class(kind) in {
            FileClass.AUTHORITATIVE,
            FileClass.CLIENT_DATA,
        }
        if kind in layout.APPENDED_KINDS:
            for path in paths:
                contains_longest = starts_with(evidence, path, longest)
                if contains_longest and not starts_with(evidence, longest, path):
                    longest = path
        for path in paths:
            if path == longest:
                conflicts.append(Conflict(path, original, "longer"))
            elif is_irreplaceable and not starts_with(evidence, longest, path):
                conflicts.append(Conflict(path, original, "differs"))
            else:
                conflicts.append(Conflict(path, original, "spare"))
    return conflicts


def list_files_to_move(conflicts: Sequence[Conflict]) -> list[str]:
    """Return the paths that the step moves out of the directory."""
    return [item.original if item.relation == "longer" else item.path for item in conflicts]


def describe_conflicts(conflicts: Sequence[Conflict]) -> Incident:
    """Return the incident that reports the conflict copies."""
    more = f" and {len(conflicts) - 1:,} more" if len(conflicts) > 1 else ""
    text = f"A sync tool has left conflict copies: {conflicts[0].path}{more}."
    return Incident("conflict_copies", text, conflicts[0].path)


def compute_impact(conflicts: Sequence[Conflict]) -> Iterator[Impact]:
    """Yield an unknown loss for each log whose copy differs. Two histories are never merged."""
    names = (_classify(item.original) for item in conflicts if item.relation == "differs")
    logs = (item for item in names if item.kind is FileKind.SEGMENT_LOG)
    for topic, partition in dict.fromkeys((item.topic, item.partition) for item in logs):
        if topic != layout.INTERNAL_TOPIC:
            yield Impact(
                topic=topic,
                partition=partition,
                measure="possibly_missing",
                records=None,
                precision="unknown",
            )


def build_step(conflicts: Sequence[Conflict], log_dir: str, target_dir: str | None) -> PlannedStep:
    """Return the step that moves the copies to the new directory ``target_dir``.

    If ``target_dir`` is ``None``, the step has no command.
    """
    longer = [item for item in conflicts if item.relation == "longer"]
    action = "Exclude the directory from the sync tool, and move the conflict copies out of it."
    notes = []
    if longer:
        notes.append(
            f"The longer copy replaces the original for {format_quantity(len(longer), 'file')}."
        )
    if differing := [item.path for item in conflicts if item.relation == "differs"]:
        more = f" and {len(differing) - 1:,} more" if len(differing) > 1 else ""
        notes.append(
            f"Keep the copies, because some contents of {differing[0]}{more} are missing from the "
            "directory. `inspect-db dump` shows the contents."
        )
    if target_dir is None:
        return PlannedStep("repair", action).with_notes("after", *notes)
    folders: dict[str, list[str]] = defaultdict(list)
    for path in list_files_to_move(conflicts):
        folders[quote(os.path.join(target_dir, os.path.dirname(path)))].append(quote(path))
    commands = [f"mkdir -p {' '.join(folders)}", f"cd {quote(log_dir)}"]
    commands += [f"mv -bt {folder} -- {' '.join(paths)}" for folder, paths in folders.items()]
    commands += [f"mv -T -- {quote(item.path)} {quote(item.original)}" for item in longer]
    return PlannedStep("repair", action, f"({' && '.join(commands)})").with_notes("after", *notes)


def _classify(path: str) -> layout.ParsedName:
    return layout.classify(tuple(path.split("/")), directory=False)
