"""Planted bugs in transactions and aggregates, each with a seed of the bank that finds it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from campaigns.simulation.planted import Planted
from cursus.broker.coordinator import transaction_state as engine
from cursus.broker.coordinator.group_membership import Membership
from cursus.broker.coordinator.transaction_coordinator import Coordinator, Owner
from cursus.broker.partition.aggregates import PartitionAggregates
from cursus.broker.partition.partition import Accepted
from cursus.client import Consumer, Transaction
from cursus.server.commands import events, transactions

_added = engine._added
_check = PartitionAggregates.check


class Found(NamedTuple):
    """A bug, a seed that finds it, and the law that it breaks there."""

    bug: Planted
    seed: int
    law: str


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
    """Let a writer pass that has not seen the events on their way to the disk."""
    if version != self.version(key) + 1:
        _check(self, key, version)


def _event_at_once(_accepted: Accepted, answer: Any, _failed: Any) -> Any:
    return answer


async def _nothing(*_: Any) -> int:
    return 0


async def _go_on(self: Transaction, _attempts: Any) -> None:
    """Take the steps without an answer for executed."""
    self._forget_answers()


def _found(broken: str, owner: Any, name: str, replacement: Any, seed: int, law: str) -> Found:
    return Found(Planted(broken, ((owner, name, replacement),)), seed, law)


PLANTED: Final = (
    _found("stages before the disk", transactions, "_durably", _at_once, 4, "once"),
    _found("lets a fenced producer commit", Coordinator, "owned", _any_epoch, 1, "fenced"),
    _found("lets a former member commit", Membership, "require_owner", _anybody, 2, "once"),
    _found("commits without the offsets", engine, "staged_offsets", _no_offsets, 1, "offsets"),
    _found("skips a partition", engine, "_added", _without_the_first_partition, 0, "there"),
    _found("never times out", Coordinator, "abort_overdue", _nothing, 9, "time-out"),
    _found("accepts two writers", PartitionAggregates, "check", _durable_version, 0, "there"),
    _found("appends before the disk", events, "AfterDisk", _event_at_once, 0, "answer"),
    _found("client skips aborted records", Consumer, "rewind", _nothing, 2, "offsets"),
    _found("client trusts lost steps", Transaction, "_start_over", _go_on, 20, "whole"),
)
