"""Check a log directory until the findings are certain. Every command does this.

A walk shows the state of the directory at one moment (``listing``), even while a broker is running.
But the broker may be in the middle of a change, for example between creating a topic's directory
and declaring the topic. A *concern* is a finding that reports a refusal, a repair or missing data.
A concern is certain only in one of these cases:

- No broker uses the directory, and the relevant files are unchanged after the check.
- A second complete check, at least :data:`APART` seconds later, has the same result, and the
  relevant files are unchanged.

Growing logs and new segments do not count as changes, because earlier records stay the same. After
:data:`LOOKS` checks without a certain result, the verdict is "undetermined".

Source: docs/spec/README.md, decision 38.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final, TypeVar

from cursus import layout
from cursus.console.progress import stage
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.location import Archived, Location
from cursus.evidence.inventory import InventoryError
from cursus.evidence.parallel_scan import plan
from cursus.findings import CLAIMS_A_FAULT, Finding, finding
from cursus.layout import FileClass, FileKind
from cursus.replay import partial
from cursus.replay.interfaces import Entry
from cursus.replay.plan import Plan, reconsidered
from cursus.replay.startup_config import StartupConfig

#: Maximum number of checks of a directory that keeps changing.
LOOKS: Final = 8
#: Minimum seconds between two checks that must agree. Some changes by a broker have several steps,
#: with an fsync after each step. Within this time, the broker either finishes such a change or
#: modifies another file.
APART: Final = 1.0

_CHANGED: Final = "file_changed_while_reading"
_CHECKING: Final = "checking"

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Concern:
    """A finding that must be certain: its ``code`` or message, and where it was found."""

    path: str
    code: str
    position: int | None = None


class LookAgain(Exception):
    """The findings are not certain yet. Check the directory again."""


#: The identity and the size of a file.
Stamp = tuple[tuple[object, ...], int]


class Looks:
    """Stores the results of earlier checks of a directory."""

    def __init__(self) -> None:
        self._left = LOOKS
        self._first_seen: dict[Concern, tuple[float, dict[str, Stamp]]] = {}

    def doubtful(self, evidence: LogDirectory, concerns: Iterable[Concern]) -> Collection[Concern]:
        """Return the ``concerns`` that are still uncertain after the last check.

        Raises :class:`LookAgain` if another check can help.
        """
        paths = _shared_paths(evidence, concerns)
        found = {path: _what_matters(evidence, path) for path in set(paths.values())}
        if not found:
            return ()
        if evidence.in_use is False and _unchanged_since(evidence, found):
            return ()
        now = time.monotonic()
        before, self._first_seen = self._first_seen, {}
        doubtful = []
        for item, path in paths.items():
            stamps = found[path]
            since, earlier = before.get(item, (now, stamps))
            if not _only_grown(earlier, stamps):
                since = now
            self._first_seen[item] = since, stamps
            if now - since < APART or item.code == _CHANGED:
                doubtful.append(item)
        self._left -= 1
        if doubtful and self._left:
            raise LookAgain
        return doubtful


def until_certain(look: Callable[[Looks], T]) -> T:
    """Call ``look`` repeatedly until it no longer raises :class:`LookAgain`."""
    looks = Looks()
    with stage(_CHECKING):
        while True:
            try:
                return look(looks)
            except LookAgain:
                time.sleep(APART)


def _bytes_to_check(evidence: LogDirectory) -> int:
    """The bytes of all logs and of the journal. A backup is also read for its checksums."""
    kinds = {FileKind.SEGMENT_LOG, FileKind.JOURNAL}
    total = sum(entry.size for entry in evidence.entries if entry.kind in kinds)
    return 2 * total if evidence.get(layout.CHECKSUM_LIST) else total


# -- startup plan ------------------------------------------------------------------


@contextmanager
def judged(
    log_dir: str | Location, config: StartupConfig | None = None, as_of: int = 0
) -> Iterator[tuple[LogDirectory, Plan]]:
    """Open a log directory, and yield it with its startup plan.

    Raises ``LogDirectoryError``.
    """

    def look(looks: Looks) -> tuple[LogDirectory, Plan]:
        evidence = LogDirectory.at(log_dir)
        try:
            with stage(_CHECKING, _bytes_to_check(evidence)):
                return evidence, settled(plan(evidence, config, as_of), evidence, looks)
        except BaseException:
            evidence.close()
            raise

    evidence, found = until_certain(look)
    with evidence:
        yield evidence, found


def settled(found: Plan, evidence: LogDirectory, looks: Looks) -> Plan:
    """Return the plan. If a concern is uncertain, the verdict becomes ``undetermined``.

    Raises :class:`LookAgain` if another check can help.
    """
    if evidence.location.topic is not None:
        found = partial.of_one_topic(found, evidence.location.topic)
    if evidence.location.archived is not None:
        return _of_archive(found, evidence.location.archived)  # nobody changes an unpacked copy
    concerns = {
        _concern(item)
        for step in found.steps
        for item in step.findings
        if _needs_confirmation(item)
    }
    doubtful = looks.doubtful(evidence, concerns)
    if not doubtful:
        return found

    def doubt(item: Finding) -> Finding:
        if not _needs_confirmation(item) or item.code == _CHANGED or _concern(item) not in doubtful:
            return item
        text = f"the last of {LOOKS} looks found {item.code}, but the directory kept changing"
        return finding(_CHANGED, item.path, message=text, step=item.step)

    # Some of these findings may be wrong, so it is unknown what the broker would do.
    return replace(reconsidered(found, doubt), openings=(), commits=())


def _of_archive(found: Plan, archived: Archived) -> Plan:
    """The lock of an unpacked copy is always free, which says nothing about the original."""
    if archived.omitted:
        found = partial.of_incremental(found, archived.omitted)
    signs = [finding("archived_while_written", "", message=archived.written)] * archived.proven
    return replace(found, in_use=None, findings=(*found.findings, *signs))


def _needs_confirmation(item: Finding) -> bool:
    return item.effect in CLAIMS_A_FAULT or item.code == _CHANGED


def _concern(item: Finding) -> Concern:
    return Concern(item.path, item.code, item.position)


# -- reports -------------------------------------------------------------------------


def reported(
    log_dir: str,
    report: Callable[[LogDirectory], T],
    concerns: Callable[[T], Iterable[Concern]],
) -> T:
    """Return the result of ``report`` when all its concerns are certain.

    Raises ``LogDirectoryError`` and the ``InventoryError`` of ``report``. If the concerns remain
    uncertain, raises ``InventoryError`` with the code ``file_changed_while_reading``.
    """

    def look(looks: Looks) -> T | InventoryError:
        with LogDirectory.at(log_dir) as evidence:
            found: T | InventoryError
            try:
                with stage(_CHECKING, _bytes_to_check(evidence)):
                    found = report(evidence)
                against = list(concerns(found))
            except InventoryError as error:
                found, against = error, [Concern("", str(error))]
            if looks.doubtful(evidence, against):
                raise InventoryError(
                    _CHANGED,
                    f"{evidence.log_dir} kept changing during {LOOKS} looks; "
                    "stop the broker, or inspect a snapshot, and look again",
                )
            return found

    found = until_certain(look)
    if isinstance(found, InventoryError):
        raise found
    return found


# -- relevant changes ----------------------------------------------------------------


def _shared_paths(evidence: LogDirectory, concerns: Iterable[Concern]) -> dict[Concern, str]:
    """Return a path for each concern. All logs of a partition share one, because the same files
    matter for them. An older partition can have thousands of logs, each with a finding.
    """
    first: dict[tuple[str | None, int], str] = {}
    paths = {}
    for item in concerns:
        about, paths[item] = evidence.get(item.path), item.path
        if about is None or about.partition is None:
            continue
        if layout.file_class(about.kind) is FileClass.AUTHORITATIVE:
            paths[item] = first.setdefault((about.topic, about.partition), item.path)
    return paths


def _what_matters(evidence: LogDirectory, path: str) -> dict[str, Stamp]:
    """Return the names and identities of the files on which a concern about ``path`` depends.

    For a file of a partition, these are the authoritative files of that partition. For any other
    path, they are the manifest, the topic directories, and the authoritative files of the topic.
    """
    about = evidence.get(path)
    topic = path.partition("/")[0]
    siblings = evidence.children(topic)
    if about is not None and about.partition is not None:
        siblings = [item for item in siblings if item.partition == about.partition]
        found = []
    else:
        found = [
            item
            for item in evidence.children("")
            if item.kind in {FileKind.TOPIC_MANIFEST, FileKind.TOPIC_DIRECTORY}
        ]
    found += [item for item in siblings if layout.file_class(item.kind) is FileClass.AUTHORITATIVE]
    if about is not None:
        found.append(about)
    return {item.path: _stamp(item) for item in found}


def _stamp(entry: Entry) -> Stamp:
    identity: tuple[object, ...] = (entry.type, entry.dev, entry.ino)
    if entry.kind in {FileKind.SEGMENT_LOG, FileKind.JOURNAL}:
        return identity, entry.size
    if entry.type == "directory":
        return identity, 0
    return (*identity, entry.size, entry.mtime_ns, entry.ctime_ns), 0


def _only_grown(before: Mapping[str, Stamp], now: Mapping[str, Stamp]) -> bool:
    """Are these the same files, apart from new records and segments?"""
    for path, (identity, size) in before.items():
        if path not in now or now[path][0] != identity or now[path][1] < size:
            return False
    last = max(filter(layout.is_log_name, before), default="")
    return all(layout.is_log_name(path) and path > last for path in now.keys() - before.keys())


def _unchanged_since(evidence: LogDirectory, found: Mapping[str, Mapping[str, Stamp]]) -> bool:
    """Is the directory still unused, and are all relevant files unchanged?"""
    try:
        with LogDirectory.at(evidence.location) as again:
            return again.in_use is False and all(
                _what_matters(again, path) == stamps for path, stamps in found.items()
            )
    except LogDirectoryError:
        return False
