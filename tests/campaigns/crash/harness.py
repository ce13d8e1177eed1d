"""Start the engine on each crash state of a recorded workload, and check eight invariants.

The crash campaign and its tests use :class:`Examination` for this. A *crash state* is a directory
tree that a power loss could leave (``model.py``). A *world* is the data that clients may expect,
and the *stages* of an operation are the worlds that it passes through (``world.py``).

1. *acknowledged*: what was acknowledged before the crash is there after a start.
2. *whole*: what was not acknowledged is there as one of its stages, or not at all.
3. *starts*: a start succeeds, or refuses with a code that the operation under
   way may cause (docs/spec/README.md, decision 34), leaves every byte as it was, and after the
   documented remedy it starts and the first two invariants hold. It also refuses exactly the
   unsynced tails that ``tails.py`` lists, and all invariants hold without them. No checkpoint is
   ahead of its log, and no start reports a loss or a changed record.
4. *foreseen*: the inspector's verdict before the start is what the start did,
   and every file that changed is named by an action or is a derived one.
5. *settled*: a second start finds nothing to do and changes nothing.
6. *continues*: what started takes operations of every kind, and after a clean
   shutdown all of them are there, beside everything that was recovered.
7. *timed*: a record has the second of the operation that wrote it, or no time, and a start
   takes no time away. On a part of the states, ``records.appended_at`` must say the same.
8. *explained*: retention never looks like a loss, nor a loss like retention. The offsets before
   each log are gone by retention, and after a start its record would show a lost first segment.

Invariants 1 and 2 are one comparison: the recovered world must be one of the stages of
the operation that was under way, for every moment at which a crash leaves this
state. Invariant 6 is tried on a part of the states.
"""

import tempfile
from collections import Counter
from collections.abc import Iterable
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass, field
from io import BytesIO, TextIOWrapper
from pathlib import Path

from campaigns.crash.evidence import MemoryEvidence
from campaigns.crash.further_operations import run_further_operations
from campaigns.crash.memory import ROOT, Event, Leaf, MemoryFileSystem, Tree, replay_trace
from campaigns.crash.model import Disk, State, crash_states, fingerprint
from campaigns.crash.operations import NO_MANIFEST, OUT_OF_RANGE, UNDECLARED
from campaigns.crash.recording import NOON, SETTINGS, Recording, Wrap, machine
from campaigns.crash.sample import Sampler
from campaigns.crash.tails import (
    count_checked_records,
    cut_tails,
    list_changed_records,
    list_false_alarms,
    list_refused_tails,
)
from campaigns.crash.world import Fact, Group, RecoveredWorld, Topic, difference, record_content
from campaigns.times import query_times, read_times
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage as storage_cli
from cursus.formats.metadata import log_start
from cursus.formats.record import Record
from cursus.layout import INTERNAL_TOPIC, FileClass, FileKind
from cursus.replay.losses import is_unwritten_tail
from cursus.replay.plan import Plan
from cursus.replay.startup import plan
from cursus.storage.errors import StoreError

#: Work continues on one state in this many (invariant 6).
CONTINUED = 5
#: One state in so many is judged by an inspector of its own beside the start's judgement.
INSPECTED = 4
#: A database is built from one state in so many.
QUERIED = 100
SILENT_KINDS = {
    FileKind.SEGMENT_INDEX,
    FileKind.SEGMENT_CHECKSUMS,
    FileKind.START_RECORD,
    FileKind.START_RECORD_TEMP,
    FileKind.JOURNAL,
}

# -- observing -------------------------------------------------------------------------------


