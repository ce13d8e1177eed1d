"""Run the inspector as a child process, because ``cursus`` does not import it.

``inspect_db.recovery.repair_child`` is the other side. It never writes in the log directory.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, cast

from cursus.console.progress import counted_stage
from cursus.evidence.repair_messages import Inspector, InspectorError, Progress
from cursus.host.processes import Child, start_child
from cursus.storage.errors import reason


@contextmanager
def start_inspector() -> Iterator[Inspector]:
    """Yield the child, which ends with the block or with this process."""
    try:
        child = start_child("inspect_db.recovery.repair_child", "main")
    except OSError as error:
        raise InspectorError(f"no process can start for the inspector: {reason(error)}") from None
    try:
        yield cast("Inspector", _Proxy(child))
    finally:
        child.end()


class _Proxy:
    """Sends each call to the child, and shows its progress until it answers."""

    def __init__(self, child: Child) -> None:
        self._child = child

    def __getattr__(self, name: str) -> Any:
        return partial(self._call, name)

    def _call(self, name: str, argument: object) -> Any:
        self._child.send((name, argument))
        activity = None
        with ExitStack() as shown:
            while isinstance(message := self._receive(), Progress):
                if message.activity != activity:
                    shown.close()
                    activity = message.activity
                    report = shown.enter_context(counted_stage(activity, message.unit))
                report(message.done, message.total)
        if isinstance(message, Exception):
            raise message
        return message

    def _receive(self) -> Any:
        try:
            return self._child.receive()
        except EOFError as error:
            raise InspectorError(f"the inspector {error}") from None
