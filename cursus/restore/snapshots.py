"""Send the aggregate snapshots of a partition, and compare the current ones with the salvage.

Unlike a batch of records, the request for a snapshot carries only text, and the broker chooses the
partition. So some snapshots cannot be sent. Their aggregates are read from the events.

An *aggregate* is the sequence of events with one key, and a *snapshot* is its state at one version.
The *salvage* is the directory of saved data that is being restored. A snapshot's *number* is its
index in the saved file of its partition.

Source: docs/spec/wire-v2.md, sections 4.2 and 8.7.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, Final

from cursus.client import Client, InvalidRequest
from cursus.client.events import parse_snapshot
from cursus.client.network.requests import LazyConnection, encode_command, run_pipelined
from cursus.client.producer.producer import by_hash
from cursus.restore.source import Content, Progress, RestoreError, SavedLog
from cursus.wire.frame import Command

#: The last version of each aggregate, by partition and key.
_Versions = Mapping[int, Mapping[bytes, int]]
#: Limits for the snapshots that wait for their responses at the same time.
_MAX_BATCH_SNAPSHOTS: Final = 64
_MAX_BATCH_BYTES: Final = 1 << 20


class Snapshots:
    """The snapshots of a partition.

    ``versions`` has the version of each restored aggregate, for each partition of the topic.
    ``count`` is the number that can be sent, and ``left_out`` counts the others by their reason.
    """

    def __init__(self, log: SavedLog, versions: _Versions, partitions: int) -> None:
        self._log = log
        self.count = 0
        self.left_out: Counter[str] = Counter()
        self._omitted: set[int] = set()
        for number, (_, item) in enumerate(log.snapshot_file.checked()):
            if not 0 < item.aggregate_version <= versions[log.partition].get(item.key, 0):
                reason = "the events up to their version are not restored"
            elif _serving_partition(item.key, versions, partitions) != log.partition:
                reason = "the broker serves their key from another partition"
            elif not _is_text(item):
                reason = "the protocol cannot carry their key or value unchanged"
            else:
                self.count += 1
                continue
            self.left_out[reason] += 1
            self._omitted.add(number)

    async def send(
        self, client: Client, connection: LazyConnection, progress: Progress, *, first_time: bool
    ) -> None:
        """Send the snapshots that follow the broker's current one of each key.

        ``first_time`` says that the topic had no events, so that it cannot have had snapshots.
        """

        async def request(command: Command, item: Content, **fields: object) -> bytes:
            arguments = {"topic": self._log.topic, "key": item.key, **fields}
            return await client.ask(command, arguments, shared=connection)

        async def save(item: Content) -> None:
            await request(
                Command.SAVE_SNAPSHOT, item, version=item.aggregate_version, message=item.value
            )

        async def read(item: Content) -> int:
            """Return a hash of the broker's snapshot of this key, or ``hash(None)`` without one."""
            # Only hashes are kept, because a snapshot can be large.
            current = parse_snapshot(await request(Command.READ_SNAPSHOT, item))
            return hash(current and (current.version, current.value))

        already_sent = {} if first_time else await self._find_served_snapshots(read)
        last_numbers = {}
        for batch in self._batches():
            await run_pipelined(
                save, [item for index, item in batch if index > already_sent.get(item.key, -1)]
            )
            last_numbers.update({item.key: number for number, item in batch})
            progress("snapshots", len(batch))
        if await self._find_served_snapshots(read) != last_numbers:
            raise RestoreError(f"{self._log}: the broker does not serve the saved snapshots")

    def _batches(self) -> Iterator[list[tuple[int, Content]]]:
        """Yield batches of numbered snapshots to send together.

        A retry can reorder a batch, so each key occurs only once in it.
        """
        batch: dict[bytes, tuple[int, Content]] = {}
        size = 0
        for number, (_, item) in enumerate(self._log.snapshot_file):
            if number in self._omitted:
                continue
            if item.key in batch or len(batch) == _MAX_BATCH_SNAPSHOTS or size > _MAX_BATCH_BYTES:
                yield list(batch.values())
                batch, size = {}, 0
            batch[item.key] = number, item
            size += len(item.value)
        yield list(batch.values())

    async def _find_served_snapshots(
        self, read: Callable[[Content], Coroutine[Any, Any, int]]
    ) -> dict[bytes, int]:
        """For each key, the number of the saved snapshot that the broker serves.

        Raises :class:`RestoreError` if it serves another one, which sending would replace.
        """
        served_hashes: dict[bytes, int] = {}
        numbers = {}
        for batch in self._batches():
            new = [item for _, item in batch if item.key not in served_hashes]
            served_hashes.update(
                zip((item.key for item in new), await run_pipelined(read, new), strict=True)
            )
            for number, item in batch:
                if served_hashes[item.key] == hash((item.aggregate_version, item.value)):
                    numbers[item.key] = number
        for key, served_hash in served_hashes.items():
            if key not in numbers and served_hash != hash(None):
                raise RestoreError(
                    f"{self._log} holds a snapshot of {key.decode()} that is not in the salvage"
                )
        return numbers


def _serving_partition(key: bytes, versions: _Versions, partitions: int) -> int:
    """Return the partition from which the broker serves an aggregate.

    An aggregate stays in its partition when the topic grows, so the broker searches for it.
    """
    candidates = [number for number, known in versions.items() if key in known]
    hashed = by_hash(key, partitions)
    return hashed if hashed in candidates else min(candidates)


def _is_text(item: Content) -> bool:
    """Can the text protocol carry this snapshot unchanged?"""
    try:
        encode_command(
            Command.SAVE_SNAPSHOT, {"key": item.key.decode(), "message": item.value.decode()}
        )
    except (InvalidRequest, UnicodeDecodeError):
        return False
    return bool(item.value)