def observe(runtime: BlockingRuntime, names: Iterable[str]) -> RecoveredWorld:
    """Read everything back through the engine that has started.

    ``names``: groups whose last lifecycle epoch is asked for.
    """
    storage = runtime.storage
    assert storage is not None
    logs: dict[tuple[str, int], tuple[int, int, dict[int, Fact]]] = {}
    producers: dict[tuple[str, int], dict[str, tuple[int, int]]] = {}
    versions: dict[tuple[str, int], dict[bytes, int]] = {}
    snapshots: dict[tuple[str, int], dict[bytes, tuple[int, bytes]]] = {}
    for key, log in storage.partitions.items():
        if key[0] == INTERNAL_TOPIC:
            continue
        found = {item.offset: record_content(item) for item in log.records(log.log_start)}
        logs[key] = (log.log_start, log.leo, found)
        states = storage.producers(*key).state
        producers[key] = {name: (item.epoch, item.sequence) for name, item in states.items()}
        if storage.topics[key[0]].event_sourcing:
            aggregates = storage.aggregates(*key)
            keys = {item[0] for item in found.values() if item[7]}
            versions[key] = {name: aggregates.version(name) for name in keys}
            saved = {name: aggregates.snapshot(name) for name in keys}
            snapshots[key] = {name: item for name, item in saved.items() if item is not None}
    return RecoveredWorld(
        topics={
            name: Topic(
                item.partitions,
                item.revision,
                item.lifecycle_epoch,
                item.idempotent,
                item.event_sourcing,
                item.policy.cleanup_policy,
            )
            for name, item in storage.topics.items()
        },
        logs=logs,
        groups={
            name: Group(
                item.topic,
                item.partition_count,
                item.epoch,
                {topic: dict(offsets) for topic, offsets in item.offsets.items()},
                dict(item.revisions),
            )
            for name, item in storage.groups.items()
        },
        epochs={name: epoch for name in names if (epoch := storage.group_epoch(name))},
        transactions={
            name: (item.state, item.epoch) for name, item in storage.transactions.items()
        },
        producers=producers,
        versions=versions,
        snapshots=snapshots,
    )


# -- invariants ------------------------------------------------------------------------------------


@dataclass(slots=True)
class Report:
    """What an examination found."""

    states: int = 0
    nested: int = 0
    refusals: Counter[str] = field(default_factory=Counter)
    verdicts: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    invariants: Counter[str] = field(default_factory=Counter)
    remedies: int = 0
    checked_records: int = 0
    timed_records: int = 0

    def violate(self, invariant: str, text: str) -> None:
        self.invariants[invariant] += 1
        if len(self.violations) < 20:
            self.violations.append(f"{invariant}: {text}")

    def add(self, other: Report) -> None:
        self.states += other.states
        self.nested += other.nested
        self.refusals += other.refusals
        self.verdicts += other.verdicts
        self.violations += other.violations
        self.invariants += other.invariants
        self.remedies += other.remedies
        self.checked_records += other.checked_records
        self.timed_records += other.timed_records


