"""Add a property to a released class without breaking its subclasses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeVar

_Value_co = TypeVar("_Value_co", covariant=True)


class _Readable(Protocol[_Value_co]):
    def __get__(self, instance: Any, owner: type | None = None, /) -> _Value_co: ...


def overridable_property(getter: Callable[[Any], _Value_co]) -> _Readable[_Value_co]:
    """Make a property that returns an assigned value instead, once there is one.

    A subclass that is older than the property may keep its own data under that name. A newer one
    may use ``fget`` or ``setter``, so the result must be a real ``property``.
    """
    name = getter.__name__

    def get_value(instance: object) -> Any:
        return vars(instance)[name] if name in vars(instance) else getter(instance)

    def set_value(instance: object, value: object) -> None:
        vars(instance)[name] = value

    def delete_value(instance: object) -> None:
        if name not in vars(instance):
            raise AttributeError(name)
        del vars(instance)[name]

    return property(get_value, set_value, delete_value, getter.__doc__)
