"""Choose the code to mutate, and draw mutants: a changed condition, or a deleted call."""

import ast
import random
import re
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import parso
from cosmic_ray.ast import ast_nodes
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator

from mutants import calls

SOURCES = (
    # Durability
    "cursus/broker/partition/partition.py",
    "cursus/replay/checks/checkpoints.py",
    "cursus/replay/unwritten_blocks.py",
    "cursus/storage/disk/durable.py",
    "cursus/storage/disk/failed_syncs.py",
    "cursus/storage/disk/file_guard.py",
    "cursus/storage/disk/rescue.py",
    "cursus/storage/disk/write_queue.py",
    "cursus/storage/log/partition_files.py",
    "cursus/storage/log/partition_log.py",
    "cursus/storage/log/segment_files.py",
    "cursus/storage/metadata/journal_log.py",
    "cursus/storage/metadata/journal_store.py",
    # Visibility
    "cursus/broker/partition/fetch.py",
    "cursus/broker/partition/visibility.py",
    "cursus/replay/checks/transaction_records.py",
    # Fencing
    "cursus/broker/coordinator/group_membership.py",
    "cursus/broker/partition/producer_state.py",
    "cursus/replay/checks/idempotence.py",
    # Retention
    "cursus/replay/retention_rules.py",
    "cursus/storage/log/retention.py",
    "cursus/storage/log/segment_listing.py",
    # Epochs and revisions
    "cursus/broker/coordinator/group_offsets.py",
    "cursus/replay/checks/consumer_groups.py",
    "cursus/replay/checks/consumer_offsets.py",
    "cursus/replay/checks/producers.py",
    "cursus/replay/checks/transactions.py",
    # The outcome of transactions
    "cursus/broker/coordinator/transaction_coordinator.py",
    "cursus/broker/coordinator/transaction_state.py",
    "inspect_db/salvage/commits/*.py",
    "inspect_db/salvage/metadata/transactions.py",
    # Compaction
    "cursus/storage/log/compaction.py",
    # The index of aggregates
    "cursus/broker/partition/aggregates.py",
    "cursus/broker/partition/event_*.py",
    "cursus/storage/metadata/aggregate_store.py",
    # The start after a log has lost its end
    "cursus/broker/startup_repairs.py",
    "cursus/replay/changes/planner.py",
    "cursus/replay/checks/lost_end.py",
    "cursus/replay/startup.py",
    "cursus/replay/judging/*.py",
    "cursus/replay/checks/vanished_commits.py",
    # The start after a power cut
    "cursus/formats/zero_tail.py",
    "cursus/replay/unsynced_tail.py",
    # Creating, truncating and deleting topics
    "cursus/broker/group_steps.py",
    "cursus/broker/lifecycle.py",
    # The verdict on a loss, and the recovery from it
    "inspect_db/incident/*.py",
    "inspect_db/recovery/*.py",
    "inspect_db/salvage/reading/log_end.py",
    "inspect_db/salvage/consumers/staleness.py",
    # Which backups a series accepts and deletes
    "cursus/backup/series/*.py",
    "cursus/replay/offset_gaps.py",
    # The notes on the result of a query
    "inspect_db/sql/notes/causes.py",
    "inspect_db/sql/notes/query_checks.py",
    "inspect_db/sql/notes/single_queries.py",
    "inspect_db/sql/notes/table_limits.py",
    # Redaction
    "inspect_db/fixtures/redact*.py",
)
#: Where ``--syncs`` and ``--since`` look.
PRODUCT = ("cursus/**/*.py", "inspect_db/**/*.py")

_COUNTERS = "epoch|generation|revision|sequence"
#: The plausible mistakes, each with a pattern for the lines to which it applies.
OPERATORS = {
    "ReplaceComparisonOperator_Lt_LtE": "",
    "ReplaceComparisonOperator_LtE_Lt": "",
    "ReplaceComparisonOperator_Gt_GtE": "",
    "ReplaceComparisonOperator_GtE_Gt": "",
    "ReplaceComparisonOperator_Eq_NotEq": "",
    "ReplaceComparisonOperator_NotEq_Eq": "",
    "ReplaceComparisonOperator_NotEq_Lt": _COUNTERS,
    "ReplaceComparisonOperator_NotEq_Gt": _COUNTERS,
    "ReplaceComparisonOperator_Is_IsNot": "",
    "ReplaceComparisonOperator_IsNot_Is": "",
    "ReplaceAndWithOr": "",
    "ReplaceOrWithAnd": "",
    "ReplaceUnaryOperator_Delete_Not": "",
    # Only on lines without another operator. These are easy to catch, and would inflate the score.
    "AddNot": r"^(?!.*([<>]|[=!]=|\b(is|and|or|not(?! in))\b))",
}


