"""Mutants with a deliberate bug in transactions or aggregates, for ``test_bank.py``.

Each comes with a seed of the bank simulation that detects it.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from campaigns.crash.mutants import build_growth_without_offsets
from campaigns.simulation.mutants import Mutant
from cursus.broker.coordinator import transaction_state as engine
from cursus.broker.coordinator.group_membership import Membership
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.coordinator.transaction_coordinator import Coordinator, Owner
from cursus.broker.group_steps import GroupSteps
from cursus.broker.partition.aggregates import PartitionAggregates
from cursus.broker.partition.event_versions import EventBatch
from cursus.broker.partition.partition import Accepted
from cursus.client import Transaction
from cursus.client.consumer.transaction_link import TransactionLink
from cursus.server.commands import events, transactions

_added = engine._add_missing
_check = PartitionAggregates.require_next_version


class MutantCase(NamedTuple):
    """A mutant, a seed that detects it, and the invariant that it violates with this seed."""

    bug: Mutant
    seed: int
    invariant: str


def _at_once(_call: Any, _name: str, answer: Any) -> Any:
    return answer


def _any_epoch(self: Coordinator, owner: Owner) -> Any:
    return self.state(owner.id)


def _anybody(*_: Any) -> None:
    pass


def _no_offsets(_state: Any) -> Mapping[Any, Any]:
    return {}


def _without_the_first_partition(partition: Any, staged: Any, due: Sequence[Any]) -> Accepted:
    if partition.key == ("ledger", 0):
        return Accepted(partition.log, range(0), 0)
    return _added(partition, staged, due)


def _durable_version(self: PartitionAggregates, key: bytes, version: int) -> None:
    """Check a writer's expected version against durable events only, ignoring pending ones."""
    if version != self.version(key) + 1:
        _check(self, key, version)


def _event_at_once(_accepted: Accepted, answer: Any, _failed: Any) -> Any:
    return answer


async def _nothing(*_: Any) -> int:
    return 0


async def _assume_executed(self: Transaction, _attempts: Any) -> None:
    """Treat the steps without a response as executed."""
    self._discard_responses()


def _mutant_case(
    broken: str, owner: Any, name: str, replacement: Any, seed: int, invariant: str
) -> MutantCase:
    return MutantCase(Mutant(broken, ((owner, name, replacement),)), seed, invariant)


MUTANTS: Final = (
    _mutant_case(
        "stages before the disk", transactions, "_respond_when_durable", _at_once, 55, "there"
    ),
    _mutant_case(
        "lets a fenced producer commit", Coordinator, "require_owned_state", _any_epoch, 5, "fenced"
    ),
    _mutant_case("lets a former member commit", Membership, "require_owner", _anybody, 2, "once"),
    _mutant_case("commits without the offsets", engine, "staged_offsets", _no_offsets, 2, "there"),
    _mutant_case(
        "skips a partition", engine, "_add_missing", _without_the_first_partition, 0, "there"
    ),
    _mutant_case(
        "grows without the offsets",
        Groups,
        "build_growth",
        build_growth_without_offsets,
        1,
        "offsets",
    ),
    _mutant_case("leaves the group too small", GroupSteps, "grow", _nothing, 1, "grown"),
    _mutant_case("never times out", Coordinator, "abort_overdue", _nothing, 1, "time-out"),
    # The check of each batch would refuse the second writer too.
    MutantCase(
        Mutant(
            "accepts two writers",
            (
                (PartitionAggregates, "require_next_version", _durable_version),
                (EventBatch, "_require_retries", _anybody),
            ),
        ),
        0,
        "there",
    ),
    _mutant_case("appends before the disk", events, "AfterDisk", _event_at_once, 0, "answer"),
    _mutant_case("client skips aborted records", TransactionLink, "rewind", _nothing, 0, "offsets"),
    _mutant_case(
        "client trusts lost steps",
        Transaction,
        "_restart_in_new_epoch",
        _assume_executed,
        0,
        "whole",
    ),
)
