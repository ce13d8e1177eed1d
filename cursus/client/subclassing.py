"""Add a property to a released class without breaking its subclasses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar, cast

_Value = TypeVar("_Value")


class overridable_property(Generic[_Value]):
    """A property that an attribute of the same name hides.

    A subclass that is older than the property may keep its own data under that name.
    """

    def __init__(self, getter: Callable[[Any], _Value]) -> None:
        self._getter = getter
        self.__doc__ = getter.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> _Value:
        return cast("_Value", self) if instance is None else self._getter(instance)