@dataclass(frozen=True)
class Mutant:
    path: str
    line: int
    function: str
    mutate_source: Callable[[], str]
    #: What a deleted call is called in the output and in equivalent.toml.
    label: str = ""


def draw_mutants(seed: int, since: str | None = None) -> list[Mutant]:
    """Return all mutants in random order, so that two slices are draws without overlap.

    They are those of the core rules, or of the product's lines that differ from commit ``since``.
    """
    changed = _find_changed_lines(since) if since else {}
    mutants: list[Mutant] = []
    for path, source in _read_sources(changed if since else SOURCES):
        mutants += _change_conditions(path, source)
        mutants += _delete_calls(path, source, calls.find_statements(source))
    if since:
        mutants = [it for it in mutants if it.line in changed[it.path]]
    random.Random(seed).shuffle(mutants)
    return mutants


def list_sync_mutants() -> list[Mutant]:
    """Return one mutant for each call in the product that syncs a file or a directory."""
    return [
        mutant
        for path, source in _read_sources(PRODUCT)
        for mutant in _delete_calls(path, source, calls.find_syncs(source))
    ]


def _find_changed_lines(commit: str) -> dict[str, set[int]]:
    """Return, by path, the numbers of the product's lines that are new since the commit."""
    # This copy has no .git, so git finds the checkout around it, which has the same files.
    paths = [f":(top,glob){pattern}" for pattern in PRODUCT]
    options = ["--patch", "--unified=0", "--find-renames", "--no-prefix"]
    command = ["git", "diff-index", *options, commit, "--", *paths]
    diff = subprocess.run(command, check=False, stdout=subprocess.PIPE, text=True)
    if diff.returncode:
        raise SystemExit(f"git cannot compare the checkout with {commit}.")
    changed: dict[str, set[int]] = {}
    path = ""
    for text in diff.stdout.splitlines():
        if text.startswith("+++ "):
            path = text.removeprefix("+++ ")
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))? @@", text):
            first, count = int(hunk[1]), int(hunk[2] or 1)
            if count:  # a deleted file has no lines left
                changed.setdefault(path, set()).update(range(first, first + count))
    return changed


def _read_sources(patterns: Iterable[str]) -> Iterator[tuple[str, str]]:
    for pattern in patterns:
        paths = sorted(Path().glob(pattern))
        assert paths, f"{pattern} has moved; correct its name in {__file__}"
        yield from ((str(path), path.read_text()) for path in paths)


def _delete_calls(path: str, source: str, places: Iterable[calls.Place]) -> Iterator[Mutant]:
    seen: Counter[tuple[str, str]] = Counter()
    for function, node in places:
        label = f"without {ast.unparse(node)}"
        seen[function, label] += 1
        if seen[function, label] > 1:  # or the reason for one call would excuse its twin
            label += f" #{seen[function, label]}"
        yield Mutant(path, node.lineno, function, partial(calls.delete_call, source, node), label)


def _change_conditions(path: str, source: str) -> Iterator[Mutant]:
    lines = source.splitlines()
    nodes = list(ast_nodes(parso.parse(source)))
    for name, pattern in OPERATORS.items():
        operator = get_operator(f"core/{name}")()
        places = [(node, span) for node in nodes for span in operator.mutation_positions(node)]
        for occurrence, (node, ((line, _), _)) in enumerate(places):
            function = node.search_ancestor("funcdef")
            text = lines[line - 1].strip()
            if function and re.search(pattern, text) and not text.startswith("assert "):
                mutate = partial(mutate_code, source, operator, occurrence)
                yield Mutant(path, line, function.name.value, mutate)
