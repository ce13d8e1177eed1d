"""The rule by which the producers of upstream's library ``cursus-client`` place keys.

It differs from the broker's rule, which :class:`cursus.client.Producer` follows by default. A key
keeps its order only while all of its producers use the same rule.
"""

from collections.abc import Callable
from typing import Final

from cursus.formats.arguments import read_integer

_FNV_BASIS: Final = 0x811C9DC5
_FNV_PRIME: Final = 0x01000193


def cursus_client_partitioner(partitions: int = 4) -> Callable[[bytes, int], int]:
    """Return a ``partitioner`` for a producer that places keys as ``cursus.Producer`` does.

    ``partitions`` is the value of ``ProducerConfig.partitions``, and has the same default. The
    partition of a key is its 32-bit FNV-1a hash modulo this number, or modulo the topic's number of
    partitions if that is lower.
    """
    partitions = read_integer("partitions", partitions, minimum=1)

    def choose_partition(key: bytes, topic_partitions: int) -> int:
        value = _FNV_BASIS
        for byte in key:
            value = ((value ^ byte) * _FNV_PRIME) & 0xFFFFFFFF
        return value % min(partitions, topic_partitions)

    return choose_partition
