"""Choose the code to mutate, and draw mutants of it with the operators of Cosmic Ray."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import parso
from cosmic_ray.ast import ast_nodes
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator

SOURCES = (
    # Durability
    "cursus/broker/partition/partition.py",
    "cursus/replay/checks/checkpoints.py",
    "cursus/storage/disk/durable.py",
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
    # Epochs and revisions
    "cursus/broker/coordinator/group_offsets.py",
    "cursus/replay/checks/consumer_groups.py",
    "cursus/replay/checks/consumer_offsets.py",
    "cursus/replay/checks/producers.py",
    "cursus/replay/checks/transactions.py",
    # The outcome of transactions
    "cursus/broker/coordinator/transaction_coordinator.py",
    "cursus/broker/coordinator/transaction_state.py",
    "inspect_db/salvage/commits/outcomes.py",
    "inspect_db/salvage/commits/witness.py",
    "inspect_db/salvage/transactions.py",
)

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
    function: str
    operator: str
    occurrence: int

    def mutate_source(self) -> str:
        operator = get_operator(f"core/{self.operator}")()
        return mutate_code(Path(self.path).read_text(), operator, self.occurrence)


def draw_mutants(seed: int) -> list[Mutant]:
    """Return all mutants in random order, so that two slices are draws without overlap."""
    mutants = [mutant for path in SOURCES for mutant in _find_mutants(path)]
    random.Random(seed).shuffle(mutants)
    return mutants


def _find_mutants(path: str) -> Iterator[Mutant]:
    source = Path(path).read_text()
    lines = source.splitlines()
    nodes = list(ast_nodes(parso.parse(source)))
    for name, pattern in OPERATORS.items():
        operator = get_operator(f"core/{name}")()
        places = [(node, span) for node in nodes for span in operator.mutation_positions(node)]
        for occurrence, (node, ((line, _), _)) in enumerate(places):
            function = node.search_ancestor("funcdef")
            text = lines[line - 1].strip()
            if function and re.search(pattern, text) and not text.startswith("assert "):
                yield Mutant(path, function.name.value, name, occurrence)
