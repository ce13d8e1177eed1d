"""Collect what the update of a live copy cannot learn from the files (``channel.BrokerFacts``).

A segment that compaction has removed is as absent as one that somebody has deleted. Only the broker
knows which of them it still counts as a part of its logs.
"""

import asyncio
import os
import uuid
from collections.abc import Container, Iterator

from cursus import layout
from cursus.backup.channel import BrokerFacts
from cursus.broker.storage import Storage
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay.checks.transactions import expiration_period
from cursus.storage.disk.cut import Cut

#: The base offsets of the segments in each partition of a topic.
Bases = list[tuple[int, ...]]
#: The same for several topics, by their name and revision.
BasesByTopic = dict[tuple[str, int], Bases]


class FactRecorder:
    """Create it on the event loop, before the broker accepts clients."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._run_id = uuid.uuid4().hex
        states = storage.transactions.journal.states.values()
        self._journal_time_at_start = max((it.updated_at for it in states), default=0)

    async def begin_cut(self, cut: Cut) -> list[BasesByTopic]:
        """Begin a cut. Return the segments of the unchanged topics before and after it."""
        topics = self._storage.topics
        definitions = list(topics.definitions.values())

        async def read_all_bases() -> BasesByTopic:
            bases = {}
            for number, definition in enumerate(definitions):
                name = definition.name
                if topics.definitions.get(name) is definition and not topics.is_marked(name):
                    bases[name, definition.revision] = self._read_bases(definition)
                if number % 16 == 15:
                    await asyncio.sleep(0)  # requests must not wait for all partitions
            return bases

        cut.is_optional = lambda directory: directory not in topics.definitions
        before = await read_all_bases()
        await self._storage.cut(cut)
        return [before, await read_all_bases()]

    def describe(
        self, cut: Cut, around_cut: list[BasesByTopic], listing: Container[str]
    ) -> BrokerFacts:
        """Return the facts for a cut. ``around_cut`` is the result of :meth:`begin_cut`."""
        before, after = (set(_name_logs(bases)) for bases in around_cut)
        expiration_ms = self._storage.settings.startup.transactional_id_expiration_ms
        return BrokerFacts(
            run_id=self._run_id,
            missing_logs={path for path in before & after if path not in listing},
            journal_time_at_start=self._journal_time_at_start,
            id_expiration_ns=expiration_period(expiration_ms),
            revisions=dict(around_cut[0].keys() & around_cut[1].keys()),
            unlisted_directories=list(map(os.fsencode, cut.unlisted_directories)),
        )

    def _read_bases(self, topic: TopicDefinition) -> Bases:
        segments = self._storage.topics.segments
        return [segments((topic.name, partition))[0] for partition in range(topic.partitions)]


def _name_logs(bases_by_topic: BasesByTopic) -> Iterator[str]:
    for (topic, _), partitions in bases_by_topic.items():
        for partition, bases in enumerate(partitions):
            for base in bases:
                yield layout.topic_file(topic, layout.segment_log(partition, base))
