"""Find the partition of an aggregate.

A new aggregate goes to the partition that the hash of its key selects, whatever the partitioner of
the topic is. The hash selects another partition after the topic has grown. So an aggregate that
already has events stays where they are. Otherwise it would begin again at version 1.

Source: docs/spec/journal.md, section 7.4.
"""

from __future__ import annotations

from cursus.broker.partition import Partition
from cursus.broker.topics import Topics
from cursus.formats.fnv1a import fnv1a64


def partition_of(topics: Topics, topic: str, key: bytes) -> Partition:
    """Return the partition of an aggregate, for use in this callback only.

    If ``events.is_ready`` of the result is False, the search is not complete. Wait for
    ``events.ready()``, and call this function again. Raises the errors of :meth:`Topics.partition`,
    and ``stream_index_gap``.
    """
    count = topics.definition(topic).partitions
    home = topics.partition(topic, fnv1a64(key) % count)
    if home.events.gap is not None:
        raise home.events.gap.with_traceback(None)
    if not home.events.is_ready or home.events.knows(key):
        return home
    for number in range(count):
        if topics.offsets((topic, number))[2]:
            other = topics.partition(topic, number)
            events = other.events
            if events.gap is None and (not events.is_ready or events.knows(key)):
                return other
    return home
