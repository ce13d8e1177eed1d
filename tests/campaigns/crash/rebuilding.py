"""Compare a rebuild of a crash state with a start on it.

A power cut can interrupt an operation, and also damage a record of another topic. The broker then
refuses to start, so ``cursus repair`` meets the leftovers that a start would have cleared away.
Outside the damaged topic, it must give what that start gives, and must list no loss.
"""

import os
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import fields
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from support.repairs import without_child

from campaigns.crash.harness import _without_undeclared_partitions, observe, read_tree, write_tree
from campaigns.crash.memory import ROOT, Leaf, MemoryFileSystem, Tree
from campaigns.crash.operations import (
    OUT_OF_RANGE,
    UNDECLARED,
    Checkpoint,
    Create,
    DropTail,
    Operation,
)
from campaigns.crash.recording import NOON, SETTINGS, Recording, Workload, machine, record
from campaigns.crash.tails import cut_tails, list_refused_tails
from campaigns.crash.workloads import publish
from campaigns.crash.world import RecoveredWorld
from cursus import layout
from cursus.backup.repair.request import Request
from cursus.backup.repair.run import run_repair
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.metadata.manifest import TopicDefinition

ASIDE = "aside"
_DAMAGED_LOG = layout.topic_file(ASIDE, layout.segment_log(0, 0))
_LATER = NOON + 3600 * 10**9
_USUAL_LINES = (
    "REPAIRED: ",
    "The record at 1 offset is lost",
    f"  {ASIDE} partition 0, offset 1, ",
    "The archive ",
    "The report is ",
    "Any readable records that were left out ",
    "Start the broker.",
)
_DOUBT_ABOUT_THE_DAMAGED_RECORD = "If transactions wrote any lost records"
#: Its group has grown, so it can no longer commit. A rebuild aborts it, and a start leaves it open.
_DOOMED_TRANSACTION = "too-late"
#: These workloads commit offsets of empty logs. A rebuild rightly takes that for a sign of loss.
_COMMITS_PAST_THE_END = {
    "groups",
    "growth",
    "internal-compaction",
    "transactions",
    "decided-and-deleted",
    "growing-groups",
}


def record_beside_a_topic(workload: Workload) -> Recording:
    """Record the workload in a directory that has a further topic, which it never touches."""
    setup = (Create(ASIDE, {"partitions": 1}), publish(ASIDE, 0, "a", "b", "c"), Checkpoint())
    # Dropping a tail removes durable records, so its crash states do show a lost end.
    operations = [it for it in workload.operations if not isinstance(it, DropTail)]
    before = workload.before
    if workload.name in _COMMITS_PAST_THE_END:
        before, operations = [*_fill_partitions(before)], [*_fill_partitions(operations)]
    return record(Workload(workload.name, operations, (*setup, *before)))


def _fill_partitions(operations: Sequence[Operation]) -> Iterator[Operation]:
    for it in operations:
        yield it
        if isinstance(it, Create):
            yield from (publish(it.name, n, *"r" * 20) for n in range(it.given["partitions"]))


def damage(tree: Tree) -> Tree:
    """Zero the second of the three records, so that no broker starts."""
    data = tree[_DAMAGED_LOG].data
    size = len(data) // 3
    return {**tree, _DAMAGED_LOG: Leaf(data[:size] + bytes(size) + data[2 * size :])}


def repair(tree: Tree) -> tuple[Tree, list[str]]:
    """Return the directory after the command, and what it says apart from the damaged record."""
    lines = []
    with (
        tempfile.TemporaryDirectory(prefix="cursus-crash-") as folder,
        without_child(),
        patch.object(os, "fsync"),
        patch("time.time_ns", return_value=_LATER),
    ):
        log_dir = Path(folder, "log")
        log_dir.mkdir()
        write_tree(tree, log_dir)
        request = Request(str(log_dir), archive=f"{folder}/archive", execute=True, accept_loss=True)
        run_repair(request, lines.append)
        return read_tree(log_dir), [it for it in lines if not it.startswith(_USUAL_LINES)]


class Start(NamedTuple):
    """What a broker serves. ``is_certain`` is false if the files alone leave room for a loss."""

    world: RecoveredWorld
    definitions: dict[str, TopicDefinition]
    is_certain: bool


