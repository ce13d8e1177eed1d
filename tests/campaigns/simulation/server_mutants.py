"""Mutants of the server, with which ``test_broker.py`` tests the broker simulation.

A mutant is a deliberate bug, made by patching a function for the duration of a test. Each of these
breaks one guarantee to clients, and the simulation must detect it.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from campaigns.simulation.mutants import Mutant
from cursus.broker.coordinator import group_membership
from cursus.broker.coordinator.group_membership import Members, Membership
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.lifecycle import Lifecycle
from cursus.broker.partition.partition import Accepted, Partition
from cursus.broker.partition.producer_state import Producers
from cursus.server.commands import publish, stream
from cursus.server.context.admission import Admission
from cursus.server.context.responses import AfterDisk
from cursus.server.network.connection import Connection

_answer = publish._format_acknowledgement
_fetch_page = stream.fetch_page
_find = stream.find_partitions
_shares = group_membership.assign_ranges
_deal = Members.rebalance
_accept = Partition.accept
_commit = Groups.commit
_snapshot = Groups._add_snapshot
_register_group = Lifecycle.register_group


def _acknowledge_before_fsync(self: Connection, slot: Any, outcome: AfterDisk) -> None:
    """Do not wait for the disk."""
    slot.awaits_disk = True
    slot.response = outcome.response
    self._loop.call_soon(self._flush)


def _respond_out_of_order(self: Connection) -> None:
    """Send whatever is ready."""
    for slot in [slot for slot in self._pending_requests if slot.response is not None]:
        self._pending_requests.remove(slot)
        self._finish(slot)
    self._process_input()


def _report_next_offset(batch: Any, accepted: Accepted) -> bytes:
    """Name the end of the log instead of the last record."""
    assert accepted.last is not None
    more = Accepted(accepted.log, accepted.offsets, accepted.end, last=accepted.last + 1)
    return _answer(batch, more)


def _same_generation(self: Members, moment: int) -> None:
    """Reassign the partitions without increasing the generation."""
    _deal(self, moment)
    self.generation = max(self.generation - 1, 1)


def _assign_all_partitions(partitions: int, members: int) -> list[range]:
    """Assign every partition to every member."""
    return [range(partitions)] * members


def _skip_ownership_check(
    self: Membership, group: str, member: str, generation: int, partitions: Any
) -> None:
    """Check that the member exists, but not its partitions or its generation."""
    self.require_member(group, member, None)


def _never_released(self: Admission) -> None:
    """Never release the capacity that an admitted request has reserved."""


def _any_group(self: Groups, group: str) -> Any:
    """Find a group by the first letter of its name."""
    names = sorted(name for name in self._groups if name[:1] == group[:1])
    return self._groups[names[0]].state if group in self._groups else None


async def _repeat_last_record(
    services: Any, arguments: Any, partition: Partition, offset: int, *rest: Any
) -> Any:
    """Read from the record before the next one."""
    return await _fetch_page(services, arguments, partition, max(offset - 1, 0), *rest)


def _not_written(
    self: Groups, group: str, topic: str, offsets: Iterable[tuple[int, int]]
) -> Accepted:
    """Accept a commit, and do not write it."""
    return Accepted(self._log_of(0), range(0), 0)


def _first_partition(
    self: Groups, group: str, topic: str, offsets: Iterable[tuple[int, int]]
) -> Accepted:
    """Commit everything for partition 0."""
    return _commit(self, group, topic, [(0, max(offset for _, offset in offsets))])


def _expose_undurable_offsets(
    self: Groups, group: str, topic: str, offsets: Iterable[tuple[int, int]]
) -> Accepted:
    """Let other clients fetch offsets that are not yet durable."""
    pairs = list(offsets)
    accepted = _commit(self, group, topic, pairs)
    self._groups[group].state.offsets.setdefault(topic, {}).update(pairs)
    return accepted


def _not_idempotent(self: Partition, records: Sequence[Any], **__: Any) -> Accepted:
    """Treat a retry as a new record."""
    self.producers = Producers(self.key[0], self.producers._clock)
    return _accept(self, records)


def _drop_queued_responses(self: Connection) -> None:
    """Send one response, and drop those that are queued after it."""
    if self._pending_requests and self._pending_requests[0].response is not None:
        self._finish(self._pending_requests.popleft())


def _overlapping(partitions: int, members: int) -> list[range]:
    """Give the partition at each border to both sides."""
    return [range(max(share.start - 1, 0), share.stop) for share in _shares(partitions, members)]


def _first_of_topic(services: Any, session: Any, wanted: Any, **more: Any) -> list[Partition]:
    """Find partition 0, whichever is asked for."""
    found = _find(services, session, wanted, **more)
    return [services.storage.topics.partition(partition.key[0], 0) for partition in found]


async def _skip_one_record(
    services: Any, arguments: Any, partition: Partition, offset: int, *rest: Any
) -> Any:
    """Skip the next record."""
    return await _fetch_page(services, arguments, partition, offset + 1, *rest)


def _nothing(_self: Any) -> None:
    """Leave out a step."""


def _in_the_new_log(self: Groups, group: Any, topic: str, given: dict[int, int]) -> Accepted:
    """Let a repeated commit wait for the end of the old log in the log that now has the key."""
    if latest := group.latest.get(topic):
        latest.log = self._log_of(latest.writer.key_hash)
    return _snapshot(self, group, topic, given)


async def _counted_early(self: Lifecycle, group: str, topic: str, **options: Any) -> bool:
    """Look at the topic before earlier steps have run."""
    count = self._topics.definition(topic).partitions
    return await _register_group(self, group, topic, count, **options)


MUTANTS: Final = (
    Mutant("answers before the disk", ((Connection, "_wait_for_disk", _acknowledge_before_fsync),)),
    Mutant("answers in any order", ((Connection, "_flush", _respond_out_of_order),)),
    Mutant("forgets who waits behind an answer", ((Connection, "_flush", _drop_queued_responses),)),
    Mutant("names the wrong offset", ((publish, "_format_acknowledgement", _report_next_offset),)),
    Mutant("appends repetitions", ((Partition, "accept", _not_idempotent),)),
    Mutant("keeps the generation", ((Members, "rebalance", _same_generation),)),
    Mutant(
        "gives a partition to everybody",
        ((group_membership, "assign_ranges", _assign_all_partitions),),
    ),
    Mutant("gives a border to two", ((group_membership, "assign_ranges", _overlapping),)),
    Mutant("lets anybody commit", ((Membership, "require_owner", _skip_ownership_check),)),
    Mutant("never makes room", ((Admission, "release_slot", _never_released),)),
    Mutant("mixes groups up", ((Groups, "get", _any_group),)),
    Mutant("streams a record twice", ((stream, "fetch_page", _repeat_last_record),)),
    Mutant("streams another partition", ((stream, "find_partitions", _first_of_topic),)),
    Mutant("does not write commits", ((Groups, "commit", _not_written),)),
    Mutant("mixes partitions up", ((Groups, "commit", _first_partition),)),
    Mutant("shows commits too early", ((Groups, "commit", _expose_undurable_offsets),)),
    Mutant("skips a record in a stream", ((stream, "fetch_page", _skip_one_record),)),
    Mutant("keeps ended streams", ((stream.Stream, "release", _nothing),)),
    Mutant("keeps silent members", ((Membership, "expire", _nothing),)),
    Mutant("ignores heartbeats", ((Membership, "heartbeat", Membership.require_member),)),
    Mutant("waits for the wrong log", ((Groups, "_add_snapshot", _in_the_new_log),)),
    Mutant("registers for a deleted topic", ((Lifecycle, "register_group", _counted_early),)),
)
