"""Run a workload on an in-memory file system, and record it for the crash harness.

A :class:`Recording` has the trace of every durable effect, and for each operation
the worlds that a crash inside it may leave (``operations.py``).
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from campaigns.crash.evidence import MemoryEvidence
from campaigns.crash.memory import ROOT, Event, MemoryFileSystem, Tree
from campaigns.crash.model import Disk
from campaigns.crash.operations import NO_MANIFEST, UNDECLARED, Compact, Operation, Retain, Stages
from campaigns.crash.world import Topic, World
from campaigns.times import split_frames
from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.broker.machine import Machine
from cursus.broker.settings import Settings
from cursus.layout import INTERNAL_TOPIC
from cursus.storage.disk.durable import FileSystem, Observer
from cursus.storage.log_settings import LogSettings

#: 2026-09-01T12:00:00Z, in nanoseconds since 1970.
NOON = 1_788_264_000 * 10**9
SEGMENT_BYTES = 600
SETTINGS = Settings(
    log=LogSettings(
        log_segment_bytes=SEGMENT_BYTES,
        log_index_size_bytes=256,
        log_index_interval_bytes=128,
        log_retention_hours=1,
        log_min_cleanable_dirty_ratio=0.01,
    )
)


Wrap = Callable[[FileSystem], FileSystem]


class _Unlocked:
    """No other process sees memory."""

    def close(self) -> None:
        """Nothing is held."""


def machine(system: MemoryFileSystem, files: FileSystem | None = None) -> Machine:
    """A machine in memory. ``files``: what the engine sees of ``system``."""
    return Machine(
        files=system if files is None else files,
        make_log_dir=lambda _: None,
        lock_log_dir=lambda _: _Unlocked(),
        lock_partition=None,
        evidence=lambda _: MemoryEvidence(system.tree()),
        now_ns=lambda: system.clock,
        ticks_ns=lambda: system.clock,
    )


# -- recording ---------------------------------------------------------------------------


@dataclass(slots=True)
class Step:
    """One recorded operation, with its stages and its range of crash points.

    ``outcome`` has the worlds that are possible afterwards: by default the last stage, and several
    if an error has left the outcome unknown. ``left`` has the refusals that it may cause later.
    """

    operation: Operation
    stages: list[World]
    begun: int
    acknowledged: int
    outcome: list[World] | None = None
    left: frozenset[str] = frozenset()
    #: The clock, which stands still during an operation.
    now_ns: int = NOON


@dataclass(slots=True)
class Recording:
    """A workload that ran to its end: trace, steps, and where the trace begins."""

    name: str
    trace: list[Event]
    steps: list[Step]
    start: World
    base: Tree
    notes: list[object] = field(default_factory=list)
    #: The recording of the process before this one.
    earlier: Recording | None = None
    had_full_disk: bool = False

    def list_appends(self) -> set[tuple[bytes, int]]:
        """The ledger of times: each frame, with the second at which an operation has written it."""
        writes = [(leaf.data, NOON) for leaf in self.base.values() if leaf]
        for step in (it for it in self.steps if not isinstance(it.operation, Compact)):
            events = self.trace[step.begun : step.acknowledged]
            writes += [(it.data, step.now_ns) for it in events if it.kind == "write"]
        appends = {(frame, ns // 10**9) for data, ns in writes for frame in split_frames(data)}
        return appends | self.earlier.list_appends() if self.earlier else appends

    def disk(self) -> Disk:
        """The disk on which the trace begins."""
        return Disk(MemoryFileSystem(self.base).root)

    @property
    def groups(self) -> set[str]:
        """Every group that there ever was."""
        return {name for step in self.steps for world in step.stages for name in world.epochs}

    def phase(self, moment: int) -> int:
        """Return a key that is equal for crash points with the same guarantees."""
        bounds = [bound for step in self.steps for bound in (step.begun, step.acknowledged)]
        return bisect_right(bounds, moment)

    def allowed(self, moment: int) -> tuple[list[World], frozenset[str]]:
        """Worlds that a crash after ``moment`` events may leave, and refusals that it may cause."""
        worlds, refuses = [self.start], frozenset[str]()
        for step in self.steps:
            if step.acknowledged <= moment:
                worlds = [step.stages[-1]] if step.outcome is None else step.outcome
                refuses = step.left
            elif step.begun <= moment:
                worlds, refuses = step.stages, step.operation.refuses | refuses
        return worlds, refuses


@dataclass(frozen=True, slots=True)
class Workload:
    """Operations on an empty directory. ``before`` is the setup, during which nothing crashes."""

    name: str
    operations: Sequence[Operation]
    before: Sequence[Operation] = ()


@dataclass(slots=True)
class StartedEngine:
    """A started engine and its expected state, before the first operation of a workload."""

    system: MemoryFileSystem
    runtime: BlockingRuntime
    base: Tree
    start: World
    current: World
    steps: list[Step]

    def next(self, operation: Operation) -> int:
        """Advance the clock before an operation, and return the operation's first crash point."""
        self.system.clock += 10**9
        if isinstance(operation, Retain):
            self.system.clock = max(self.system.clock, operation.now_ns)
        self.system.mark("begin")
        return len(self.system.trace)


