"""Collect what the update of a live copy cannot learn from the files (``channel.BrokerFacts``).

A segment that retention has removed is as absent as one that somebody has deleted. Only the broker
knows which of them it still counts as a part of its logs.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Container, Iterator

from cursus import layout
from cursus.backup.channel import BrokerFacts
from cursus.broker.storage import Storage
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.storage.disk.cut import Cut

#: The base offsets of the segments in each partition of a topic.
Bases = list[tuple[int, ...]]


class FactRecorder:
    """Create it on the event loop, before the broker accepts clients."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._run_id = uuid.uuid4().hex
        definitions = storage.topics.definitions
        self._bases_at_start = {name: self._read_bases(it) for name, it in definitions.items()}
        states = storage.transactions.journal.states.values()
        self._journal_time_at_start = max((it.updated_at for it in states), default=0)

    async def begin_cut(self, cut: Cut) -> list[dict[str, Bases]]:
        """Begin a cut. Return the segments of the unchanged topics before and after it."""
        topics = self._storage.topics
        definitions = list(topics.definitions.values())

        async def read_all_bases() -> dict[str, Bases]:
            bases = {}
            for number, definition in enumerate(definitions):
                name = definition.name
                if topics.definitions.get(name) is definition and not topics.is_marked(name):
                    bases[name] = self._read_bases(definition)
                if number % 16 == 15:
                    await asyncio.sleep(0)  # requests must not wait for all partitions
            return bases

        before = await read_all_bases()
        await self._storage.cut(cut)
        return [before, await read_all_bases()]

    def describe(self, around_cut: list[dict[str, Bases]], listing: Container[str]) -> BrokerFacts:
        """Return the facts for a cut. ``around_cut`` is the result of :meth:`begin_cut`."""
        before, after = (set(_name_logs(bases)) for bases in around_cut)
        settings = self._storage.settings
        return BrokerFacts(
            run_id=self._run_id,
            logs_at_start=set(_name_logs(self._bases_at_start)),
            missing_logs={path for path in before & after if path not in listing},
            journal_time_at_start=self._journal_time_at_start,
            transactional_id_expiration_ms=settings.startup.transactional_id_expiration_ms,
            log_retention_hours=settings.log.log_retention_hours,
            log_retention_bytes=settings.log.log_retention_bytes,
        )

    def _read_bases(self, topic: TopicDefinition) -> Bases:
        segments = self._storage.topics.segments
        return [segments((topic.name, partition))[0] for partition in range(topic.partitions)]


def _name_logs(bases_by_topic: dict[str, Bases]) -> Iterator[str]:
    for topic, partitions in bases_by_topic.items():
        for partition, bases in enumerate(partitions):
            for base in bases:
                yield layout.topic_file(topic, layout.segment_log(partition, base))
