"""Tell when a program first uses a value.

A task that has ended does not say whether its result was collected. But whoever collects records
also uses them. Until then, a watched value has a subclass of its own class, which reports the use
and gives the value its class back.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Final, Generic, TypeVar, cast
from weakref import WeakValueDictionary

_Value = TypeVar("_Value")
#: The uses for which Python does not ask ``__getattribute__``.
_OPERATORS: Final = (
    *("__eq__", "__ne__", "__hash__", "__str__", "__copy__"),
    *("__len__", "__iter__", "__reversed__", "__getitem__", "__contains__"),
)
#: An assignment to ``__class__`` would be refused by a frozen class.
_set_class: Final = vars(object)["__class__"].__set__
#: By the ``id()`` of the value, which the watch keeps alive.
_watches: Final[WeakValueDictionary[int, Watch[Any]]] = WeakValueDictionary()


class Batch(list[Any]):
    """A list whose class can be changed, unlike that of a plain one."""

    __slots__ = ()


class Watch(Generic[_Value]):
    """While this object exists, the first use of its ``value`` calls ``used`` with it."""

    def __init__(self, value: _Value, used: Callable[[_Value], object]) -> None:
        self.value = cast("_Value", Batch(value)) if isinstance(value, list) else value
        self.used = used
        _watches[id(self.value)] = self
        plain: type = type(self.value)
        _set_class(self.value, _watched(plain))


@cache
def _watched(plain: type) -> type:
    def report(value: object) -> None:
        _set_class(value, plain)
        if (watch := _watches.pop(id(value), None)) is not None:
            watch.used(value)

    def operator(name: str) -> Callable[..., object]:
        def use(value: object, *arguments: object) -> object:
            report(value)
            return getattr(value, name)(*arguments)

        return use

    def attribute(value: object, name: str) -> object:
        if name == "__class__":  # isinstance() asks for it, also in code that only passes by
            return plain
        report(value)
        return getattr(value, name)

    def shown(value: object) -> str:
        """This is no use, because a task that is logged shows its result."""
        _set_class(value, plain)
        try:
            return repr(value)
        finally:
            _set_class(value, watched)

    methods: dict[str, object] = {"__getattribute__": attribute, "__repr__": shown}
    methods |= {name: operator(name) for name in _OPERATORS if getattr(plain, name, None)}
    if hasattr(plain, "__dataclass_fields__"):  # orjson does not look for it in a base class
        methods["__dataclass_fields__"] = plain.__dataclass_fields__
    if not hasattr(plain, "__struct_fields__"):  # msgspec sets the slots itself
        methods["__slots__"] = ()
    watched: type = type(plain)(plain.__name__, (plain,), methods)
    return watched
