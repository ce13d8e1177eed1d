"""Track the members of consumer groups and assign their partitions, for the server's commands.

Groups and their offsets are durable (``cursus.broker.coordinator.group_offsets``), but members are
not. After startup, a group has no members, and its generation is 0. Each change to the members
starts a new generation and assigns all partitions again. Requests with an older generation are
refused::

    join, leave, expiry    generation + 1, new assignments
    the group grows        the same, if it has members
    heartbeat, sync        record that the member is alive

A member can ask to keep its partitions through such a change, until it has committed them
(:mod:`cursus.broker.coordinator.partition_holds`).

When a group is deleted and registered again, the new group has no members.

Source: docs/spec/consumer-metadata.md, sections 8.1 to 8.3; docs/spec/README.md, decisions 37, 70
and 82.
"""

import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Final, NamedTuple

from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.coordinator.partition_holds import Holds
from cursus.formats.timestamps import MonotonicClock, TimestampClock
from cursus.replay.checks.consumer_state import GroupState

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
#: A member ID is the name that the client has sent, with a suffix such as "-0042".
_SUFFIX_LENGTH: Final = len("-0000")
_SUFFIXES: Final = 10_000
#: Maximum length of a member ID in characters, including its suffix.
MAX_MEMBER_ID: Final = 1024


class FencedError(Exception):
    """The sender of a request is not a member, or its generation is too old.

    ``code`` is an error code of the protocol, and ``facts`` contains the fields of the error.
    """

    def __init__(self, code: str, **facts: object) -> None:
        super().__init__(code)
        self.code = code
        self.facts = facts


class HandoverRequest(NamedTuple):
    """The fields of a join that takes part in handovers.

    ``timeout_ns`` is how long the member may need to release a partition. ``holding`` has the
    partitions that it still works on, and is ``None`` in its first join.
    """

    timeout_ns: int
    holding: Collection[int] | None


@dataclass(slots=True)
class Member:
    """A member of a group.

    ``last_seen_ns`` is when the member sent its last request, on the monotonic clock. ``heartbeat``
    is the same time on the wall clock. ``handover_ns`` is ``None`` if the member takes no part in
    handovers.
    """

    id: str
    last_seen_ns: int
    heartbeat: int
    partitions: range
    handover_ns: int | None = None


@dataclass(slots=True)
class Members:
    """The members of a group by ID.

    ``registered`` and ``rebalanced`` are the times of the last registration request and the last
    new generation, or 0 if there was none since startup.

    The ``watchers`` are called after each change of the members or the holds.
    """

    group: GroupState
    generation: int = 0
    registered: int = 0
    rebalanced: int = 0
    by_id: dict[str, Member] = field(default_factory=dict)
    holds: Holds = field(default_factory=Holds)
    watchers: dict[Callable[[], object], None] = field(default_factory=dict)

    @property
    def last_activity(self) -> int:
        """The time of the last registration request, new generation or heartbeat, or 0."""
        heartbeats = (member.heartbeat for member in self.by_id.values())
        return max(self.registered, self.rebalanced, *heartbeats)

    def sorted_by_id(self) -> list[Member]:
        """Return the members, sorted by the bytes of their IDs as the clients sent them."""
        return sorted(self.by_id.values(), key=lambda m: m.id.encode("utf-8", "surrogateescape"))

    def rebalance(self, timestamp: int) -> None:
        """Start a new generation, and assign every partition to a member."""
        self.generation += 1
        self.rebalanced = timestamp
        members = self.sorted_by_id()
        assignments = assign_ranges(self.group.partition_count, len(members))
        for member, partitions in zip(members, assignments, strict=True):
            member.partitions = partitions


def assign_ranges(partitions: int, members: int) -> list[range]:
    """Split the partitions into consecutive ranges, one for each member.

    The first ranges can have one more partition than the others.
    """
    ranges = []
    start = 0
    for index in range(members):
        end = start + partitions // members
        if index < partitions % members:
            end += 1
        ranges.append(range(start, end))
        start = end
    return ranges


