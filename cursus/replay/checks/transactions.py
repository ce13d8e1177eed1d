"""Read the last state of every transactional ID from the journal (step 4 of ``startup``).

This module turns the result of ``journal_scan`` into findings. It also has the rules by which the
broker expires transactions, and removes a topic from them. A *tombstone* is what remains of an
expired transaction. *Later* means written by a later upstream release.

A *finding* is a reported problem or fact, and its ``effect`` says what a broker does about it at
startup. A *frame* is one entry of the journal, and a *torn tail* is an unfinished last frame.
*Staged* records and offsets are those that the journal holds for a transaction. ``evidence`` gives
read-only access to the log directory.

Source: docs/spec/journal.md, sections 2, 2.5 and 4; docs/spec/README.md, decisions 3, 10 and 32.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from msgspec import structs

from cursus import layout
from cursus.console.display import shorten
from cursus.console.terminal import counted
from cursus.findings import Finding, FormatError, Lost, finding
from cursus.formats.json.canonical import UINT64
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.journal import Transaction
from cursus.replay.checks.journal_commits import GroupCommits
from cursus.replay.checks.journal_scan import (
    JournalFrame,
    JournalScan,
    import_problem,
    scan_journal,
)
from cursus.replay.finding_limits import not_a_file
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.startup_config import DEFAULT_EXPIRATION_MS

#: Expiry time that means "never". It is later than any valid time.
NEVER: Final = 2**127
#: States of unfinished transactions. Their topics and groups are still needed.
UNDER_WAY: Final = frozenset({"open", "committing"})


@dataclass(frozen=True, slots=True)
class JournalReplay:
    """The result of reading the transaction journal.

    ``transactions`` contains the last accepted state of each transactional ID, including
    tombstones. ``positions`` contains the position of the last frame of each ID. ``complete`` is
    False if later states may be unreadable because of a problem that the broker does not repair.
    ``cut`` is the position and length of a torn tail. ``salvage`` has the valid frames after
    damage. ``live`` is True if a broker was using the directory. Markers for the latest decisions
    may then be missing, because the logs were read before the journal.
    """

    present: bool
    complete: bool
    size: int
    frames: tuple[JournalFrame, ...]
    salvage: tuple[JournalFrame, ...]
    transactions: dict[str, Transaction]
    findings: tuple[Finding, ...]
    cut: tuple[int, int] | None
    positions: dict[str, int] = field(default_factory=dict)
    later_versions: tuple[int, ...] = ()
    live: bool = False
    #: Has every frame of a later release's journal been read?
    later_complete: bool = False
    #: What all frames prove about each group, also those after damage. Empty for a later release.
    commits: dict[str, GroupCommits] = field(default_factory=dict)

    def decision(self, transactional_id: str, epoch: int) -> str | None:
        """Return the state of a transaction, or ``None`` if it is unknown or has expired."""
        state = self.transactions.get(transactional_id)
        return None if state is None or state.expired else self.state_of(transactional_id, epoch)

    def state_of(self, transactional_id: str, epoch: int) -> str | None:
        """Return the state of a transaction, or ``None`` if it is unknown.

        For a tombstone, this is the state before the transaction expired.
        """
        state = self.transactions.get(transactional_id)
        return None if state is None or state.epoch != epoch else state.state

    def of(self, transactional_id: str) -> dict[str, Any]:
        """Return the fields of a finding that identify a transaction and its last frame."""
        return {
            "path": layout.JOURNAL,
            "position": self.positions.get(transactional_id),
            "transactional_id": transactional_id,
            "epoch": self.transactions[transactional_id].epoch,
        }


def _make_empty_replay(present: bool, complete: bool, findings: Iterable[Finding]) -> JournalReplay:
    return JournalReplay(present, complete, 0, (), (), {}, tuple(findings), None)


def replay_journal(evidence: Evidence, *, outline: bool = False) -> JournalReplay:
    """Read and check the journal, without comparing it with other files.

    With ``outline``, finished transactions do not keep the content of their records.
    """
    path = layout.JOURNAL
    entry = evidence.get(path)
    if entry is None:
        return _make_empty_replay(False, True, ())
    if entry.type != "file":
        text = not_a_file("the transaction journal", entry.type)
        return _make_empty_replay(
            True, False, (finding("journal_not_regular", path, message=text),)
        )
    try:
        with evidence.open(path) as source:
            # A running broker may have compacted the journal since the directory was listed.
            size = source.size if evidence.in_use else entry.size
            scan = scan_journal(source, size, outline=outline)
            # Profile "B" also accepts the frame versions of later releases.
            later = scan_journal(source, size, "B", outline=outline) if _is_later(scan) else None
    except UnreadableError as error:
        return _make_empty_replay(True, False, (replace(error.finding, step=4),))
    except OSError as error:
        text = f"cannot be read: {error.strerror or error}"
        return _make_empty_replay(
            True, False, (finding("file_unreadable", path, message=text, step=4),)
        )
    findings: list[Finding] = []
    cut = None
    if scan.problem is not None and scan.problem.repair and evidence.in_use:
        findings.append(_report_write_in_progress(scan))
    elif scan.problem is not None:
        findings.append(problem_finding(scan))
        if scan.problem.repair:
            cut = (scan.problem.position, scan.size - scan.problem.position)
    findings.extend(_report_unknown_fields(later.frames if later else scan.frames))
    if later is not None:
        if later.problem is not None:
            # This broker never reads this far, so it does not repair anything.
            findings.append(replace(problem_finding(later), effect="refuses"))
        findings.extend(_check_manifest_file(evidence, later))
    findings.extend(_check_states(scan))
    complete = scan.problem is None or scan.problem.repair
    frames = later.frames if later is not None else scan.frames
    return JournalReplay(
        present=True,
        complete=complete,
        size=scan.size,
        frames=tuple(frames),
        salvage=tuple(scan.salvage) if later is None else tuple(later.salvage),
        transactions=dict(sorted((later or scan).latest.items())),
        findings=tuple(findings),
        cut=cut,
        positions=scan.positions,
        later_versions=tuple(sorted({f.version for f in frames if f.version != 1})),
        live=bool(evidence.in_use),
        later_complete=later is not None and later.problem is None,
        commits=scan.commits if later is None else {},
    )


def _is_later(scan: JournalScan) -> bool:
    """Did the scan stop at a frame version of a later release?"""
    problem = scan.problem
    return (
        problem is not None
        and problem.code == "journal_version_unsupported"
        and problem.version in {2, 3}
    )


def problem_finding(scan: JournalScan) -> Finding:
    """Return the finding about the problem that stopped a scan of the journal."""
    problem = scan.problem
    assert problem is not None
    left = scan.size - problem.position
    facts: dict[str, object] = {}
    if problem.found_length is not None:
        facts["found_length"] = problem.found_length
    if problem.code == "journal_version_unsupported" and (problem.version or 0) > 1:
        facts["later_format"] = f"journal version {problem.version}"
    message = problem.message
    if scan.salvage and not problem.repair and problem.code != "journal_corrupt_non_tail":
        message += f". {counted(len(scan.salvage), 'complete frame')} can be read after this point"
    if problem.code == "file_changed_while_reading":
        return finding(problem.code, layout.JOURNAL, position=problem.position, step=4)
    item = finding(
        problem.code,
        layout.JOURNAL,
        position=problem.position,
        length=left,
        message=message,
        effect="repairs" if problem.repair else "refuses",
        severity="warning" if problem.repair else "error",
        step=4,
        lost=Lost(bytes=left),
        **facts,
    )
    return item if problem.action is None else replace(item, action=problem.action)


def _report_write_in_progress(scan: JournalScan) -> Finding:
    """Report an incomplete last frame that a running broker may still be writing."""
    problem = scan.problem
    assert problem is not None
    return finding(
        "write_in_progress",
        layout.JOURNAL,
        position=problem.position,
        length=scan.size - problem.position,
        message=f"{problem.message}. A broker is using the directory and may be writing this frame",
        step=4,
    )


def _report_unknown_fields(frames: Sequence[JournalFrame]) -> Iterable[Finding]:
    for frame in frames:
        if frame.version == 2 and frame.unknown_members:
            names = ", ".join(shorten(n) for n in frame.unknown_members[:5])
            yield finding(
                "journal_envelope_unknown_member",
                layout.JOURNAL,
                position=frame.position,
                length=frame.length,
                message="a frame of version 2 has members that this release does not know: "
                f"{names}",
            )
            return


def _check_manifest_file(evidence: Evidence, scan: JournalScan) -> Iterable[Finding]:
    """Check the journal manifest, a summary file that later releases write."""
    path = layout.JOURNAL_MANIFEST
    entry = evidence.get(path)
    if entry is None:
        yield finding("journal_manifest_missing", path)
        return
    try:
        manifest = tj.decode_manifest(evidence.read(path, 1 << 20))
    except UnreadableError as error:
        yield error.finding
        return
    except FormatError as error:
        yield finding(error.code, path, position=error.position, message=error.message)
        return
    code = judge_manifest(manifest, scan)
    if code is not None:
        yield finding(code, path)


def judge_manifest(manifest: tj.JournalManifest, scan: JournalScan) -> str | None:
    """Check the journal manifest. Returns the code of the first failed check, or ``None``.

    Source: docs/spec/journal.md, section 1.10.
    """
    if not manifest.checksum_ok:
        return "journal_manifest_checksum_mismatch"
    stated = (
        manifest.version,
        manifest.journal_size,
        manifest.record_count,
        manifest.latest_transactions,
        manifest.next_producer_epoch,
        manifest.has_producer_epoch_watermark,
    )
    actual = (
        1,
        scan.size,
        len(scan.frames),
        len(scan.latest),
        scan.next_epoch,
        scan.watermark is not None,
    )
    if stated != actual:
        return "journal_manifest_stale"
    unused = not scan.latest and scan.next_epoch == 0
    if manifest.state != ("unused" if unused else "active"):
        return "journal_manifest_state_mismatch"
    return None


def _check_states(scan: JournalScan) -> Iterable[Finding]:
    """Report each transaction whose last state is invalid."""
    for name in sorted(scan.latest, key=layout.name_order):
        problem = import_problem(scan.latest[name])
        if problem is not None:
            code, text = problem
            yield finding(
                code,
                layout.JOURNAL,
                position=scan.positions[name],
                message=f'transaction "{shorten(name)}": {text}',
                step=4,
                transactional_id=name,
            )


def expire(
    states: Mapping[str, Transaction], now: int, expiration_ms: int
) -> tuple[dict[str, Transaction], tuple[str, ...]]:
    """Expire old transactions. Returns the new states and the changed transactional IDs.

    A finished transaction becomes a tombstone, and an old tombstone is removed. If the revision of
    a transaction cannot be incremented, the transaction is not changed (docs/spec/README.md,
    decision 59). ``now`` is in nanoseconds since 0001-01-01T00:00:00Z.
    """
    kept = dict(states)
    changed = []
    cleared = {"messages": [], "offsets": [], "ready": False, "expired": True}
    for name in sorted(states, key=layout.name_order):
        state = states[name]
        if now < expires_at(state, expiration_ms):
            continue
        if state.expired:
            del kept[name]
        elif state.revision < UINT64[1]:
            kept[name] = _with_next_revision(state, **cleared, updated_at=now)
        else:
            continue
        changed.append(name)
    return kept, tuple(changed)


def expires_at(state: Transaction, expiration_ms: int) -> int:
    """Return the time at which a transaction or tombstone expires.

    Source: docs/spec/journal.md, section 2.5.
    """
    if state.state not in tj.FINISHED and not state.expired:
        return NEVER
    period = (expiration_ms if expiration_ms > 0 else DEFAULT_EXPIRATION_MS) * 1_000_000
    return state.updated_at + period + 1


def refers_to(state: Transaction, topic: str) -> bool:
    """Does the transaction have staged records or offsets for ``topic``?"""
    return topic in state.topics()


def without_topic(state: Transaction, topic: str) -> Transaction:
    """Remove the staged records and offsets for ``topic`` from a transaction.

    Raises :class:`FormatError` ``counter_exhausted`` if the revision cannot be incremented.
    """
    if not refers_to(state, topic):
        return state
    if state.revision >= UINT64[1]:
        raise FormatError(
            "counter_exhausted", f'the revision of "{state.id}" cannot be incremented'
        )
    changed = _with_next_revision(
        state,
        messages=[item for item in state.messages if item.topic != topic],
        offsets=[item for item in state.offsets if item.topic != topic],
    )
    return tj.summarize_finished(changed) if tj.is_summarized(state) else changed


def _with_next_revision(state: Transaction, **values: object) -> Transaction:
    """Return ``state`` with changed values and the next revision."""
    return structs.replace(state, revision=state.revision + 1, **values)
