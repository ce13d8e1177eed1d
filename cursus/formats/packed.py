"""A sequence that keeps its items as bytes.

An object with its strings needs several times as much memory as its values. That matters where a
replay keeps hundreds of thousands of objects and looks at each of them only once or twice.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any, TypeVar, overload

import msgspec

T = TypeVar("T")


class Packed(Sequence[T]):
    """An immutable sequence that is equal to a list of the same items.

    Each access decodes all items, so iterate instead of using indexes in a loop. Text must not
    contain surrogates, and integers must fit into 64 bits.
    """

    __slots__ = ("_count", "_data")

    def __init__(self, items: Sequence[T]) -> None:
        self._count = len(items)
        data = msgspec.msgpack.encode([self.flatten(item) for item in items])
        self._data = bytes(memoryview(data))  # the copy has no spare capacity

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
        return map(self.restore, msgspec.msgpack.decode(self._data))

    def __reversed__(self) -> Iterator[T]:
        return reversed(list(self))

    @overload
    def __getitem__(self, at: int) -> T: ...
    @overload
    def __getitem__(self, at: slice) -> list[T]: ...
    def __getitem__(self, at: int | slice) -> T | list[T]:
        return list(self)[at]

    def __eq__(self, other: object) -> bool:
        return list(self) == list(other) if isinstance(other, list | Packed) else NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(list(self))