class Membership:
    """The members of all groups.

    ``monotonic_clock`` measures sessions, and ``wall_clock`` gives the times that are reported.
    :meth:`expire` removes members that have not sent a request for ``session_ns``.
    """

    def __init__(
        self,
        groups: Groups,
        monotonic_clock: MonotonicClock,
        wall_clock: TimestampClock,
        random: Random,
        session_ns: int,
    ) -> None:
        self._groups = groups
        self._monotonic_clock = monotonic_clock
        self._wall_clock = wall_clock
        self._random = random
        self._session_ns = session_ns
        self._members: dict[str, Members] = {}

    # -- current state ---------------------------------------------------------------------

    def members_of(self, group: GroupState) -> Members:
        """Return the members of an existing group."""
        members = self._members.get(group.name)
        if members is None or members.group is not group:
            members = Members(group)
            self._members[group.name] = members
        return members

    def count(self, group: str) -> int:
        """Return the number of members of a group, or 0 if the group is unknown."""
        state = self._groups.get(group)
        return len(self.members_of(state).by_id) if state is not None else 0

    def require_member(self, group: str, member: str, generation: int | None) -> Member:
        """Return a member. Unless ``generation`` is ``None``, it must be the current generation.

        Raises :class:`FencedError`.
        """
        state = self._groups.get(group)
        if state is None:
            raise FencedError("group_not_found", group=group)
        members = self.members_of(state)
        current = members.by_id.get(member)
        if current is None:
            raise FencedError("member_not_found", member=member, group=group)
        if generation is not None and generation != members.generation:
            raise FencedError(
                "GEN_MISMATCH",
                current=members.generation,
                requested=generation,
                group=group,
                member=member,
            )
        return current

    def require_owner(
        self, group: str, member: str, generation: int, partitions: Iterable[int]
    ) -> None:
        """Raise :class:`FencedError` unless all ``partitions`` are assigned to the member."""
        owned = self.require_member(group, member, generation).partitions
        for partition in partitions:
            if partition not in owned:
                raise FencedError(
                    "NOT_OWNER",
                    partition=partition,
                    member=member,
                    group=group,
                    generation=generation,
                )

    def require_committer(
        self, group: str, member: str, generation: int, partitions: Collection[int]
    ) -> None:
        """Like :meth:`require_owner`, but also accept held partitions, in any generation."""
        current = self.require_member(group, member, None)
        holds = self._members[group].holds
        others = [partition for partition in partitions if not holds.is_held(partition, current)]
        if others or not partitions:
            self.require_owner(group, member, generation, others)

    # -- changes ---------------------------------------------------------------------------

    def note_registration(self, group: GroupState) -> None:
        """Record that a client has requested the registration of the group."""
        self.members_of(group).registered = self._wall_clock()

    def join(self, group: GroupState, name: str, handover: HandoverRequest | None = None) -> Member:
        """Add a member, or return the existing member with this name."""
        members = self.members_of(group)
        is_first = members.generation == 0
        member = self._find_rejoining(members, name)
        if member is None:
            member = Member(
                self._new_id(members, name), last_seen_ns=0, heartbeat=0, partitions=range(0)
            )
            members.by_id[member.id] = self._mark_alive(member)
            members.rebalance(self._wall_clock())
        member.handover_ns = None if handover is None else handover.timeout_ns
        if handover is not None:
            existing = range(group.partition_count)
            if is_first and handover.holding is not None:  # it has returned after a restart
                members.holds.reserve(existing, self._monotonic_clock() + self._session_ns)
            members.holds.claim(member, {it for it in handover.holding or () if it in existing})
        self._update_holds(members)
        return self._mark_alive(member)

    def assign_added_partitions(self, group: GroupState) -> None:
        """Start a new generation for a group that has grown.

        This also fences the open transactions that have offsets for its old epoch.
        """
        members = self.members_of(group)
        if members.by_id:
            members.rebalance(self._wall_clock())
            self._update_holds(members)

    def _update_holds(self, members: Members) -> None:
        # A member can take a session to learn that it must release a partition.
        members.holds.update(members.by_id, start_ns=self._monotonic_clock() + self._session_ns)
        for watcher in list(members.watchers):
            watcher()

    @staticmethod
    def _find_rejoining(members: Members, name: str) -> Member | None:
        """Find a member by its ID, or by the UUID with which it first joined.

        A name that is not a UUID does not identify a member, because several members can share it.
        """
        existing = members.by_id.get(name)
        if existing is None and _UUID.fullmatch(name):
            for member in members.by_id.values():
                if member.id[:-_SUFFIX_LENGTH] == name:
                    return member
        return existing

    def _new_id(self, members: Members, name: str) -> str:
        """Return an unused member ID: the name followed by four digits."""
        longest = MAX_MEMBER_ID - _SUFFIX_LENGTH
        if len(name) > longest:
            text = f"the name of the member has more than {longest} characters"
            raise FencedError("join_group_failed", reason=text)
        start = self._random.randrange(_SUFFIXES)
        for step in range(_SUFFIXES):
            member_id = f"{name}-{(start + step) % _SUFFIXES:04}"
            if member_id not in members.by_id:
                return member_id
        raise FencedError("join_group_failed", reason="10,000 members have this name")

    def heartbeat(self, group: str, member: str, generation: int) -> Member:
        """Record that a member is alive. Raises :class:`FencedError`."""
        return self._mark_alive(self.require_member(group, member, generation))

    def _mark_alive(self, member: Member) -> Member:
        member.last_seen_ns = self._monotonic_clock()
        member.heartbeat = self._wall_clock()
        return member

    def leave(self, group: str, member: str, generation: int | None) -> None:
        """Remove a member from its group. Raises :class:`FencedError`."""
        self.require_member(group, member, generation)
        members = self._members[group]
        del members.by_id[member]
        members.rebalance(self._wall_clock())
        self._update_holds(members)

    def expire(self) -> int:
        """Remove members that have not sent a request within the session timeout.

        Returns how many were removed. Also ends the holds that are overdue.
        """
        cutoff_ns = self._monotonic_clock() - self._session_ns
        count = 0
        for name, members in list(self._members.items()):
            if self._groups.get(name) is not members.group:
                del self._members[name]
                continue
            expired_ids = [
                member.id for member in members.by_id.values() if member.last_seen_ns < cutoff_ns
            ]
            for member in expired_ids:
                del members.by_id[member]
            if expired_ids:
                members.rebalance(self._wall_clock())
                count += len(expired_ids)
            if members.holds.release_overdue(self._monotonic_clock()) or expired_ids:
                self._update_holds(members)
        return count
