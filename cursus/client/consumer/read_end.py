"""Move the end of a read with ``until="end"``, so that compaction takes no key from it.

Compaction removes a record once its key has a newer one. If that happens before the fetch, the
newer record may lie beyond the consumer's stop offset. But it lies before any end of the log that
is listed after the fetch. So a compacted partition is read in *passes*::

    offsets     0 1 . . 4 | 5 . 7 8 | 9 10 | 11 12
    passes      first       second    third          the third has no gap, so the read ends

A pass with a gap is followed by another, up to the current end. Only closed segments have gaps, so
the read ends when its fetches have caught up with compaction. They must do so even if the
application is slower than the writers. So later passes *read ahead* of it, up to a memory limit,
and it gets no records meanwhile. If they still do not catch up, the read fails instead of going on
for ever.

Source: docs/client-reference.md; docs/spec/segments.md, section 13.
"""

from functools import partial
from typing import Final

from cursus.client.batches import FetchedPage
from cursus.client.client import Client
from cursus.client.consumer.partition_state import PartitionState, ReadPass
from cursus.client.consumer.truncation_check import TruncationCheck
from cursus.client.errors import Conflict
from cursus.client.network import responses
from cursus.wire.frame import Command

#: The memory for the pages that later passes have read ahead, in all partitions together.
_READ_AHEAD_BYTES: Final = 64 * 2**20
#: The read fails if more passes than this are at least as long as the one before them.
_MAX_SETBACKS: Final = 5
_PEEK_RECORDS: Final = 1000


class ReadEnd:
    """Chooses the stop offsets of one consumer after the first."""

    def __init__(self, client: Client, topic: str, check: TruncationCheck) -> None:
        self._client = client
        self._topic = topic
        self._check = check
        self._bytes_ahead = 0

    async def follow_fetch(
        self, state: PartitionState, reached: int, count: int, *, is_log_end: bool = False
    ) -> bool:
        """Begin another pass if a fetch ends one that has a gap. Return whether it has begun.

        The fetch has got ``count`` records below the offset ``reached``. Call this before the state
        learns of it, because the state drops the records beyond its stop offset.
        """
        if state.stop_offset is None:
            return False
        current = state.read_pass
        if not current.has_gap and count < reached - state.scanned_offset:
            # Transaction markers look like gaps. That costs the first pass only one more, but later
            # ones must tell them apart, or they would follow a transactional writer for ever.
            current.has_gap = current.is_first or await self._has_gap(state, reached)
        ends_pass = is_log_end or reached >= state.stop_offset
        if not (ends_pass and current.has_gap and await self._is_compacted()):
            return False
        end = await self._fetch_end(state.partition)
        state.read_pass = self._plan_pass(state, length=end - reached)
        state.stop_offset = end
        return True

    async def _has_gap(self, state: PartitionState, end: int) -> bool:
        """Does the log lack an offset up to ``end``, if markers and aborted records count too?"""
        offset = state.scanned_offset
        while offset < end:
            count = min(end - offset, _PEEK_RECORDS)
            page = await self._check.peek(state.partition, offset, count)
            if page is None or page.next_offset is None or page.count < page.next_offset - offset:
                return True
            offset = page.next_offset
        return False

    async def _is_compacted(self) -> bool:
        return "compact" in (await self._client.topic(self._topic)).cleanup_policy

    async def _fetch_end(self, partition: int) -> int:
        fields = {"topic": self._topic, "partition": partition}
        [offsets] = responses.parse_offsets(await self._client.ask(Command.LIST_OFFSETS, fields))
        return offsets.latest

    def _plan_pass(self, state: PartitionState, length: int) -> ReadPass:
        """Return the next pass. Raise :class:`Conflict` if the passes do not get shorter."""
        setbacks = state.read_pass.setbacks + (length >= state.read_pass.length)
        if setbacks > _MAX_SETBACKS:
            raise Conflict(
                f"cannot read every key of {self._topic} partition {state.partition}, because "
                "compaction keeps removing records before this consumer gets to them. Process "
                'the records faster, pause the writers, or read without until="end"',
                code="behind_compaction",
                host=str(self._client.address),
            )
        return ReadPass(length, is_first=False, setbacks=setbacks)

    def may_read_ahead(self, state: PartitionState, page: FetchedPage | None) -> bool:
        """May the next fetch follow this page at once? If so, count the page until it is read."""
        size = 0 if page is None else page.size
        if state.read_pass.is_first or self._bytes_ahead + size > _READ_AHEAD_BYTES:
            return False
        self._bytes_ahead += size
        state.call_when_read(partial(self._free, size))
        return True

    def _free(self, size: int) -> None:
        self._bytes_ahead -= size
