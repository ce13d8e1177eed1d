"""Keep a partition from its next owner until the last one has finished with it.

A member takes part in *handovers* if its joins ask for that. It then reads only the partitions that
it *holds*, and can commit these in any generation. For example, B joins the group of A::

    B joins             A holds 0 and 1       partition 1 is assigned to B, which waits
    A joins again       A holds 0 and 1       A stops reading partition 1, and commits it
    A joins, holding=0  A holds 0             B is told to join again
    B joins again       A holds 0, B holds 1

A hold also ends if its member leaves or expires, or does not release it in time. A member that
takes no part in handovers gets its partitions at once.

After a restart, the broker knows no holds, but the members are still reading. So the first member
that returns *reserves* the other partitions, until their members return and claim them.

Source: docs/spec/wire-v2.md, section 8.5; docs/spec/README.md, decision 112.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final, Protocol

#: The holder of a reserved partition. No member has this ID.
_RESERVED: Final = ""


class Holder(Protocol):
    """A member. ``handover_ns`` is how long it may need to release a partition, if it holds any."""

    id: str
    partitions: range
    handover_ns: int | None


class Holds:
    """The holder of each partition of one group. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self._holders: dict[int, str] = {}
        #: When each hold ends whose partition is not assigned to its holder.
        self._deadlines_ns: dict[int, int] = {}

    def list_held(self, member: Holder) -> list[int]:
        """Return the partitions that a member holds."""
        return sorted(key for key, holder in self._holders.items() if holder == member.id)

    def is_held(self, partition: int, member: Holder) -> bool:
        """Does the member hold this partition?"""
        return self._holders.get(partition) == member.id

    def can_take_more(self, member: Holder) -> bool:
        """Is a partition free for which the member has been waiting?"""
        return member.handover_ns is not None and any(
            partition not in self._holders for partition in member.partitions
        )

    def reserve(self, partitions: Iterable[int], deadline_ns: int) -> None:
        """Keep partitions for members that have yet to return after a restart."""
        for partition in partitions:
            self._holders[partition], self._deadlines_ns[partition] = _RESERVED, deadline_ns

    def claim(self, member: Holder, claimed: Collection[int]) -> None:
        """Let a member hold what it claims and what is assigned to it, unless others do.

        It releases all other partitions. Call :meth:`update` afterwards.
        """
        for partition in self.list_held(member):
            if partition not in claimed:
                self._release(partition)
        for partition in claimed:
            if self._holders.get(partition) == _RESERVED:
                self._release(partition)
        for partition in (*claimed, *member.partitions):
            self._holders.setdefault(partition, member.id)

    def update(self, members: Mapping[str, Holder], start_ns: int) -> None:
        """Follow the members and their assignments. New deadlines count from ``start_ns``."""
        for member in members.values():
            if member.handover_ns is None:
                for partition in member.partitions:
                    self._release(partition)
        for partition, name in list(self._holders.items()):
            if name == _RESERVED:
                continue
            holder = members.get(name)
            if holder is None or holder.handover_ns is None:
                self._release(partition)
            elif partition in holder.partitions:
                self._deadlines_ns.pop(partition, None)
            else:
                self._deadlines_ns.setdefault(partition, start_ns + holder.handover_ns)

    def release_overdue(self, now_ns: int) -> bool:
        """End the holds whose time is up, and return whether there were any."""
        overdue = [key for key, deadline_ns in self._deadlines_ns.items() if deadline_ns < now_ns]
        for partition in overdue:
            self._release(partition)
        return bool(overdue)

    def _release(self, partition: int) -> None:
        self._holders.pop(partition, None)
        self._deadlines_ns.pop(partition, None)
