"""Send the aggregate snapshots of a partition, and compare the current ones with the salvage.

Unlike a batch of records, the request for a snapshot carries only text, and the broker chooses the
partition. So some snapshots cannot be sent. Their aggregates are read from the events.

Source: docs/spec/wire-v2.md, sections 4.2 and 8.7.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from cursus.client import Client, EventStore, InvalidRequest
from cursus.client.client import sendable
from cursus.client.producer import by_hash
from cursus.restore.source import Content, Progress, RestoreError, SavedLog
from cursus.wire.frame import Command

_Versions = Mapping[int, Mapping[bytes, int]]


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
            elif _served_from(item.key, versions, partitions) != log.partition:
                reason = "the broker serves their key from another partition"
            elif not _is_text(item):
                reason = "the protocol cannot carry their key or value unchanged"
            else:
                self.count += 1
                continue
            self.left_out[reason] += 1
            self._omitted.add(number)

    def _items(self) -> Iterator[tuple[int, Content]]:
        for number, (_, item) in enumerate(self._log.snapshot_file):
            if number not in self._omitted:
                yield number, item

    async def send(self, client: Client, progress: Progress) -> None:
        """Send the snapshots that follow the broker's current one of each key."""
        store = EventStore(client, self._log.topic)
        done = await self._current(store)
        for number, item in self._items():
            if number > done.get(item.key, -1):
                await store.save_snapshot(item.key, item.value, version=item.aggregate_version)
            progress("snapshots", 1)
        if await self._current(store) != {item.key: number for number, item in self._items()}:
            raise RestoreError(f"{self._log}: the broker does not serve the saved snapshots")

    async def _current(self, store: EventStore) -> dict[bytes, int]:
        """For each key, the number of the saved snapshot that the broker serves.

        Raises :class:`RestoreError` if it serves another one, which sending would replace.
        """
        # Only hashes are kept, because a snapshot can be large.
        served: dict[bytes, int] = {}
        found = {}
        for number, item in self._items():
            if item.key not in served:
                now = await store.snapshot(item.key)
                served[item.key] = hash(now and (now.version, now.value))
            if served[item.key] == hash((item.aggregate_version, item.value)):
                found[item.key] = number
        for key, value in served.items():
            if key not in found and value != hash(None):
                raise RestoreError(
                    f"{self._log} holds a snapshot of {key.decode()} that is not in the salvage"
                )
        return found


def _served_from(key: bytes, versions: _Versions, partitions: int) -> int:
    """An aggregate stays in its partition when the topic grows, so the broker searches for it."""
    holders = [number for number, known in versions.items() if key in known]
    home = by_hash(key, partitions)
    return home if home in holders else min(holders)


def _is_text(item: Content) -> bool:
    try:
        sendable(Command.SAVE_SNAPSHOT, {"key": item.key.decode(), "message": item.value.decode()})
    except (InvalidRequest, UnicodeDecodeError):
        return False
    return bool(item.value)
