"""Choose the few crash states of a trace that are most likely to show a missing sync.

A sync is missing if the engine builds on an operation that a crash can still undo. The state that
shows this best is the operation's *late loss*: the power fails just before the sync that would
make the operation durable, this operation is lost, and everything else is kept. ::

    rename the marker, rename the log, rename the index, (power failure), sync the directory
    lost               kept            kept

A trace repeats the same steps on many files, so a sample has only a few late losses of each kind.
Together they are the states just before each kind of sync, so they also show steps in a wrong
order. A write on which nothing is built is torn instead of lost. Each kind of file also has one
state with zeros in place of a write. Random states at random moments add mixtures of several
losses. ``make test-slow`` takes up to three late losses of a kind if the engine has already
acknowledged, renamed or removed something.
"""

import random
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import NamedTuple

from campaigns.crash.memory import Event, Tree
from campaigns.crash.model import Disk, State, fingerprint, is_optional, list_contents
from campaigns.crash.recording import Recording

SYNCS = frozenset({"fsync", "sync_directory"})


class _LossKind(NamedTuple):
    """A lost operation, the paths that it changes without their digits, and what followed it."""

    operation: str
    paths: tuple[str, ...]
    before_acknowledgement: bool = False
    before_rename_or_removal: bool = False
    before_other_sync: bool = False

    @property
    def is_risky(self) -> bool:
        return self.before_acknowledgement or self.before_rename_or_removal


@dataclass(frozen=True, slots=True)
class Sampler:
    """The size of a sample.

    ``risky`` and ``plain`` count the late losses of each kind. A loss is risky if the engine has
    built on the operation. Its harm can depend on the content of the files, so one is not enough.
    At so many ``moments``, the sample also has a random state.
    """

    risky: int
    plain: int
    moments: int
    seed: int = 0

    def choose_states(self, trace: Sequence[Event], disk: Disk, since: int = 0) -> list[State]:
        """Return distinct states from the moment ``since`` on. The trace is applied to ``disk``."""
        rng = random.Random(self.seed)
        chosen = []
        for kind, states in _find_late_losses(trace, deepcopy(disk), since).items():
            count = self.risky if kind.is_risky else self.plain
            chosen += rng.sample(states, min(count, len(states)))
        moments = range(since, len(trace) + 1)
        drawn = rng.sample(moments, min(self.moments, len(moments)))
        chosen += _draw_states(trace, disk, set(drawn), rng)
        distinct: dict[bytes, State] = {}
        for state in sorted(chosen, key=lambda state: state.first):
            merged = distinct.setdefault(fingerprint(state.tree), State(state.tree, []))
            merged.moments.append(state.first)
        return list(distinct.values())

    def choose_workload_states(self, recording: Recording) -> list[State]:
        return self.choose_states(recording.trace, recording.disk(), _skip_first_start(recording))


#: The samples of ``make test-slow``: of a workload, and of a start that a second crash interrupts.
CI_SAMPLER = Sampler(risky=3, plain=1, moments=4)
STARTUP_SAMPLER = Sampler(risky=1, plain=0, moments=1)


def list_moments_before_syncs(recording: Recording) -> list[int]:
    """Return a moment for each kind of late loss. A kill then leaves that operation unsynced."""
    losses = _find_late_losses(recording.trace, recording.disk(), _skip_first_start(recording))
    return sorted({states[-1].first for states in losses.values()})


def _skip_first_start(recording: Recording) -> int:
    """The start on an empty directory is the same in every workload, so only one samples it."""
    return 0 if recording.base or recording.name == "produce" else recording.steps[0].acknowledged


def _draw_states(
    trace: Sequence[Event], disk: Disk, moments: set[int], rng: random.Random
) -> Iterator[State]:
    for moment in range(len(trace) + 1):
        if moment:
            disk.take(trace[moment - 1])
        if moment in moments:
            yield State(next(disk.shuffled(rng)), [moment])


def _find_late_losses(
    trace: Sequence[Event], disk: Disk, since: int
) -> dict[_LossKind, list[State]]:
    losses = defaultdict(list)
    moment_after = {id(event): moment for moment, event in enumerate(trace, 1)}
    for moment, lost in _walk_to_syncs(trace, disk):
        if moment < since:
            continue
        # An operation that was pending before the trace is followed by all of it.
        later = trace[moment_after.get(id(lost), 0) : moment]
        is_acknowledged = moment == len(trace) or any(it.mark == "acknowledged" for it in later)
        is_overtaken = any(it.kind in {"rename", "unlink", "rmdir"} for it in later)
        # A start may refuse a torn record, which would hide that the engine has built on it.
        tree = disk.tree_without(lost, tear=not (is_acknowledged or is_overtaken))
        kind = _LossKind(
            lost.kind,
            _list_changed_paths(disk.tree_without(None), tree),
            is_acknowledged,
            is_overtaken,
            any(it.kind in SYNCS for it in later),
        )
        if lost.kind in {"create", "write"} and {*map(is_optional, kind.paths)} == {True}:
            kind = _LossKind(lost.kind, ("checksums",))  # the engine builds nothing on them
        if kind.paths:
            losses[kind].append(State(tree, [moment]))
        if kind.paths and lost.kind == "write":
            zeroed = State(disk.tree_without(lost, zeros=True), [moment])
            losses[_LossKind("zeros", kind.paths)].append(zeroed)
    return losses


def _walk_to_syncs(trace: Sequence[Event], disk: Disk) -> Iterator[tuple[int, Event]]:
    """Apply the trace, and yield each operation at the last moment at which it can be lost."""
    for moment, event in enumerate(trace):
        if event.kind in SYNCS:
            yield from ((moment, it) for it in disk.list_losable() if it.inode == event.inode)
        disk.take(event)
    yield from ((len(trace), it) for it in disk.list_losable())


def _list_changed_paths(one: Tree, other: Tree) -> tuple[str, ...]:
    changed = list_contents(one) ^ list_contents(other)
    return tuple(sorted({re.sub(r"\d+", "", path) for path, _ in changed}))
