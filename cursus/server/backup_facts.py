"""Collect what the update of a live copy cannot learn from the files (``channel.BrokerFacts``).

A segment that retention has removed is as absent as one that somebody has deleted. Only the broker
knows which of them it still counts as a part of its logs.

For the segments of earlier runs, the copy needs the limits of these runs, even if it has missed
them. An extended attribute of the lock file keeps them. So no backup has them, upstream's broker
does not see them, and a broker never needs them.
"""

import asyncio
import os
import uuid
from collections.abc import Container, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from cursus import layout
from cursus.backup.channel import BrokerFacts, Limits, Run
from cursus.broker.storage import Storage
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.storage.disk.cut import Cut

_RUNS_ATTRIBUTE: Final = "user.cursus.runs"
#: ext4 has one block for all attributes of a file.
_MAX_RUNS: Final = 32

#: The base offsets of the segments in each partition of a topic.
Bases = list[tuple[int, ...]]
#: The same for several topics, by their name and revision.
BasesByTopic = dict[tuple[str, int], Bases]


def read_limits(storage: Storage) -> Limits:
    """Return the limits that this broker applies."""
    settings = storage.settings
    return Limits(
        settings.log.log_retention_hours,
        settings.log.log_retention_bytes,
        settings.startup.transactional_id_expiration_ms,
    )


class FactRecorder:
    """Create it on the event loop, before the broker accepts clients."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._runs = _record_run(storage.log_dir, Run(uuid.uuid4().hex, read_limits(storage)))
        definitions = storage.topics.definitions.values()
        self._bases_at_start = {(it.name, it.revision): self._read_bases(it) for it in definitions}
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
        run = self._runs[-1]
        return BrokerFacts(
            run_id=run.run_id,
            logs_at_start=set(_name_logs(self._bases_at_start)),
            missing_logs={path for path in before & after if path not in listing},
            journal_time_at_start=self._journal_time_at_start,
            transactional_id_expiration_ms=run.limits.transactional_id_expiration_ms,
            log_retention_hours=run.limits.retention_hours,
            log_retention_bytes=run.limits.retention_bytes,
            revisions=dict(around_cut[0].keys() & around_cut[1].keys()),
            unlisted_directories=list(map(os.fsencode, cut.unlisted_directories)),
            recent_runs=self._runs,
        )

    def _read_bases(self, topic: TopicDefinition) -> Bases:
        segments = self._storage.topics.segments
        return [segments((topic.name, partition))[0] for partition in range(topic.partitions)]


def _record_run(log_dir: str, run: Run) -> list[Run]:
    """Return the recent runs, ending with ``run``. Not every file system can keep them."""
    lock, runs = os.path.join(log_dir, layout.LOG_DIR_LOCK), [run]
    with suppress(AttributeError, OSError, msgspec.DecodeError):
        earlier = msgspec.json.decode(os.getxattr(lock, _RUNS_ATTRIBUTE), type=list[Run])
        runs = [*earlier, run][-_MAX_RUNS:]
    with suppress(AttributeError, OSError):  # only Linux has these functions
        os.setxattr(lock, _RUNS_ATTRIBUTE, msgspec.json.encode(runs))
    return runs


def _name_logs(bases_by_topic: BasesByTopic) -> Iterator[str]:
    for (topic, _), partitions in bases_by_topic.items():
        for partition, bases in enumerate(partitions):
            for base in bases:
                yield layout.topic_file(topic, layout.segment_log(partition, base))
