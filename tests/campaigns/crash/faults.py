"""Inject a disk error into a workload, continue it, and check what a restart recovers.

``campaign.py --faults`` and ``test_faults.py`` use this. A *world* is a state that clients may
expect, and the *stages* of an operation are the worlds that it passes through (``world.py``).

A workload runs on an in-memory file system that refuses one operation (``EIO``,
``ENOSPC``), lets in a part of a write before it does, or refuses everything from
there on. Nobody stops: the rest of the workload is asked for, as a caller would.
Then the runtime is closed in order, or power is lost, and a start on what is there
is checked against the invariants of ``harness.py``. What is expected:

* acknowledged, before the error or behind it: there;
* raised, and something was written: of no known outcome; one of its stages, whole;
* raised, and nothing was written (refused): not there;
* only one operation on a checksum file has failed: nothing is raised.

So behind an error more than one world is possible. An acknowledgement that could
not have been given in one of them rules that one out: whoever acknowledges a commit
to a group says that the tombstone before it is not there.

Where the manifest was renamed and its directory could not be synced, the change is
acknowledged and may be lost (a durability warning, docs/spec/manifest.md, section 6), until the
next complete save.
"""

import errno
import os
import random
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from campaigns.crash.harness import Examination, Report
from campaigns.crash.memory import ROOT, Event, MemoryFileSystem, ShortWriteError, Tree
from campaigns.crash.model import Disk, State, crash_states, fingerprint, is_optional
from campaigns.crash.operations import (
    NO_MANIFEST,
    OUT_OF_RANGE,
    UNDECLARED,
    Commit,
    Create,
    Delete,
    DropTail,
    FinishTransaction,
    Operation,
    Publish,
    Register,
    Retain,
    Truncate,
    Unregister,
    forget_groups,
    list_small_groups,
)
from campaigns.crash.recording import (
    NOON,
    SETTINGS,
    Recording,
    StartedEngine,
    Step,
    Workload,
    Wrap,
    begin,
    machine,
    record,
    run_setup,
)
from campaigns.crash.world import Fact, RecoveredWorld, World, record_content
from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.catalogue.findings import FormatError
from cursus.layout import INTERNAL_TOPIC
from cursus.storage.disk.durable import Operation as Effect
from cursus.storage.errors import StoreError
from cursus.storage.log.retention import RetentionResult

#: What an operation may raise. Anything else is a fault of the engine.
RAISED = (StoreError, FormatError, OSError)


@dataclass(frozen=True, slots=True)
class Fault:
    """Fails disk operation number ``at`` of a workload (from 1) with the errno ``code``.

    ``part`` is the fraction of a write, in 256ths, that succeeds first. With ``lasting``, all later
    operations fail too, until the restart. With ``again``, the failed request is retried. With
    ``twice``, the next operation fails too, so that the bytes of a failed fsync stay in the file.
    """

    at: int
    code: int = errno.EIO
    part: int | None = None
    lasting: bool = False
    again: bool = False
    twice: bool = False

    def __str__(self) -> str:
        how = "" if self.part is None else f", {self.part}/256 written"
        how += ", and everything behind it" if self.lasting else ""
        how += ", and the next one" if self.twice else ""
        how += ", asked for again" if self.again else ""
        return f"{errno.errorcode[self.code]} at {self.at}{how}"