class Examination:
    """Checks the invariants on the crash states of one recording.

    ``wrap`` is how a broken engine is made for the starts too. ``nested``: how
    many starts that changed something are crashed into themselves. ``startup_sampler``
    chooses the states of a crash during a start; without it, all of them are checked.
    """

    def __init__(
        self,
        recording: Recording,
        *,
        wrap: Wrap = lambda system: system,
        nested: int = 0,
        startup_sampler: Sampler | None = None,
        real_remedies: int = 3,
        stop_at: int | None = None,
    ) -> None:
        self.recording = recording
        self.report = Report()
        self._wrap = wrap
        self._nested = nested
        self._startup_sampler = startup_sampler
        self._real_remedies = real_remedies
        self._stop_at = stop_at
        self._also_refuses = frozenset[str]()
        self._settled: set[bytes] = set()
        self._appends = recording.list_appends()

    def examine(self, states: Iterable[State]) -> Report:
        for state in states:
            self._examine(state, nested=False)
            if self._stop_at is not None and len(self.report.violations) >= self._stop_at:
                break
        return self.report

    def _examine(self, state: State, *, nested: bool) -> None:
        report = self.report
        if nested:
            report.nested += 1
        report.states += 1
        try:
            self._judge(state, nested)
        except Exception as error:  # whatever an engine raises here is a violation
            report.violate("starts", f"{self._where(state)}: {type(error).__name__}: {error}")

    def _judge(self, state: State, nested: bool) -> None:
        report = self.report
        system = MemoryFileSystem(state.tree, clock=NOON + 3600 * 10**9)
        base = system.tree()
        with BlockingRuntime.start(ROOT, SETTINGS, machine(system, self._wrap(system))) as runtime:
            verdict = runtime.plan
            report.verdicts[verdict.verdict] += 1
            if any(item.hwm.is_ahead_of_log for item in verdict.partitions.values()):
                report.violate("starts", f"{self._where(state)}: a checkpoint shows a lost end")
            if changed := list_changed_records(verdict):
                report.violate("starts", f"{self._where(state)}: {changed[0].message}")
                return
            report.checked_records += count_checked_records(verdict)
            if report.states % INSPECTED == 0:
                self._inspect(state, base, verdict, machine(system).moment())
            if runtime.diagnostics is not None:
                self._refused(state, runtime, base, system.tree())
                return
            if verdict.verdict in {"refuses", "undetermined"}:
                report.violate(
                    "foreseen", f"{self._where(state)}: {verdict.verdict}, yet it started"
                )
            if tail := next(list_refused_tails(base, verdict), None):
                report.violate("starts", f"{self._where(state)}: it started on {tail}")
            if any(map(is_unwritten_tail, verdict.findings)):
                report.verdicts["with zeros removed"] += 1
            if alarms := list_false_alarms(verdict, base):
                report.violate("starts", f"{self._where(state)}: it reports {alarms[0].code}")
            elif any(item.code == "snapshot_zeroed" for item in verdict.findings):
                report.verdicts["with a warning of zeros in snapshots"] += 1
            after, trace = system.tree(), list(system.trace)
            seen = observe(runtime, self.recording.groups)
            self._compare(state, seen)
            self._explain(state, verdict, base, after)
        self._check_times(state, base, after)
        self._check_start_records(state, verdict, after)
        self._again(state, after)
        if report.states % CONTINUED == 0:
            self._check_further_operations(state, after, seen)
        if self._nested and not nested and verdict.actions:
            self._nested -= 1
            self._crash_during_startup(state, trace, {item.kind for item in verdict.actions})

    def _check_times(self, state: State, before: Tree, after: Tree) -> None:
        known = {frame: second for frame, _, second in list_times(before) if second}
        times = {}
        for frame, record, second in list_times(after):
            times[place := (record.topic.decode(), record.partition, record.offset)] = second
            self.report.timed_records += bool(second)
            if second != known.get(frame) or (second and (frame, second) not in self._appends):
                self.report.violate("timed", f"{self._where(state)}: {place} has the time {second}")
                return
        if self.report.states % QUERIED == 0:
            with tempfile.TemporaryDirectory(prefix="cursus-crash-") as folder:
                write_tree(after, Path(folder))
                if wrong := query_times(Path(folder)).items() ^ times.items():
                    self.report.violate("timed", f"{self._where(state)}: SQL differs in {wrong}")

    def _check_start_records(self, state: State, verdict: Plan, after: Tree) -> None:
        # On a full disk, retention removes the record rather than wait for space.
        causes = {"retention", "unknown"} if self.recording.had_full_disk else {"retention"}
        for (topic, number), log in verdict.after.logs.items():
            checked = verdict.partitions.get((topic, number))
            found = {it.cause for it in checked.log.removals} if checked else set()
            leaf = after.get(f"{topic}/partition_{number}.start")
            record = log_start.decode(leaf.data) if leaf else None
            start = record.start if record else None
            if log.bases != (0,) and (start != log.bases[0] or found - causes):
                text = f"{topic}/{number} begins at {log.bases[0]} ({found}), not at {start}"
                self.report.violate("explained", f"{self._where(state)}: {text}")

    def _inspect(self, state: State, tree: Tree, started: Plan, moment: int) -> None:
        """Check that the inspector, run separately, reaches the same verdict as the startup."""
        verdict = plan(MemoryEvidence(tree), SETTINGS.startup, moment)
        if (verdict.verdict, verdict.actions, verdict.findings) != (
            started.verdict,
            started.actions,
            started.findings,
        ):
            self.report.violate("foreseen", f"{self._where(state)}: two judgements of one tree")

    def _phases(self, state: State) -> list[int]:
        """Pick one crash point of this state for each phase (during or after an operation)."""
        phases = {self.recording.phase(moment): moment for moment in state.moments}
        return list(phases.values())

    def _compare(self, state: State, seen: RecoveredWorld) -> None:
        for moment in self._phases(state):
            worlds, _ = self.recording.allowed(moment)
            mismatch = [difference(world.started(), seen) for world in worlds]
            if all(text is not None for text in mismatch):
                invariant = "acknowledged" if len(worlds) == 1 else "whole"
                self.report.violate(
                    invariant, f"{self._where(state)}: {mismatch[-1]}; before it: {mismatch[0]}"
                )
                return

    def _explain(self, state: State, verdict: Plan, before: Tree, after: Tree) -> None:
        changed = {path for path in {*before, *after} if before.get(path) != after.get(path)}
        if (
            verdict.verdict == "starts_clean"
            and not verdict.actions
            and changed - _derived(changed)
        ):
            names = sorted(changed - _derived(changed))
            self.report.violate("foreseen", f"{self._where(state)}: clean, yet changed {names}")
            return
        loose = changed - _derived(changed) - _named(verdict, changed)
        if loose:
            self.report.violate("foreseen", f"{self._where(state)}: changed {sorted(loose)}")

    def _again(self, state: State, tree: Tree) -> None:
        key = fingerprint(tree)
        if key in self._settled:
            return  # most starts end in a tree that an earlier one ended in
        self._settled.add(key)
        system = MemoryFileSystem(tree, clock=NOON + 3600 * 10**9)
        with BlockingRuntime.start(ROOT, SETTINGS, machine(system, self._wrap(system))) as runtime:
            found, actions = runtime.plan.verdict, [item.kind for item in runtime.plan.actions]
            if runtime.diagnostics is not None:
                text = f"the second start refuses: {runtime.diagnostics.code}"
                self.report.violate("settled", f"{self._where(state)}: {text}")
            elif found == "starts_with_repairs" or actions or list_changed_records(runtime.plan):
                text = f"the second start finds {found} {actions}"
                self.report.violate("settled", f"{self._where(state)}: {text}")
            elif system.tree() != tree:
                self.report.violate("settled", f"{self._where(state)}: the second start wrote")

    def _check_further_operations(self, state: State, tree: Tree, before: RecoveredWorld) -> None:
        """Check invariant 6 directly after the startup, because a shutdown could hide a fault."""
        system = MemoryFileSystem(tree, clock=NOON + 3600 * 10**9)
        files = machine(system, self._wrap(system))
        gone = sorted(self.recording.groups - before.groups.keys())
        try:
            with BlockingRuntime.start(ROOT, SETTINGS, files) as runtime:
                assert runtime.storage is not None, runtime.diagnostics
                promised = run_further_operations(runtime.storage, before, gone)
            with BlockingRuntime.start(ROOT, SETTINGS, files) as runtime:
                assert runtime.storage is not None, runtime.diagnostics
                assert runtime.plan.verdict == "starts_clean", runtime.plan.first_cause
                # A segment compacted twice keeps its older marker until the next opening.
                left = [item for item in runtime.plan.actions if item.kind != "remove_stale_marker"]
                assert not left, left
                mismatch = promised.broken_in(runtime.storage, before)
        except Exception as error:  # whatever an engine raises here is a violation
            mismatch = f"{type(error).__name__}: {error}"
        if mismatch is not None:
            self.report.violate("continues", f"{self._where(state)}: {mismatch}")

    def inside(self, actions: set[str]) -> None:
        """Label the following checks as crashes during a startup with these actions."""
        self._also_refuses = frozenset[str]()
        if "create_internal_topic" in actions:
            self._also_refuses |= {NO_MANIFEST, UNDECLARED}

    def _crash_during_startup(
        self, state: State, trace: list[Event], actions: set[str], disk: Disk | None = None
    ) -> None:
        """Crash during this startup, and check the same invariants on the resulting states."""
        self.inside(actions)
        if disk is None:
            disk = Disk(MemoryFileSystem(state.tree).root)
        if self._startup_sampler is None:
            states = crash_states(trace, seed=7, disk=disk, tears=1, mixtures=1)
        else:
            states = self._startup_sampler.choose_states(trace, disk)
        seen = {fingerprint(state.tree)}
        for inner in states:
            if fingerprint(inner.tree) not in seen:
                self._examine(State(inner.tree, state.moments), nested=True)
        self._also_refuses = frozenset()

    def killed(self, moments: Iterable[int]) -> Report:
        """Kill the process, restart it, and lose power during or after that startup.

        The startup sees data that is only in the page cache. It must make this data durable before
        it relies on it.
        """
        recording = self.recording
        for moment in moments:
            trace = recording.trace[:moment]
            system = replay_trace(recording.base, trace, clock=NOON + 3600 * 10**9)
            runtime = BlockingRuntime.start(ROOT, SETTINGS, machine(system, self._wrap(system)))
            disk = recording.disk()
            for event in trace:
                disk.take(event)
            actions = {item.kind for item in runtime.plan.actions}
            self._crash_during_startup(State({}, [moment]), system.trace, actions, disk)
            with suppress(StoreError, OSError):
                runtime.close()
        return self.report

    # -- refusals ----------------------------------------------------------------------

    def _refused(self, state: State, runtime: BlockingRuntime, before: Tree, after: Tree) -> None:
        assert runtime.diagnostics is not None
        code, path = runtime.diagnostics.code, runtime.diagnostics.path
        if before != after:
            self.report.violate("starts", f"{self._where(state)}: {code}, and the tree changed")
        if tails := list(list_refused_tails(before, runtime.plan)):
            self.report.refusals[tails[0].reason] += 1
            self._judge(State(cut_tails(before, tails), state.moments), nested=True)
            return
        self.report.refusals[code] += 1
        for moment in self._phases(state):
            if code not in self.recording.allowed(moment)[1] | self._also_refuses:
                text = (
                    f"{self._where(state)}: refuses {code} at {path}: {runtime.diagnostics.reason}"
                )
                self.report.violate("starts", text)
                return
        self._remedy(state, code, path)

    def _remedy(self, state: State, code: str, path: str) -> None:
        """Do what the catalogue says for this code, and start again."""
        self.report.remedies += 1
        if code == OUT_OF_RANGE:
            tree = _without_undeclared_partitions(state.tree)
        else:
            topic = path if code == UNDECLARED else INTERNAL_TOPIC
            tree = {p: leaf for p, leaf in state.tree.items() if p.split("/")[0] != topic}
            if self._real_remedies:
                self._real_remedies -= 1
                moved = fingerprint(_archived(state.tree, topic))
                assert moved == fingerprint(tree), "the archive moved something else"
        system = MemoryFileSystem(tree, clock=NOON + 3600 * 10**9)
        with BlockingRuntime.start(ROOT, SETTINGS, machine(system, self._wrap(system))) as runtime:
            if runtime.diagnostics is not None:
                second = runtime.diagnostics
                if code in {UNDECLARED, OUT_OF_RANGE} and second.code in {UNDECLARED, OUT_OF_RANGE}:
                    self._remedy(State(tree, state.moments), second.code, second.path)
                    return
                text = f"after the remedy of {code} it refuses {second.code}: {second.reason}"
                self.report.violate("starts", f"{self._where(state)}: {text}")
            else:
                self._compare(state, observe(runtime, self.recording.groups))

    def _where(self, state: State) -> str:
        name = "the start"
        for step in self.recording.steps:
            if step.begun <= state.first:
                name = repr(step.operation)[:120]
        return f"{self.recording.name}, moments {state.first} to {state.last}, in {name}"


