"""Count the losses at the starts of the logs, including those since the startup check."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final

from cursus.broker.partition.partition import Key
from cursus.broker.storage import Storage
from cursus.server.monitoring.metric_rows import LoopYielder
from cursus.storage.log.segment_files import PartitionPaths

_CODE: Final = "log_head_missing"
_FILES_PER_JOB: Final = 500


async def count_lost_starts(storage: Storage) -> Counter[tuple[str, str]]:
    """Count what the next start would report as ``log_head_missing``, by topic and that code."""
    topics, yielder = storage.topics, LoopYielder()
    definitions = dict(topics.definitions)
    losses = Counter[tuple[str, str]]()
    first_segments: list[tuple[Key, int]] = []
    for topic, definition in definitions.items():
        for key in ((topic, partition) for partition in range(definition.partitions)):
            losses.update((topic, _CODE) for it in topics.removals(key) if it.cause == "lost")
            if len(bases := topics.segments(key)[0]) > 1:
                first_segments.append((key, bases[0]))
        if yielder.should_pause:
            await yielder.pause()
    # The record learns of a vanished segment only when retention reaches it, which may be never.
    for batch in batched(first_segments, _FILES_PER_JOB, strict=False):
        for key, base in await storage.beside(partial(_select_absent, storage, batch)):
            topic = key[0]
            is_changed = topics.definitions.get(topic) is not definitions[topic]
            # Retention extends the record before it deletes a file.
            is_recorded = any(it.end > base for it in topics.removals(key))
            if not (is_changed or is_recorded or topics.is_marked(topic)):
                losses[topic, _CODE] += 1
    return losses


def _select_absent(storage: Storage, segments: Sequence[tuple[Key, int]]) -> list[tuple[Key, int]]:
    absent = []
    for key, base in segments:
        with suppress(OSError):  # a file that cannot be examined may still be there
            if not storage.machine.files.status(PartitionPaths(storage.log_dir, *key).log(base)):
                absent.append((key, base))
    return absent
