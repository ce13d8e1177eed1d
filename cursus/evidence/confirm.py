"""Repeat the check of a log directory until its findings are confirmed.

Every command that reports on a log directory uses this module, because a broker may be writing.
A listing (``fs.listing``) tries to show the state of the directory at one moment, even then. But
that can fail, and the broker may be in the middle of a change, for example between creating a
topic's directory and declaring the topic. A *concern* is a finding that reports a refusal, a
repair, missing data or a sign of loss (``losses.select_claims``). A concern is confirmed only in
one of these cases:

- No broker uses the directory, and the relevant files are unchanged after the check.
- A second complete check, at least :data:`RETRY_SECONDS` seconds later, has the same result, and
  the relevant files are unchanged.
- It is a sign of loss, and all :data:`MAX_ATTEMPTS` checks have found it. Otherwise the changes of
  short-lived topics, or retention, could hide a loss for good.

Growing logs and new segments do not count as changes, because earlier records stay the same. After
:data:`MAX_ATTEMPTS` checks without a confirmed result, the verdict is "undetermined".

There are two entry points. :func:`open_and_check` runs the startup check, and returns its result,
the ``Plan``. :func:`confirmed_report` runs any other function. In each attempt, both list the
directory again (as ``evidence``), and pass their concerns to
:meth:`CheckAttempts.confirm_or_retry`. That method raises :class:`RetryCheck` to start the next
attempt.

Source: docs/spec/README.md, decision 38.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from cursus import layout
from cursus.catalogue.findings import Finding, finding
from cursus.console.progress import stage
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.location import Archived, Location
from cursus.evidence.inventory import InventoryError
from cursus.evidence.parallel_scan import plan
from cursus.layout import FileClass, FileKind
from cursus.replay import partial
from cursus.replay.interfaces import Entry
from cursus.replay.losses import find_signs_of_loss, select_claims
from cursus.replay.plan import Plan, replace_findings
from cursus.replay.startup_config import StartupConfig

#: Maximum number of checks of a directory that keeps changing.
MAX_ATTEMPTS: Final = 8
#: Minimum seconds between two checks that must agree. Some changes by a broker have several steps,
#: with an fsync after each step. Within this time, the broker either finishes such a change or
#: modifies another file.
RETRY_SECONDS: Final = 1.0

#: The code that takes the place of a finding which stays unconfirmed.
UNCONFIRMED: Final = "file_changed_while_reading"
_CHECKING: Final = "checking"


@dataclass(frozen=True, slots=True)
class Concern:
    """A finding that needs confirmation: its ``code`` or message, and where it was found.

    ``subject`` tells apart the findings about several groups or partitions at one place.
    """

    path: str
    code: str
    position: int | None = None
    subject: tuple[object, ...] = ()
    is_sign: bool = False


class RetryCheck(Exception):
    """The findings are not confirmed yet. Check the directory again."""


class _FileStamp(NamedTuple):
    """What must stay the same about a file, and for an append-only file its size."""

    identity: tuple[object, ...]
    growing_size: int = 0


class CheckAttempts:
    """Remembers when each concern was first seen, and how many attempts are left."""

    def __init__(self) -> None:
        self._attempts_left = MAX_ATTEMPTS
        # For each concern: when it was first seen, and the latest stamps of its relevant files.
        self._first_seen: dict[Concern, tuple[float, dict[str, _FileStamp]]] = {}
        self._always_seen: set[Concern] = set()

    def confirm_or_retry(
        self, evidence: LogDirectory, concerns: Iterable[Concern]
    ) -> Collection[Concern]:
        """Return the ``concerns`` that are still unconfirmed after the last attempt.

        An empty result means that all are confirmed. If some are not and attempts are left, raises
        :class:`RetryCheck`. Each concern has its own clock, which restarts when one of its files
        changes.
        """
        paths = _choose_watched_paths(evidence, concerns)
        stamps_by_path = {
            path: _stamp_relevant_files(evidence, path) for path in set(paths.values())
        }
        if not stamps_by_path:
            return ()
        if evidence.in_use is False and _is_still_unchanged(evidence, stamps_by_path):
            return ()
        now = time.monotonic()
        previous, self._first_seen = self._first_seen, {}
        unconfirmed = []
        for concern, path in paths.items():
            stamps = stamps_by_path[path]
            since, earlier_stamps = previous.get(concern, (now, stamps))
            if not _has_only_grown(earlier_stamps, stamps):
                since = now
            self._first_seen[concern] = since, stamps
            if now - since < RETRY_SECONDS or concern.code == UNCONFIRMED:
                unconfirmed.append(concern)
        self._always_seen = paths.keys() & (self._always_seen if previous else paths)
        self._attempts_left -= 1
        if unconfirmed and self._attempts_left:
            raise RetryCheck
        return {it for it in unconfirmed if not (it.is_sign and it in self._always_seen)}


def retry_until_confirmed[T](check: Callable[[CheckAttempts], T]) -> T:
    """Call ``check`` repeatedly until it no longer raises :class:`RetryCheck`."""
    attempts = CheckAttempts()
    with stage(_CHECKING):
        while True:
            try:
                return check(attempts)
            except RetryCheck:
                time.sleep(RETRY_SECONDS)


def _bytes_to_check(evidence: LogDirectory) -> int:
    """Estimate the bytes that a check reads. A backup is read twice, once for its checksums."""
    kinds = {FileKind.SEGMENT_LOG, FileKind.JOURNAL}
    total = sum(entry.size for entry in evidence.entries if entry.kind in kinds)
    return 2 * total if evidence.get(layout.CHECKSUM_LIST) else total


# -- startup plan ------------------------------------------------------------------


@contextmanager
def open_and_check(
    log_dir: str | Location,
    config: StartupConfig | None = None,
    as_of: int = 0,
    *,
    for_writer: bool = False,
) -> Iterator[tuple[LogDirectory, Plan]]:
    """Open a log directory, and yield it with its confirmed startup plan.

    Raises ``LogDirectoryError``.
    """

    def check(attempts: CheckAttempts) -> tuple[LogDirectory, Plan]:
        evidence = LogDirectory.at(log_dir)
        try:
            with stage(_CHECKING, _bytes_to_check(evidence)):
                checked = plan(evidence, config, as_of, for_writer=for_writer)
                return evidence, confirmed_plan(checked, evidence, attempts)
        except BaseException:
            evidence.close()
            raise

    evidence, confirmed = retry_until_confirmed(check)
    with evidence:
        yield evidence, confirmed


def confirmed_plan(startup_plan: Plan, evidence: LogDirectory, attempts: CheckAttempts) -> Plan:
    """Confirm a plan. If a concern stays unconfirmed, the verdict becomes ``undetermined``.

    Raises :class:`RetryCheck` if another check can help.
    """
    if evidence.location.topic is not None:
        startup_plan = partial.restrict_to_topic(startup_plan, evidence.location.topic)
    if evidence.location.archived is not None:
        # Nobody changes an unpacked copy, so it needs no confirmation.
        return _adjust_for_archive(startup_plan, evidence.location.archived)
    concerns = _collect_concerns(startup_plan.findings)
    unconfirmed = attempts.confirm_or_retry(evidence, concerns.values())
    if not unconfirmed:
        return startup_plan

    def mark_if_unconfirmed(item: Finding) -> Finding:
        if item.code == UNCONFIRMED or concerns.get(id(item)) not in unconfirmed:
            return item
        text = (
            f"the last of {MAX_ATTEMPTS} looks found {item.code}, but the directory kept changing"
        )
        return finding(UNCONFIRMED, item.path, message=text, step=item.step)

    # Some of these findings may be wrong, so it is unknown what the broker would do. Drop the file
    # changes (``openings``) and the commits that were planned for its startup.
    return replace(replace_findings(startup_plan, mark_if_unconfirmed), openings=(), commits=())


def _adjust_for_archive(startup_plan: Plan, archived: Archived) -> Plan:
    """Adjust the plan of an unpacked archive for omitted files and for writes during archiving.

    The lock of an unpacked directory is always free, so it is unknown whether a broker is running.
    """
    if archived.omitted:
        startup_plan = partial.restrict_to_incremental(startup_plan, archived.omitted)
    warnings = []
    if archived.is_write_proven:  # the times in the archive prove that a broker was writing
        warnings.append(finding("archived_while_written", "", message=archived.write_evidence))
    return replace(startup_plan, in_use=None, findings=(*startup_plan.findings, *warnings))


def _collect_concerns(findings: Sequence[Finding]) -> dict[int, Concern]:
    """Return the concerns by the ``id`` of their findings."""
    signs = set(map(id, find_signs_of_loss(findings)))
    return {
        id(item): Concern(
            item.path,
            item.code,
            item.position,
            subject=tuple(map(item.detail.get, ("topic", "partition", "group"))),
            is_sign=id(item) in signs,
        )
        for item in (*select_claims(findings), *(it for it in findings if it.code == UNCONFIRMED))
        if item.step  # the others are about files that a healthy broker neither writes nor reads
    }


# -- reports -------------------------------------------------------------------------


def confirmed_report[T](
    log_dir: str,
    report: Callable[[LogDirectory], T],
    concerns: Callable[[T], Iterable[Concern]],
) -> T:
    """Return the result of ``report`` when all its concerns are confirmed.

    Raises ``LogDirectoryError`` and the ``InventoryError`` of ``report``. If the concerns remain
    unconfirmed, raises ``InventoryError`` with the code ``file_changed_while_reading``.
    """

    def check(attempts: CheckAttempts) -> T | InventoryError:
        with LogDirectory.at(log_dir) as evidence:
            result: T | InventoryError
            try:
                with stage(_CHECKING, _bytes_to_check(evidence)):
                    result = report(evidence)
                pending = list(concerns(result))
            except InventoryError as error:
                result, pending = error, [Concern("", str(error))]
            if attempts.confirm_or_retry(evidence, pending):
                raise InventoryError(
                    UNCONFIRMED,
                    f"{evidence.log_dir} kept changing during {MAX_ATTEMPTS} looks; "
                    "stop the broker, or inspect a snapshot, and look again",
                )
            return result

    result = retry_until_confirmed(check)
    if isinstance(result, InventoryError):
        raise result
    return result


# -- relevant changes ----------------------------------------------------------------


def _choose_watched_paths(
    evidence: LogDirectory, concerns: Iterable[Concern]
) -> dict[Concern, str]:
    """Map each concern to the path whose related files must be watched for changes.

    All logs of a partition depend on the same files, so they share one path. This saves time for a
    partition of an older release, which can have thousands of logs with a finding each.
    """
    first_path: dict[tuple[str | None, int], str] = {}
    paths = {}
    for concern in concerns:
        paths[concern] = concern.path
        entry = evidence.get(concern.path)
        if entry is None or entry.partition is None:
            continue
        if layout.file_class(entry.kind) is FileClass.AUTHORITATIVE:
            paths[concern] = first_path.setdefault((entry.topic, entry.partition), concern.path)
    return paths


def _stamp_relevant_files(evidence: LogDirectory, path: str) -> dict[str, _FileStamp]:
    """Return the names and identities of the files on which a concern about ``path`` depends.

    Only *authoritative* files count, which are those that a broker cannot rebuild. For a file of a
    partition, they are the ones of that partition. For any other path, they are the manifest, the
    topic directories, and the files of the topic.
    """
    entry = evidence.get(path)
    topic = path.partition("/")[0]
    siblings = evidence.children(topic)
    if entry is not None and entry.partition is not None:
        siblings = [item for item in siblings if item.partition == entry.partition]
        relevant = []
    else:
        relevant = [
            item
            for item in evidence.children("")
            if item.kind in {FileKind.TOPIC_MANIFEST, FileKind.TOPIC_DIRECTORY}
        ]
    relevant += [
        item for item in siblings if layout.file_class(item.kind) is FileClass.AUTHORITATIVE
    ]
    if entry is not None:
        relevant.append(entry)
    return {item.path: _stamp_file(item) for item in relevant}


def _stamp_file(entry: Entry) -> _FileStamp:
    identity: tuple[object, ...] = (entry.type, entry.dev, entry.ino)
    if entry.kind in layout.APPENDED_KINDS:
        return _FileStamp(identity, growing_size=entry.size)
    if entry.type == "directory":
        return _FileStamp(identity)
    return _FileStamp((*identity, entry.size, entry.mtime_ns, entry.ctime_ns))


def _has_only_grown(before: Mapping[str, _FileStamp], now: Mapping[str, _FileStamp]) -> bool:
    """Are these the same files, apart from new records and segments?"""
    for path, (identity, size) in before.items():
        if path not in now or now[path].identity != identity or now[path].growing_size < size:
            return False
    # The name of a segment has its zero-padded base offset, so a new one sorts last.
    newest_log = max(filter(layout.is_log_name, before), default="")
    return all(
        layout.is_log_name(path) and path > newest_log for path in now.keys() - before.keys()
    )


def _is_still_unchanged(
    evidence: LogDirectory, stamps_by_path: Mapping[str, Mapping[str, _FileStamp]]
) -> bool:
    """Is the directory still unused, and are all relevant files unchanged?"""
    try:
        with LogDirectory.at(evidence.location) as relisted:
            return relisted.in_use is False and all(
                _stamp_relevant_files(relisted, path) == stamps
                for path, stamps in stamps_by_path.items()
            )
    except LogDirectoryError:
        return False