class FailingDisk:
    """An observer of disk operations that fails one. It counts only while it is ``armed``."""

    def __init__(self, fault: Fault | None) -> None:
        self.fault = fault
        self.armed = False
        self.effects: list[Effect] = []
        #: For each effect, the number of events before it.
        self.moments: list[int] = []
        self.trace: Sequence[Event] = ()
        #: Events that had happened when the fault came.
        self.met: int | None = None
        self.failed_paths: list[str] = []

    def __call__(self, effect: Effect) -> None:
        if not self.armed:
            return
        self.effects.append(effect)
        self.moments.append(len(self.trace))
        fault, count = self.fault, len(self.effects)
        if (
            fault is None
            or count < fault.at
            or (count > fault.at + fault.twice and not fault.lasting)
        ):
            return
        self.failed_paths.append(effect.path)
        if self.met is None:
            self.met = len(self.trace)
        if effect.kind == "write" and fault.part is not None and count == fault.at:
            written = max(1, len(effect.data) * fault.part // 256)
            raise ShortWriteError(fault.code, effect.path, written)
        raise OSError(fault.code, os.strerror(fault.code), effect.path)


@dataclass(slots=True)
class Expected:
    """The worlds that a restart may recover.

    ``lost`` has the same worlds without the changes of an unsynced manifest. ``left`` has, by
    topic, the codes with which a startup may refuse.
    """

    worlds: list[World]
    lost: list[World] = field(default_factory=list)
    left: dict[str, frozenset[str]] = field(default_factory=dict)

    @property
    def outcome(self) -> list[World]:
        return [*self.worlds, *self.lost]

    def acknowledged(self, operation: Operation, note: object, storage: BlockingStorage) -> None:
        """Apply an operation that returned ``note`` to each world in which that is possible."""
        before = self.worlds
        found = [_acknowledged(operation, world, note, storage) for world in before]
        self.worlds = _distinct([world for worlds in found for world in worlds])
        self.lost = [
            (_acknowledged(operation, world, note, storage) or [world])[-1] for world in self.lost
        ]
        if isinstance(operation, Create | Delete):  # what stood in its way is away
            self.left.pop(operation.name, None)
        if isinstance(operation, Delete) and note is False:
            self._leave(operation, {UNDECLARED})
        if storage.inner.lifecycle.group_steps.internal_topic_warning is not None:
            self._leave(operation, {OUT_OF_RANGE})
        self._warned(operation, before, storage)

    def raised(self, operation: Operation, storage: BlockingStorage) -> None:
        """``operation`` failed and has written something: any of its stages may be there."""
        before = self.worlds
        found = [world for old in before for world in _stages(operation, old) or [old]]
        self.worlds = _distinct([*found, *_rolled(operation, before)])
        self._leave(operation, operation.refuses)
        self._warned(operation, before, storage)

    def _leave(self, operation: Operation, codes: AbstractSet[str]) -> None:
        name = operation.name if isinstance(operation, Create | Delete | Truncate) else ""
        self.left[name] = self.left.get(name, frozenset()) | codes

    @property
    def refuses(self) -> frozenset[str]:
        return frozenset().union(*self.left.values())

    def _warned(self, operation: Operation, before: list[World], storage: BlockingStorage) -> None:
        if storage.inner.lifecycle.manifest.durability_warning is None:
            self.lost = []
        elif isinstance(operation, Create | Delete | Truncate | Register | Unregister):
            stages = [world for old in before for world in _stages(operation, old) or [old]]
            self.lost = _distinct([*self.lost, *stages])
            self._leave(operation, {UNDECLARED, OUT_OF_RANGE, NO_MANIFEST})


def _rolled(operation: Operation, before: list[World]) -> list[World]:
    """Return the worlds in which a publish has created a new segment and written nothing."""
    found = []
    for world in before if isinstance(operation, Publish) else []:
        key = (operation.topic, operation.partition)
        if key in world.logs and world.logs[key].segments[-1][1]:
            world = world.copy()
            world.logs[key].segments.append([world.logs[key].end, 0])
            found.append(world)
    return found


def _stages(operation: Operation, world: World) -> list[World] | None:
    """Return the stages of the operation, or ``None`` if ``world`` could not have accepted it."""
    if isinstance(operation, Register) and operation.group in world.groups:
        return None
    if isinstance(operation, Delete | Truncate) and world.due:
        return None  # a commit that is decided holds its topics
    if isinstance(operation, Delete) and operation.name not in world.topics:
        return [world, *forget_groups(world.copy(), operation.name)]  # what was left of it
    if isinstance(operation, FinishTransaction) and operation.name not in world.due:
        return [world]  # the last frame of it was there all the same
    try:
        return operation.stages(world)
    except KeyError:
        return None


def _acknowledged(
    operation: Operation, world: World, note: object, storage: BlockingStorage
) -> list[World]:
    """Return the worlds that can follow an acknowledgement, or none if it was impossible."""
    if note is False and isinstance(operation, Register | Unregister | Commit):
        return [world] if _is_already_applied(operation, world) else []
    if isinstance(operation, Publish) and isinstance(note, range) and not note:
        return [world] if _was_sent(operation, world) else []
    if isinstance(note, RetentionResult):
        return _retained(operation, world, note)
    stages = _stages(operation, world)
    if isinstance(operation, Truncate):  # one that is asked for again may be decided already
        known = storage.topics[operation.name].revision
        found = [world, *(stages or [])[-1:]]
        return [w for w in found if operation.name in w.topics and _revision(operation, w) == known]
    if stages is None:
        return []
    if (
        isinstance(operation, Delete)
        and storage.inner.lifecycle.manifest.durability_warning is not None
    ):
        return stages[:2][-1:]  # its groups wait until it is durable
    if isinstance(operation, Create):
        # The topic has grown, and so has each group whose failure the engine does not report.
        failed = storage.inner.lifecycle.group_steps.failed_growths.keys()
        return [w for w in stages[1:] if failed >= {*list_small_groups(w, operation.name)}]
    if isinstance(operation, Register):
        # The registration holds, whatever the growth behind it did.
        count = storage.topics[INTERNAL_TOPIC].partitions
        return [w for w in stages[1:] if w.topics[INTERNAL_TOPIC].partitions == count]
    return stages[-1:]


def _revision(operation: Truncate, world: World) -> int:
    return world.topics[operation.name].revision


def _retained(operation: Operation, world: World, note: RetentionResult) -> list[World]:
    """Apply a failed retention pass. The last segment that it removed may reappear."""
    assert isinstance(operation, Retain)
    if (operation.topic, operation.partition) not in world.logs:
        return []
    found = []
    counts = range(len(note.removed) + 1)
    for count in counts if note.failure is not None else counts[-1:]:
        after = world.copy()
        log = after.logs[operation.topic, operation.partition]
        for base in note.removed[:count]:
            above = (item[0] for item in log.segments if item[0] > base)
            log.drop_below(min(above, default=log.end))
            log.segments = log.segments or [[log.end, 0]]
        found.append(after)
    return found


def _was_sent(operation: Publish, world: World) -> bool:
    """Is every record a duplicate, because the expiry of its producer has failed?"""
    known = world.producers.get((operation.topic, operation.partition), {})
    return all(
        known.get(record.producer_id.decode(), (0, 0)) >= (record.epoch, record.sequence)
        for record in operation.records
    )


def _is_already_applied(operation: Operation, world: World) -> bool:
    """Return whether ``world`` already has the effect of an operation that wrote nothing."""
    if isinstance(operation, Unregister):
        return operation.group not in world.groups
    assert isinstance(operation, Register | Commit)
    group = world.groups.get(operation.group)
    if group is None:
        return False
    if isinstance(operation, Register):
        # docs/spec/consumer-metadata.md, section 7.1: a program can keep naming its first count.
        topic = world.topics.get(operation.topic)
        available = topic.partitions if topic else 0
        has_grown = operation.partition_count < group.partition_count <= available
        has_count = group.partition_count == operation.partition_count
        return group.topic == operation.topic and (has_count or has_grown)
    held = group.offsets.get(operation.topic, {})
    return all(held.get(partition) == offset for partition, offset in operation.offsets.items())


def _distinct(worlds: Sequence[World]) -> list[World]:
    found: list[World] = []
    for world in worlds:
        if world not in found:
            found.append(world)
    return found


# -- what was shown ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class VisibleData:
    """The data that was readable before the shutdown, and the epochs of its topics and groups."""

    epochs: dict[str, int]
    logs: dict[tuple[str, int], dict[int, Fact]]
    offsets: dict[tuple[str, str, int], int]

    def taken_back(self, seen: RecoveredWorld) -> str | None:
        """Describe the first value that a client has read and the restart has lost."""
        for (topic, partition), records in self.logs.items():
            if topic in seen.topics and seen.topics[topic].epoch == self.epochs[topic]:
                # A partition that was added may be gone again, but not if it had records.
                start, _, found = seen.logs.get((topic, partition), (0, 0, {}))
                for offset, item in records.items():
                    if offset >= start and found.get(offset) != item:
                        return f"offset {offset} of {topic} {partition} was read, and is gone"
        for (name, topic, partition), offset in self.offsets.items():
            group = seen.groups.get(name)
            if group is not None and group.epoch == self.epochs[f"group {name}"]:
                held = group.offsets.get(topic, {}).get(partition, 0)
                if held < offset:
                    return f"offset {offset} of group {name} was read, and is {held}"
        return None


def _read_visible_data(runtime: BlockingRuntime) -> VisibleData:
    """Read everything that consumers can read. An unreadable partition counts as empty."""
    storage = runtime.storage
    assert storage is not None
    shown = VisibleData(
        {name: item.lifecycle_epoch for name, item in storage.topics.items()}, {}, {}
    )
    for key, log in storage.partitions.items():
        if key[0] != INTERNAL_TOPIC:
            with suppress(StoreError, OSError):
                shown.logs[key] = {
                    item.offset: record_content(item) for item in log.records(log.log_start)
                }
    for name, group in storage.groups.items():
        shown.epochs[f"group {name}"] = group.epoch
        for topic, held in group.offsets.items():
            shown.offsets.update({(name, topic, p): offset for p, offset in held.items()})
    return shown


class _Examination(Examination):
    """Also checks that records which were read survive every crash from ``read`` on."""

    shown: VisibleData
    read: int = 0

    def _compare(self, state: State, seen: RecoveredWorld) -> None:
        super()._compare(state, seen)
        violation = self.shown.taken_back(seen) if state.last >= self.read else None
        if violation is not None:
            self.report.violate("whole", f"{self._where(state)}: {violation}")


# -- running -------------------------------------------------------------------------------


@dataclass(slots=True)
class FaultedRun:
    """A workload that has run on a failing disk.

    ``moments`` are the crash points before and after the shutdown. ``inside`` are those between the
    fault and the end of the operation that it hit. ``effect_moments`` has the crash point before
    each of the ``effects``.
    """

    recording: Recording
    moments: tuple[int, int]
    inside: range
    tree: Tree
    effects: list[Effect]
    shown: VisibleData
    broken: list[str]
    effect_moments: list[int]
    advises_reboot: bool


def run(
    workload: Workload,
    base: tuple[Tree, World],
    fault: Fault | None,
    wrap: Wrap = lambda system: system,
    *,
    reads: bool = True,
) -> FaultedRun:
    """Run a workload to its end despite errors, and shut down. For ``base``, see ``run_setup``.

    With ``reads``, a client reads everything before the shutdown.
    """
    disk = FailingDisk(fault)
    begun = begin(*base, wrap, disk)
    disk.armed, disk.trace = True, begun.system.trace
    expected, broken = Expected([begun.current]), list[str]()
    for operation in workload.operations:
        violation, done = run_step(begun, operation, expected)
        if not done and isinstance(operation, Delete | Truncate):
            # These must remove every file, or a later record could meet an old checksum.
            disk.failed_paths.append(operation.name)
        if not done and isinstance(operation, DropTail):
            # So must this, for the segments that it removes whole.
            bases = (int(it[-24:-4]) for it in disk.failed_paths if it.endswith(".crc"))
            if any(base >= operation.offset for base in bases):
                disk.failed_paths.append(operation.topic)
        if not done and [*map(is_optional, disk.failed_paths)] == [True]:
            violation = violation or "an optional file has failed the request"
        if violation is None and not done and fault is not None and fault.again:
            violation, _ = run_step(begun, operation, expected)
        if violation is not None:
            broken.append(f"{workload.name} with {fault}, in {operation!r:.120}: {violation}")
            break
    end = len(begun.system.trace)
    shown = _read_visible_data(begun.runtime) if reads else VisibleData({}, {}, {})
    try:
        begun.runtime.close()
    except RAISED:
        pass
    except Exception as error:
        broken.append(f"{workload.name} with {fault}, closing: {type(error).__name__}: {error}")
    system = begun.system
    name = f"{workload.name} with {fault}"
    recording = Recording(name, system.trace, begun.steps, begun.start, begun.base)
    recording.had_full_disk = fault is not None and fault.code == errno.ENOSPC
    moments = (end, len(system.trace))
    met = moments[1] if disk.met is None else disk.met
    over = min((s.acknowledged for s in begun.steps if s.acknowledged > met), default=met)
    return FaultedRun(
        recording,
        moments,
        range(met, over),
        system.tree(),
        disk.effects,
        shown,
        broken,
        disk.moments,
        advises_reboot=begun.runtime._runtime._unsafe_paths.count > 0,
    )


def run_step(
    begun: StartedEngine, operation: Operation, expected: Expected
) -> tuple[str | None, bool]:
    """Run one operation. Return the violation, if any, and whether the operation is done."""
    system, storage = begun.system, begun.runtime.storage
    assert storage is not None
    before = expected.outcome
    moment = begun.next(operation)
    raised, violation, note = None, None, None
    try:
        note = operation.run(storage)
    except RAISED as error:
        raised = error
        if len(system.trace) > moment:
            expected.raised(operation, storage)
    except Exception as error:
        return f"{type(error).__name__}: {error}", False
    else:
        expected.acknowledged(operation, note, storage)
        if not expected.worlds:
            violation = "acknowledged, though it may not be so after a restart"
    system.mark("acknowledged" if raised is None else "raised")
    stages = [stage for world in before for stage in _stages(operation, world) or [world]]
    step = Step(operation, stages, moment, len(system.trace), expected.outcome, expected.refuses)
    step.now_ns = system.clock
    begun.steps.append(step)
    unfinished = isinstance(operation, Delete) and note is False
    return violation, raised is None and not unfinished


def faults(effects: Sequence[Effect], *, every: int = 1, first: int = 0) -> Iterator[Fault]:
    """Yield faults for the disk operations of a successful run, or for a sample from ``first`` on.

    Each operation gets a transient error, a permanent error and a full disk. A write also gets
    three lengths of a short write, and an fsync also fails together with the removal of its bytes.
    The many writes to checksum files and to the history get one fault each.
    """
    rng = random.Random(len(effects))
    count = 0
    for at, effect in enumerate(effects, 1):
        kinds = [Fault(at), Fault(at, lasting=True), Fault(at, again=True)]
        if effect.kind in {"create", "write"} and is_optional(effect.path):
            part = rng.choice([None, rng.randrange(256)]) if effect.data else None
            kinds = [Fault(at, errno.ENOSPC, part)]
        elif effect.kind == "write" and len(effect.data) > 1:
            kinds += [Fault(at, errno.ENOSPC, 0), Fault(at, errno.ENOSPC, 255, lasting=True)]
            kinds += [Fault(at, errno.EIO, rng.randrange(256))]
        elif effect.kind in {"create", "mkdir", "truncate"}:
            kinds += [Fault(at, errno.ENOSPC)]
        elif effect.kind == "fsync":
            kinds += [Fault(at, twice=True)]
        for fault in kinds:
            if count % every == first % every:
                yield fault
            count += 1


class FaultExamination:
    """Runs a workload once for each fault, and checks the invariants on the remaining files.

    ``mixtures``: states of a loss of power that are looked at beside the one in which
    everything is kept and the one in which everything unsynced is lost. ``inside``:
    power is lost inside the operation that met the fault, too.
    """

    def __init__(
        self,
        workload: Workload,
        *,
        wrap: Wrap = lambda system: system,
        mixtures: int = 0,
        inside: bool = False,
    ) -> None:
        self.workload = workload
        self.base = run_setup(workload, wrap)
        self.effects = run(workload, self.base, None, wrap).effects
        self.report = Report()
        self.runs = 0
        self._wrap = wrap
        self._mixtures = mixtures
        self._inside = inside
        self._settled: set[bytes] = set()

    def examine(self, fault: Fault) -> None:
        """Run the workload with one fault, and check the states that it leaves."""
        failed = run(self.workload, self.base, fault, self._wrap)
        self.runs += 1
        for violation in failed.broken:
            self.report.violate("acknowledged", violation)
        if not failed.broken:
            examination = self._examination(failed.recording, failed.shown)
            examination.read = failed.moments[0]
            examination.examine(self._states(failed))

    def _examination(self, recording: Recording, shown: VisibleData) -> _Examination:
        examination = _Examination(recording, wrap=self._wrap, real_remedies=0)
        examination.shown = shown
        examination.report, examination._settled = self.report, self._settled
        return examination

    def _states(self, failed: FaultedRun) -> list[State]:
        """Yield the states after a clean shutdown, and after a power loss before or after it."""
        rng = random.Random(failed.moments[0])
        end, closed = failed.moments
        disk, trace = failed.recording.disk(), failed.recording.trace
        found: dict[bytes, State] = {}
        for moment, event in enumerate([*trace, None]):
            if moment in {end, closed} or (self._inside and moment in failed.inside):
                for tree in [*self._lost(disk, rng), *([failed.tree] if event is None else [])]:
                    state = found.setdefault(fingerprint(tree), State(tree, []))
                    if moment not in state.moments:
                        state.moments.append(moment)
            if event is not None:
                disk.take(event)
        return list(found.values())

    def _lost(self, disk: Disk, rng: random.Random) -> list[Tree]:
        return list(islice(disk.states(rng, tears=1, mixtures=1), 2 + self._mixtures))

    # -- starts ------------------------------------------------------------------------

    def examine_starts(
        self, seed: int, count: int, every: int = 1, sample: int | None = None
    ) -> None:
        """Crash at ``count`` points, and inject disk errors into the startups that follow.

        ``sample`` limits the number of errors.
        """
        rng = random.Random(seed)
        recording = record(self.workload, self._wrap)
        states = crash_states(recording.trace, seed=seed, disk=recording.disk())
        cases = []
        for state in rng.sample(states, min(count, len(states))):
            effects = self._start(recording, state, None)
            for at in range(1 + rng.randrange(every), len(effects) + 1, every):
                cases += [(state, Fault(at, lasting=lasting)) for lasting in (False, True)]
        rng.shuffle(cases)
        for state, fault in cases[:sample]:
            self._start(recording, state, fault)

    def _start(self, recording: Recording, state: State, fault: Fault | None) -> list[Effect]:
        """Start on a failing disk. Then restart on the result, with and without a crash."""
        disk = FailingDisk(fault)
        disk.armed = True
        system = MemoryFileSystem(state.tree, disk, clock=NOON + 3600 * 10**9)
        examination = self._examination(recording, VisibleData({}, {}, {}))
        where = f"{examination._where(state)}, a start with {fault}"
        try:
            runtime = BlockingRuntime.start(ROOT, SETTINGS, machine(system, self._wrap(system)))
        except Exception as error:
            self.report.violate("starts", f"{where}: {type(error).__name__}: {error}")
            return disk.effects
        shown = (
            _read_visible_data(runtime) if runtime.storage is not None else VisibleData({}, {}, {})
        )
        with suppress(*RAISED):
            runtime.close()
        if fault is not None:
            self.runs += 1
            after = Disk(MemoryFileSystem(state.tree).root)
            for event in system.trace:
                after.take(event)
            trees = [system.tree(), *self._lost(after, random.Random(fault.at))]
            examination.shown = shown
            examination.inside({item.kind for item in runtime.plan.actions})
            found = {fingerprint(tree): State(tree, state.moments) for tree in trees}
            examination.examine(found.values())
        return disk.effects