def list_times(tree: Tree) -> list[tuple[bytes, Record, int | None]]:
    return list(read_times({path: leaf.data for path, leaf in tree.items() if leaf}))


def _derived(changed: set[str]) -> set[str]:
    """Return what startup may repair in silence: indexes, checksums, start records, a journal."""
    found = set()
    for path in changed:
        kind = layout.classify(tuple(path.split("/")), directory=False).kind
        if kind in SILENT_KINDS:
            found.add(path)
    return found


def _named(verdict: Plan, changed: set[str]) -> set[str]:
    """Return the files that the actions of the verdict mention."""
    named: set[str] = set()
    for action in verdict.actions:
        named |= {action.path, layout.temporary_file_name(action.path)}
        if action.kind in {"rebuild_aggregate_index", "cut_aggregate_snapshots"}:
            # Opening aggregates builds their index anew, both files of it.
            folder = action.path.rpartition("/")[0]
            named |= {path for path in changed if path.startswith(f"{folder}/")}
        topics: set[str] = set()
        if action.kind in {"resume_truncation", "create_internal_topic"}:
            topics = {action.path.split("/")[0]}
        if action.kind in {"resume_truncation", "finish_transaction"}:
            topics.add(INTERNAL_TOPIC)
        if action.kind == "finish_transaction":
            topics |= {topic for topic, _ in verdict.partitions}
        if action.kind == "create_internal_topic":
            named |= {layout.MANIFEST, layout.MANIFEST_TEMP}
        named |= {path for path in changed if path.split("/")[0] in topics}
    return named


