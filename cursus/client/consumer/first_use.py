"""Call a function when the application first uses a value, such as a record.

A task may read records and return them. The consumer may commit them only if somebody retrieves
that result, which a finished task does not reveal. But whoever retrieves records also uses them, so
``commit_on_close`` watches for the first use instead.

To watch a value, this module changes its ``__class__`` to a generated subclass. On the first
attribute access or operator, the subclass restores the original class and calls the callback.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final, cast
from weakref import WeakValueDictionary

#: Special methods that Python calls without going through ``__getattribute__``.
_OPERATORS: Final = (
    *("__eq__", "__ne__", "__hash__", "__str__", "__copy__"),
    *("__len__", "__iter__", "__reversed__", "__getitem__", "__contains__"),
)
#: Sets ``__class__`` even on a frozen object, which would refuse an assignment.
_set_class: Final = vars(object)["__class__"].__set__
#: The active watches, by the ``id()`` of their value. Each watch keeps its value alive.
_watches: Final[WeakValueDictionary[int, FirstUseWatch[Any]]] = WeakValueDictionary()


class Batch(list[Any]):
    """A list whose class can be changed, unlike that of a built-in list."""

    __slots__ = ()


class FirstUseWatch[Value]:
    """While this object exists, the first use of ``value`` calls ``callback(value)``."""

    def __init__(self, value: Value, callback: Callable[[Value], object]) -> None:
        self.value = cast("Value", Batch(value)) if isinstance(value, list) else value
        self.callback = callback
        _watches[id(self.value)] = self
        original_class: type = type(self.value)
        _set_class(self.value, _watching_subclass(original_class))


@cache
def _watching_subclass(original_class: type) -> type:
    """Return a subclass of ``original_class`` whose instances report their first use."""

    def report_use(value: object) -> None:
        _set_class(value, original_class)
        if (watch := _watches.pop(id(value), None)) is not None:
            watch.callback(value)

    def wrap_operator(name: str) -> Callable[..., object]:
        def call_operator(value: object, *arguments: object) -> object:
            report_use(value)
            return getattr(value, name)(*arguments)

        return call_operator

    def get_attribute(value: object, name: str) -> object:
        if name == "__class__":  # isinstance() reads it, even in code that only forwards the value
            return original_class
        report_use(value)
        return getattr(value, name)

    def quiet_repr(value: object) -> str:
        """Return the ``repr()``. It is not a use, because logging a task shows its result."""
        _set_class(value, original_class)
        try:
            return repr(value)
        finally:
            _set_class(value, subclass)

    methods: dict[str, object] = {"__getattribute__": get_attribute, "__repr__": quiet_repr}
    methods |= {
        name: wrap_operator(name) for name in _OPERATORS if getattr(original_class, name, None)
    }
    # Orjson does not look for it in a base class.
    if hasattr(original_class, "__dataclass_fields__"):
        methods["__dataclass_fields__"] = original_class.__dataclass_fields__
    if not hasattr(original_class, "__struct_fields__"):  # msgspec sets the slots itself
        methods["__slots__"] = ()
    # Call the metaclass, as a ``class`` statement would.
    subclass: type = type(original_class)(original_class.__name__, (original_class,), methods)
    return subclass
