"""The conflict copies that sync tools leave beside the files of a broker, and one step for all.

A tool does not know which version is right, so the contents decide. A log or journal only grows: a
copy that continues its original takes its place, and all other copies leave the directory.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import counted
from cursus.layout import FileClass, FileKind
from cursus.replay.interfaces import Evidence
from inspect_db.check.assessment import Impact, Incident, Step

_BEFORE_ENDING: Final = r"(?=\.[^.]*$|$)"
#: Syncthing; ownCloud; Dropbox, Nextcloud and Seafile, in several languages; Resilio.
_MARKED: Final = re.compile(
    r"\.sync-conflict-[0-9]{8}-[0-9]{6}(-[A-Z0-9]{7})?|_conflict-[0-9]{8}-[0-9]{6}"
    r"| ?\([^()]*(?i:[ck]onfli)[^()]*(\([0-9]+\))?\)|\.Conflict[0-9]*"
)
#: Google Drive and iCloud add a number, and OneDrive the name of a computer.
_NUMBERED: Final = re.compile(rf"( \([0-9]+\)| [0-9]+|-[A-Z][\w'’ -]*){_BEFORE_ENDING}")
_STRAY: Final = frozenset({FileKind.UNKNOWN, FileKind.NONCANONICAL_LOG})
_GROWING: Final = frozenset({FileKind.SEGMENT_LOG, FileKind.JOURNAL, FileKind.AGGREGATE_SNAPSHOTS})
_CHUNK: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Conflict:
    """A ``spare`` copy has nothing of its own, and a ``longer`` one continues its original."""

    path: str
    original: str
    relation: Literal["spare", "longer", "differs"]


def named_like_copies(evidence: Evidence) -> dict[str, str]:
    """The path of each conflict copy, with that of its original. No file is read."""
    found = {}
    for entry in evidence.entries:
        if entry.type != "file" or entry.kind not in _STRAY:
            continue
        folder, name = os.path.split(entry.path)
        marked = _MARKED.search(name)
        original = os.path.join(folder, (_MARKED if marked else _NUMBERED).sub("", name))
        # People also add numbers to names, so these count only beside their original.
        if _name(original).kind not in _STRAY and (marked or evidence.get(original)):
            found[entry.path] = original
    return found


def compared(evidence: Evidence, renamed: Collection[str]) -> list[Conflict]:
    """Compare each copy with its original. Without one, a file in ``renamed`` takes its place."""
    copies: dict[str, list[str]] = defaultdict(list)
    for path, original in named_like_copies(evidence).items():
        if evidence.get(original) is not None or path not in renamed:
            copies[original].append(path)
    found = []
    for original, paths in copies.items():
        kind, best = _name(original).kind, original
        precious = layout.file_class(kind) in {FileClass.AUTHORITATIVE, FileClass.CLIENT_DATA}
        for path in paths if kind in _GROWING else ():
            if _begins(evidence, path, best) and not _begins(evidence, best, path):
                best = path
        for path in paths:
            if path == best:
                found.append(Conflict(path, original, "longer"))
            elif precious and not _begins(evidence, best, path):
                found.append(Conflict(path, original, "differs"))
            else:
                found.append(Conflict(path, original, "spare"))
    return found


def leaving(conflicts: Sequence[Conflict]) -> list[str]:
    """The files that the step moves out of the directory."""
    return [it.original if it.relation == "longer" else it.path for it in conflicts]


def incident(conflicts: Sequence[Conflict]) -> Incident:
    """What has happened."""
    more = f" and {len(conflicts) - 1:,} more" * (len(conflicts) > 1)
    text = f"A sync tool has left conflict copies: {conflicts[0].path}{more}."
    return Incident("conflict_copies", text)


def impact(conflicts: Sequence[Conflict]) -> Iterator[Impact]:
    """A log that differs may have records of another history, which must never be merged."""
    names = (_name(it.original) for it in conflicts if it.relation == "differs")
    logs = (it for it in names if it.kind is FileKind.SEGMENT_LOG)
    for topic, partition in dict.fromkeys((it.topic, it.partition) for it in logs):
        if topic != layout.INTERNAL_TOPIC:
            yield Impact(
                topic=topic,
                partition=partition,
                measure="possibly_missing",
                records=None,
                precision="unknown",
            )


def step(conflicts: Sequence[Conflict], log_dir: str, aside: str | None) -> Step:
    """Move the copies to the new folder ``aside``. Without one, the step has no command."""
    longer = [item for item in conflicts if item.relation == "longer"]
    text = "Exclude the directory from the sync tool, and move the conflict copies out of it."
    if longer:
        text += f" The longer copy replaces the original for {counted(len(longer), 'file')}."
    if differing := [item.path for item in conflicts if item.relation == "differs"]:
        more = f" and {len(differing) - 1:,} more" * (len(differing) > 1)
        text += (
            f" Keep the copies, because some contents of {differing[0]}{more} are missing from the "
            "directory. `inspect-db dump` shows the contents."
        )
    if aside is None:
        return Step(text)
    folders: dict[str, list[str]] = defaultdict(list)
    for path in leaving(conflicts):
        folders[quote(os.path.join(aside, os.path.dirname(path)))].append(quote(path))
    commands = [f"mkdir -p {' '.join(folders)}", f"cd {quote(log_dir)}"]
    commands += [f"mv -bt {folder} -- {' '.join(paths)}" for folder, paths in folders.items()]
    commands += [f"mv -T -- {quote(item.path)} {quote(item.original)}" for item in longer]
    return Step(text, f"({' && '.join(commands)})")


def _name(path: str) -> layout.Name:
    return layout.classify(tuple(path.split("/")), directory=False)


def _begins(evidence: Evidence, path: str, start: str) -> bool:
    """Does the file ``path`` begin with the whole file ``start``? False if either is unreadable."""
    try:
        with evidence.open(path) as whole, evidence.open(start) as part:
            return all(
                part.pread(_CHUNK, at) == whole.pread(min(_CHUNK, part.size - at), at)
                for at in range(0, part.size, _CHUNK)
            )
    except OSError:
        return False
