"""Members of consumer groups and their partitions.

Groups and their offsets are durable (``cursus.broker.coordinator.group_offsets``), but members are
not. After startup, a group has no members, and its generation is 0. Each change to the members
starts a new generation and assigns all partitions again. Requests with an older generation are
refused::

    join, leave, expiry    generation + 1, new assignments
    heartbeat, sync        record that the member is alive

When a group is deleted and registered again, the new group has no members.

Source: docs/spec/consumer-metadata.md, sections 8.1 to 8.3; docs/spec/README.md, decisions 37, 70
and 82.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Final

from cursus.broker.coordinator.group_offsets import Groups
from cursus.formats.timestamps import MomentClock, MonotonicClock
from cursus.replay.checks.consumer_state import GroupState

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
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


@dataclass(slots=True)
class Member:
    """A member of a group.

    ``heard`` is when the member sent its last request, in ticks. ``heartbeat`` is that moment as a
    date and time.
    """

    id: str
    heard: int
    heartbeat: int
    partitions: range


@dataclass(slots=True)
class Members:
    """The members of a group by ID. ``epoch`` is the epoch of the group.

    ``registered`` and ``rebalanced`` are the times of the last registration request and the last
    new generation, or 0 if there was none since startup.
    """

    epoch: int
    partitions: int
    generation: int = 0
    registered: int = 0
    rebalanced: int = 0
    by_id: dict[str, Member] = field(default_factory=dict)

    @property
    def last_activity(self) -> int:
        """The time of the last registration request, new generation or heartbeat, or 0."""
        heartbeats = (member.heartbeat for member in self.by_id.values())
        return max(self.registered, self.rebalanced, *heartbeats)

    def in_order(self) -> list[Member]:
        """Return the members, sorted by the bytes of their IDs as the clients sent them."""
        return sorted(self.by_id.values(), key=lambda m: m.id.encode("utf-8", "surrogateescape"))

    def deal(self, moment: int) -> None:
        """Start a new generation, and assign every partition to a member."""
        self.generation += 1
        self.rebalanced = moment
        order = self.in_order()
        for member, share in zip(order, shares(self.partitions, len(order)), strict=True):
            member.partitions = share


def shares(partitions: int, members: int) -> list[range]:
    """Split the partitions into consecutive ranges, one for each member.

    The first ranges can have one more partition than the others.
    """
    found, start = [], 0
    for at in range(members):
        end = start + partitions // members + (at < partitions % members)
        found.append(range(start, end))
        start = end
    return found


class Membership:
    """The members of all groups.

    ``ticks`` is a clock that never goes backwards, and ``moment`` returns the current date and
    time. :meth:`expire` removes members that have not sent a request for ``session_ns``.
    """

    def __init__(
        self,
        groups: Groups,
        ticks: MonotonicClock,
        moment: MomentClock,
        random: Random,
        session_ns: int,
    ) -> None:
        self._groups = groups
        self._ticks = ticks
        self._moment = moment
        self._random = random
        self._session = session_ns
        self._members: dict[str, Members] = {}

    # -- current state ---------------------------------------------------------------------

    def of(self, group: GroupState) -> Members:
        """Return the members of an existing group."""
        found = self._members.get(group.name)
        if found is None or found.epoch != group.epoch:
            found = Members(group.epoch, group.partition_count)
            self._members[group.name] = found
        return found

    def count(self, group: str) -> int:
        """Return the number of members of a group, or 0 if the group is unknown."""
        state = self._groups.get(group)
        return len(self.of(state).by_id) if state is not None else 0

    def member(self, group: str, member: str, generation: int | None) -> Member:
        """Return a member. Unless ``generation`` is ``None``, it must be the current generation.

        Raises :class:`FencedError`.
        """
        state = self._groups.get(group)
        if state is None:
            raise FencedError("group_not_found", group=group)
        members = self.of(state)
        found = members.by_id.get(member)
        if found is None:
            raise FencedError("member_not_found", member=member, group=group)
        if generation is not None and generation != members.generation:
            raise FencedError(
                "GEN_MISMATCH",
                current=members.generation,
                requested=generation,
                group=group,
                member=member,
            )
        return found

    def require_owner(
        self, group: str, member: str, generation: int, partitions: Iterable[int]
    ) -> None:
        """Raise :class:`FencedError` unless all ``partitions`` are assigned to the member."""
        owned = self.member(group, member, generation).partitions
        for partition in partitions:
            if partition not in owned:
                raise FencedError(
                    "NOT_OWNER",
                    partition=partition,
                    member=member,
                    group=group,
                    generation=generation,
                )

    # -- changes ---------------------------------------------------------------------------

    def touch(self, group: GroupState) -> None:
        """Record that a client has requested the registration of the group."""
        self.of(group).registered = self._moment()

    def join(self, group: GroupState, name: str) -> Member:
        """Add a member, or return the existing member with this name."""
        members = self.of(group)
        known = self._coming_back(members, name)
        if known is not None:
            return self._heard(known)
        found = Member(self._new_id(members, name), 0, 0, range(0))
        members.by_id[found.id] = self._heard(found)
        members.deal(self._moment())
        return found

    @staticmethod
    def _coming_back(members: Members, name: str) -> Member | None:
        """Find a member by its ID, or by the UUID with which it first joined.

        A name that is not a UUID does not identify a member, because several members can share it.
        """
        known = members.by_id.get(name)
        if known is None and _UUID.fullmatch(name):
            for member in members.by_id.values():
                if member.id[:-5] == name:
                    return member
        return known

    def _new_id(self, members: Members, name: str) -> str:
        """Return an unused member ID: the name followed by four digits."""
        longest = MAX_MEMBER_ID - len("-0000")
        if len(name) > longest:
            text = f"the name of the member has more than {longest} characters"
            raise FencedError("join_group_failed", reason=text)
        start = self._random.randrange(_SUFFIXES)
        for step in range(_SUFFIXES):
            found = f"{name}-{(start + step) % _SUFFIXES:04}"
            if found not in members.by_id:
                return found
        raise FencedError("join_group_failed", reason="10,000 members have this name")

    def heartbeat(self, group: str, member: str, generation: int) -> Member:
        """Record that a member is alive. Raises :class:`FencedError`."""
        return self._heard(self.member(group, member, generation))

    def _heard(self, member: Member) -> Member:
        member.heard, member.heartbeat = self._ticks(), self._moment()
        return member

    def leave(self, group: str, member: str, generation: int | None) -> None:
        """Remove a member from its group. Raises :class:`FencedError`."""
        self.member(group, member, generation)
        members = self._members[group]
        del members.by_id[member]
        members.deal(self._moment())

    def expire(self) -> int:
        """Remove members that have not sent a request within the session timeout.

        Returns how many were removed.
        """
        since, count = self._ticks() - self._session, 0
        for name, members in list(self._members.items()):
            state = self._groups.get(name)
            if state is None or state.epoch != members.epoch:
                del self._members[name]
                continue
            silent = [member.id for member in members.by_id.values() if member.heard < since]
            for member in silent:
                del members.by_id[member]
            if silent:
                members.deal(self._moment())
                count += len(silent)
        return count