def run_setup(workload: Workload, wrap: Wrap = lambda system: system) -> tuple[Tree, World]:
    """Run a workload's setup and shut down. Return the files and the expected state."""
    world = _fresh_world()
    if not workload.before:
        return {}, World()
    system = MemoryFileSystem(clock=NOON)
    with BlockingRuntime.start(ROOT, SETTINGS, machine(system, wrap(system))) as runtime:
        assert runtime.storage is not None, runtime.diagnostics
        for operation in workload.before:
            operation.run(runtime.storage)
            world = operation.stages(world)[-1]
    return system.tree(), world


def begin(
    tree: Tree,
    world: World,
    wrap: Wrap = lambda system: system,
    observer: Observer = lambda _: None,
) -> StartedEngine:
    """Start on what :func:`run_setup` left.

    The first start on an empty directory belongs to the trace, unless the
    workload has operations that come before it.
    """
    system = MemoryFileSystem(tree, observer, clock=NOON)
    runtime = BlockingRuntime.start(ROOT, SETTINGS, machine(system, wrap(system)))
    assert runtime.storage is not None, runtime.diagnostics
    if tree:
        return StartedEngine(system, runtime, tree, world, world, [])
    fresh = _fresh_world()
    opened = Step(_Start(), [world, fresh], 0, len(system.trace))
    return StartedEngine(system, runtime, tree, world, fresh, [opened])


def record(workload: Workload, wrap: Wrap = lambda system: system) -> Recording:
    """Run a workload on an in-memory file system and note everything."""
    begun = begin(*run_setup(workload, wrap), wrap)
    system, runtime = begun.system, begun.runtime
    assert runtime.storage is not None
    steps, current, notes = begun.steps, begun.current, []
    for operation in workload.operations:
        stages = operation.stages(current)
        moment = begun.next(operation)
        notes.append(operation.run(runtime.storage))
        system.mark("acknowledged")
        steps.append(Step(operation, stages, moment, len(system.trace), now_ns=system.clock))
        current = stages[-1]
    runtime.close()
    return Recording(workload.name, system.trace, steps, begun.start, begun.base, notes)


class _Start(Operation):
    """The first start: nothing is acknowledged, and the internal topic may be cut off."""

    refuses = frozenset({NO_MANIFEST, UNDECLARED})

    def run(self, storage: BlockingStorage) -> None:
        """Do nothing, because the storage has already started."""

    def after(self, world: World) -> Stages:
        yield _fresh_world()


def _fresh_world() -> World:
    return World(topics={INTERNAL_TOPIC: Topic(4, cleanup="compact")})
