"""Flush the producers that a program has not closed, and fail the program if records are lost.

Python has no interface for either "after all exit handlers" or "change the exit code", and
``os._exit()`` would skip the other handlers and the program's open files. So this module relies on
two things that CPython does at the exit, in this order:

1. It releases the exit handlers only when it has called them all. So the finalizer of
   :class:`_ExitHandler` also sees the records of handlers that run after this one.
2. If it cannot flush ``sys.stderr``, it ends normally, but with the exit code 120.

Python does not reveal the argument of ``sys.exit()``, so 120 replaces that code too.
"""

import atexit
import os
import sys
import threading
from contextlib import suppress
from typing import Any, Final, TextIO
from weakref import WeakSet

from cursus.client.errors import Unavailable
from cursus.client.network.backoff import log
from cursus.client.producer.pending import POLL_SECONDS, PendingRecords, Watch
from cursus.console.terminal import format_quantity

_FLUSH_FAILED_EXIT_CODE: Final = 120
_handlers: Final[WeakSet[_ExitHandler]] = WeakSet()


def register(records: PendingRecords) -> None:
    """Have the exit of this process look after a producer."""
    _find_handler().producers.add(records)


def note_dropped(records: PendingRecords) -> None:
    """Log the lost records of a producer that is being garbage collected."""
    if not _handlers or records.is_inherited:  # the exit or the parent reports them
        return
    if count := records.losses.unreported_count + records.count():
        text = _describe_loss(records, count)
        log.warning("%s", text)
        if not records.queue.closed:
            _find_handler().errors.append(text)


def note_close(records: PendingRecords) -> None:
    """Note the losses that a close will raise in an exit handler, whose errors Python ignores."""
    main = threading.main_thread()
    is_in_exit_handler = threading.current_thread() is main and not main.is_alive()
    if is_in_exit_handler and (count := records.losses.unreported_count):
        _find_handler().errors.append(_describe_loss(records, count))


def note_loss(lost: Exception) -> None:
    """Note a loss that a ``with`` block cannot raise, because ``sys.exit(0)`` is leaving it."""
    _find_handler().errors.append(str(lost))


def _find_handler() -> _ExitHandler:
    for handler in _handlers:
        if handler.pid == os.getpid():
            return handler
    # This cannot be done on import, because a multiprocessing worker removes inherited handlers.
    handler = _ExitHandler()
    _handlers.add(handler)
    atexit.register(handler)
    return handler


class _ExitHandler:
    """The exit handler of one process. Only ``atexit`` may keep a reference to it."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.producers: WeakSet[PendingRecords] = WeakSet()
        #: The messages about the losses that fail the program.
        self.errors: list[str] = []
        self._is_interrupted = False

    def __call__(self) -> None:
        """Flush now already, because a later handler may stop a broker or a tunnel."""
        self._flush()

    def __del__(self) -> None:
        flushed = self._flush()
        for records in self._list_own_producers():
            # After its flush, a producer only has records that daemon threads are still putting.
            unsent = 0 if records in flushed else records.count()
            if count := records.losses.unreported_count + unsent:
                if records.queue.closed:  # the program has interrupted the close itself
                    log.warning("%s", _describe_loss(records, count))
                else:
                    self.errors.append(_describe_loss(records, count))
        if self.errors and self.pid == os.getpid():
            _fail_program(self.errors)

    def _list_own_producers(self) -> list[PendingRecords]:
        return [records for records in self.producers if not records.is_inherited]

    def _flush(self) -> list[PendingRecords]:
        """Wait for the producers whose loops still run, and return those that have finished."""
        if self._is_interrupted:
            return []
        changed = threading.Event()
        watches = [
            Watch(records, changed.set, expedite=True)
            for records in self._list_own_producers()
            if records.portal or (records.loop and records.loop.is_running())
        ]
        try:
            for watch in watches:
                with suppress(Unavailable):
                    while not watch.poll():
                        changed.wait(POLL_SECONDS)
                        changed.clear()
        except KeyboardInterrupt, SystemExit:  # from a signal handler
            self._is_interrupted = True
        return [watch.records for watch in watches if watch.is_done]


def _describe_loss(records: PendingRecords, count: int) -> str:
    text = (
        f"{records.address}: a producer ends with {format_quantity(count, 'record')} that the "
        "broker has not acknowledged"
    )
    if (cause := records.losses.first_unreported_error) is not None:
        return f"{text}; first cause: {getattr(cause, 'message', cause)}"
    return f"{text}; call flush() or close() before the program ends"


def _fail_program(errors: list[str]) -> None:
    """Print the errors, and make the exit code differ from 0."""
    # The logging module has shut down, and the exit code needs its reason in any configuration.
    stream = sys.stderr
    with suppress(AttributeError, OSError, ValueError):  # the stream may be None, or closed
        for text in errors:
            stream.write(f"cursus: error: {text}\n")
        stream.flush()
    if _is_forked_worker():  # its next step is os._exit() too
        os._exit(_FLUSH_FAILED_EXIT_CODE)
    if not _ends_with_exception():
        sys.stderr = _FailsToFlush(stream)


def _is_forked_worker() -> bool:
    """Is this a ``multiprocessing`` worker that skips the rest of Python's exit?"""
    module = sys.modules.get("multiprocessing")
    if module is None or module.parent_process() is None:
        return False
    return bool(module.get_start_method(allow_none=True) != "spawn")


def _ends_with_exception() -> bool:
    """Has an uncaught exception ended the program, so that its exit code is not 0 anyway?"""
    error: BaseException | None = getattr(sys, "last_exc", None)
    if error is None or error.__traceback__ is None:
        return False
    # Debuggers and test runners also set ``last_exc``, for exceptions that they have caught.
    frame = error.__traceback__.tb_frame
    return frame.f_back is None and frame.f_code.co_name in {"<module>", "_run_module_as_main"}


class _FailsToFlush:
    """A stream whose last flush by the interpreter fails."""

    closed = False

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        if sys.is_finalizing():
            sys.stderr = self._stream
            raise OSError("records were lost")
        self._stream.flush()
