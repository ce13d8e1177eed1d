"""A sequence that keeps its items as MessagePack bytes, to save memory.

An object with its strings needs several times as much memory as its values. That matters for the
staged records of the transaction journal: the startup check keeps hundreds of thousands of them,
and reads each only once or twice.
"""

import zlib
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar, Final, overload

import msgspec

#: Fewer items are not worth the time of a compression.
_MIN_COMPRESSED_ITEMS: Final = 16


class PackedSequence[T](Sequence[T]):
    """An immutable sequence that is equal to a list of the same items.

    Each access decodes all items, so iterate instead of using indexes in a loop. Text must not
    contain surrogates, and integers must fit into 64 bits.
    """

    __slots__ = ("_count", "_data")
    #: True if the items are small and nearly alike, so that a compression is quick and gains much.
    compresses_well: ClassVar[bool] = False

    def __init__(self, items: Sequence[T]) -> None:
        self._count = len(items)
        data = msgspec.msgpack.encode([self.flatten(item) for item in items])
        if self._is_compressed:
            data = zlib.compress(data, level=1)
        self._data = bytes(memoryview(data))  # the copy has no spare capacity

    @property
    def _is_compressed(self) -> bool:
        return self.compresses_well and self._count >= _MIN_COMPRESSED_ITEMS

    @staticmethod
    @abstractmethod
    def flatten(item: T) -> Sequence[Any]:
        """Return the values of an item."""

    @staticmethod
    @abstractmethod
    def restore(row: Sequence[Any]) -> T:
        """Create an item from its values."""

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        data = zlib.decompress(self._data) if self._is_compressed else self._data
        return map(self.restore, msgspec.msgpack.decode(data))

    def __reversed__(self) -> Iterator[T]:
        return reversed(list(self))

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: int | slice) -> T | list[T]:
        return list(self)[index]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, list | PackedSequence):
            return NotImplemented
        return list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(list(self))