def _without_undeclared_partitions(tree: Tree) -> Tree:
    """Remove the empty files of partitions that nobody declares; they have to be empty."""
    manifest = plan(MemoryEvidence(tree)).manifest
    kept: dict[str, Leaf | None] = {}
    for path, leaf in tree.items():
        name = layout.classify(tuple(path.split("/")), directory=leaf is None)
        definition = manifest.by_name.get(name.topic or "")
        count = definition.partitions if definition is not None else None
        if count is not None and name.partition is not None and name.partition >= count:
            if name.kind is FileKind.SEGMENT_LOG:
                assert leaf is not None
                assert not leaf.data, "a growth that was cut off leaves empty logs"
            continue
        kept[path] = leaf
    return kept


def _archived(tree: Tree, topic: str) -> Tree:
    """Return the tree after ``cursus-storage orphan archive`` has run on a real copy of it.

    The command must add one line to the history, which the result lacks.
    """
    with tempfile.TemporaryDirectory(prefix="cursus-crash-") as folder:
        log_dir = Path(folder, "log_dir")
        log_dir.mkdir()
        write_tree(tree, log_dir)
        words = ["orphan", "archive", "--log-dir", str(log_dir), "--topic", topic]
        with redirect_stdout(TextIOWrapper(BytesIO())):
            code = storage_cli.main([*words, "--archive-dir", str(Path(folder, "archive"))])
        assert code == 0, f"the archive of {topic} failed"
        result = read_tree(log_dir)
    before, after = tree.get(layout.RESTORE_HISTORY), result.pop(layout.RESTORE_HISTORY)
    (line,) = after.data.removeprefix(before.data if before else b"").strip().splitlines()
    assert b'"kind":"orphan_archived"' in line
    return result | ({layout.RESTORE_HISTORY: before} if before else {})


def write_tree(tree: Tree, log_dir: Path) -> None:
    """Put a tree on a real disk."""
    for path in sorted(tree):
        leaf = tree[path]
        if leaf is None:
            (log_dir / path).mkdir()
        else:
            (log_dir / path).write_bytes(leaf.data)
            (log_dir / path).chmod(leaf.mode)


def read_tree(log_dir: Path, *, locks: bool = False) -> dict[str, Leaf | None]:
    """A real tree, its lock files left out unless asked for."""
    found: dict[str, Leaf | None] = {}
    for path in log_dir.rglob("*"):
        name = str(path.relative_to(log_dir))
        kind = layout.classify(tuple(name.split("/")), directory=path.is_dir()).kind
        if not locks and layout.file_class(kind) is FileClass.LOCK:
            continue
        found[name] = (
            None if path.is_dir() else Leaf(path.read_bytes(), path.stat().st_mode & 0o777)
        )
    return found