def start(tree: Tree, groups: set[str]) -> Start:
    """Start a broker, after the documented remedy for each refusal that a crash can cause."""
    system = MemoryFileSystem(tree, clock=_LATER)
    with BlockingRuntime.start(ROOT, SETTINGS, machine(system)) as runtime:
        refusal = runtime.diagnostics
        if refusal is None:
            is_certain = not any(it.code == "snapshot_zeroed" for it in runtime.plan.findings)
            return Start(observe(runtime, groups), dict(runtime.storage.topics), is_certain)
    if tails := list(list_refused_tails(tree, runtime.plan)):
        return start(cut_tails(tree, tails), groups)._replace(is_certain=False)
    if refusal.code == OUT_OF_RANGE:
        return start(_without_undeclared_partitions(tree), groups)
    assert refusal.code == UNDECLARED, refusal.reason
    orphan = {path: it for path, it in tree.items() if path.split("/")[0] == refusal.path}
    started = start({path: it for path, it in tree.items() if path not in orphan}, groups)
    # A rebuild keeps an orphan with records, as a closed topic.
    has_records = any(it.data for path, it in orphan.items() if path.endswith(".log"))
    return started._replace(is_certain=False) if has_records else started


def compare(tree: Tree, groups: set[str]) -> list[str]:
    """Return how a rebuild of the crash state, with a damaged record, differs from a start."""
    started = start(tree, groups)
    repaired, lines = repair(damage(tree))
    if lines and lines[0].startswith("NOT REPAIRED"):
        return [] if _has_unrecognisable_folder(tree, started) else lines
    rebuilt = start(repaired, groups)
    if not started.is_certain:
        return [
            f"{key} lacks records"
            for key, (_, _, records) in started.world.logs.items()
            if key[0] != ASIDE and not _has_all(rebuilt.world.logs[key][2], records)
        ]
    world, excused = started.world, [_DOUBT_ABOUT_THE_DAMAGED_RECORD]
    # Only the groups of a deleted topic would show it if the manifest had lost that topic.
    if gone := {name for name, it in world.groups.items() if it.topic not in world.topics}:
        excused += ["Left out topics or groups", *(f"  group {name}, " for name in gone)]
    skipped = {(ASIDE, 0), *gone, _DOOMED_TRANSACTION}
    # The damaged record may have been all that shows a commit in place of these zeros.
    if _has_zeroed_frame(tree[layout.JOURNAL].data):
        excused += ["More records may be missing", f"  {layout.JOURNAL}: "]
        skipped |= {name for name, (state, _) in world.transactions.items() if state == "open"}
    if started.definitions != rebuilt.definitions:
        lines.append(f"the topics are {rebuilt.definitions}, not {started.definitions}")
    lines += _list_differences(world, rebuilt.world, skipped)
    return [it for it in lines if not it.startswith(tuple(excused))]


def _has_all(rebuilt: dict, started: dict) -> bool:
    """If a log's end is in doubt, a rebuild finishes a decided commit after its jump."""
    finished = [record for offset, record in rebuilt.items() if offset >= 10_000_000]
    return all(rebuilt.get(offset) == it or it in finished for offset, it in started.items())


def _has_unrecognisable_folder(tree: Tree, started: Start) -> bool:
    """Is there an undeclared folder without a log? It could be another program's."""
    folders = {path for path, leaf in tree.items() if leaf is None and "/" not in path}
    with_logs = {path.split("/")[0] for path in tree if path.endswith(".log")}
    return bool(folders - with_logs - started.definitions.keys())


def _has_zeroed_frame(journal: bytes) -> bool:
    position = 0
    while length := int.from_bytes(journal[position : position + 4]):
        position += 8 + length
    return position < len(journal)


def _list_differences(started: RecoveredWorld, rebuilt: RecoveredWorld, skip: set) -> Iterator[str]:
    for name in (it.name for it in fields(RecoveredWorld)):
        wanted, found = getattr(started, name), getattr(rebuilt, name)
        for key in sorted({*wanted, *found} - skip):
            if wanted.get(key) != found.get(key):
                yield f"{name} of {key}: {wanted.get(key)} after a start, but {found.get(key)}"
