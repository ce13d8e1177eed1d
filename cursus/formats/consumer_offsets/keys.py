"""Keys of the records of ``__consumer_offsets``, and definitions that all releases share.

Compaction keeps the newest record of each key. The partition of a record is the FNV-1a-64 hash of
its key modulo the number of partitions.

Source: docs/spec/consumer-metadata.md, sections 1.1, 2 and 13.
"""

import hashlib
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from cursus.formats.fnv1a import fnv1a64
from cursus.layout import name_sort_key

REGISTRATION: Final = "group_registration"
SNAPSHOT: Final = "offset_snapshot"
TOMBSTONE: Final = "group_tombstone"
#: Minimum number of partitions of ``__consumer_offsets`` (docs/spec/consumer-metadata.md, section
#: 1).
INTERNAL_PARTITIONS: Final = 4
#: A broker registers this group by itself, and uses it for a request that names no group.
DEFAULT_GROUP: Final = "default-group"

GROUP_KEY_PREFIX: Final = "cursus.consumer.group.v1."
OFFSET_KEY_PREFIX: Final = "cursus.consumer.offset.v1."
TRANSACTION_KEY_PREFIX: Final = "cursus.consumer.txn-offset.v1."
LIFECYCLE_KEY_PREFIX: Final = "cursus.consumer.lifecycle.v1."


@dataclass(frozen=True, slots=True, order=True)
class OffsetItem:
    """The committed offset of one partition. It is the next offset to read."""

    partition: int
    offset: int


def _key(prefix: str, *parts: str | bytes) -> str:
    data = b"\0".join(item if isinstance(item, bytes) else name_sort_key(item) for item in parts)
    return prefix + hashlib.sha256(data).hexdigest()


def is_default_group(name: str) -> bool:
    """Does a broker register this group by itself? Later releases add ``@`` and a topic."""
    return name.partition("@")[0] == DEFAULT_GROUP


def group_key(group: str | bytes) -> str:
    """Return the key of a group's registration and tombstone."""
    return _key(GROUP_KEY_PREFIX, group)


@lru_cache(maxsize=4096)  # a few groups commit very often
def offset_key(group: str | bytes, topic: str | bytes) -> str:
    """Return the key of the offset snapshots of a group and topic."""
    return _key(OFFSET_KEY_PREFIX, group, topic)


def transaction_key(group: str, topic: str, transactional_id: str, epoch: int) -> str:
    """Return the key that later releases use for the offsets of a transaction."""
    return _key(TRANSACTION_KEY_PREFIX, group, topic, transactional_id, str(epoch))


def lifecycle_key(group: str) -> str:
    """Return the key that later releases use for the lifecycle snapshot of a group."""
    return _key(LIFECYCLE_KEY_PREFIX, group)


def partition_of(key: str | bytes, count: int) -> int:
    """Return the partition of a key in a topic with ``count`` partitions."""
    return fnv1a64(key if isinstance(key, bytes) else key.encode()) % count


def count_internal_partitions(groups: int) -> int:
    """Return the number of partitions that ``__consumer_offsets`` needs for ``groups`` groups."""
    # One partition for every ten groups, but at least 4 and at most 50.
    return min(max(groups // 10, INTERNAL_PARTITIONS), 50)
