"""Let programs call ``Runtime.start`` without awaiting it, as they did in release 8a1d6e4.

The call cannot know whether its result will be awaited: ``asyncio.run(Runtime.start(…))`` has no
running loop either. So the result is a coroutine until a program uses it as a runtime.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from functools import partial, update_wrapper
from importlib import import_module
from typing import Any, Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])
_RUNTIME_ATTRIBUTES: Final = (
    "storage",
    "diagnostics",
    "plan",
    "ready",
    "background",
    "log_dir",
    "settings",
)


def also_blocking(start: F) -> F:
    """Let the result of ``start`` serve in a ``with`` statement, too."""
    return cast(F, update_wrapper(_StartWrapper(start), start))


class _StartWrapper(partial[Any]):
    """Wraps ``start``, and returns a result that can be awaited or used as a blocking runtime.

    This is a ``partial``, because ``inspect`` and ``mock`` then still see a coroutine function.
    """

    def __call__(self, cls: type, /, *arguments: Any, **options: Any) -> Any:
        def start_blocking() -> Any:
            runtime_class = import_module("cursus.compatibility.storage").ThreadedRuntime
            return runtime_class(*arguments, **options)

        if "background" in options:  # only the blocking interface has this option
            return start_blocking()
        return _CoroutineOrRuntime(self.func(cls, *arguments, **options), start_blocking)


class _CoroutineOrRuntime(Coroutine[Any, Any, Any]):
    """The coroutine of ``start``. Used as a runtime, it starts a blocking runtime instead."""

    def __init__(
        self, coroutine: Coroutine[Any, Any, Any], start_blocking: Callable[[], Any]
    ) -> None:
        self._coroutine = coroutine
        self._start_blocking = start_blocking
        self._runtime: Any = None

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        (self._runtime or self._coroutine).close()

    def __enter__(self) -> Any:
        if self._runtime is None:
            self._coroutine.close()
            self._runtime = self._start_blocking()
        return self._runtime

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__enter__() if name in _RUNTIME_ATTRIBUTES else self._coroutine, name)
