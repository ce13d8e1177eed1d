"""Start child processes, exchange messages with them, and end them.

:func:`start_child` runs a new interpreter, and works in any process. :func:`fork_child` shares all
that the parent has read, but needs a process with one thread. Both raise ``OSError`` if the system
starts no process. Neither needs a thread. Ctrl-C reaches only the parent, and no child outlives it.
``pool`` distributes tasks over such children.

A message is a length followed by a pickle.
"""

import ctypes
import errno
import os
import pickle
import selectors
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from typing import Any, Final, NoReturn
lazy from subprocess import Popen, TimeoutExpired

#: Maximum number of processes that share work by a fork. Each one needs its own read window.
MAX_PROCESSES: Final = 4
_LENGTH_BYTES: Final = 8
_PIPE_BYTES: Final = 1 << 16
_POLL_SECONDS: Final = 0.1
_KILL_SECONDS: Final = 1
_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h


def usable_processes() -> int:
    """Return the number of processes that may share work by a fork. It is 1 if none is safe."""
    try:
        threads = len(os.listdir("/proc/self/task"))  # includes the threads of C libraries
    except OSError:
        return 1
    return min(os.process_cpu_count() or 1, MAX_PROCESSES) if threads == 1 else 1


class Channel:
    """The two pipes between a parent and a child."""

    def __init__(self, read_fd: int, write_fd: int) -> None:
        self._read_fd, self._write_fd = read_fd, write_fd
        self._received = bytearray()

    def send(self, message: object) -> None:
        """Send a message. Raises ``BrokenPipeError`` if the other side has ended."""
        data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
        rest = memoryview(len(data).to_bytes(_LENGTH_BYTES) + data)
        while rest:
            try:
                rest = rest[os.write(self._write_fd, rest) :]
            except BlockingIOError:
                # Only a parent gets here. Its child may not read until its own message is taken.
                ready = _wait_for_pipes([self._read_fd], [self._write_fd], seconds=None)
                if self._read_fd in ready and not self._read_more():
                    raise BrokenPipeError from None

    def receive(self) -> Any:
        """Wait for the next message. Raises ``EOFError`` if the other side has ended."""
        length = int.from_bytes(self._read_exactly(_LENGTH_BYTES))
        return pickle.loads(self._read_exactly(length))

    def _read_exactly(self, length: int) -> bytes:
        while len(self._received) < length:
            if not self._read_more():
                raise EOFError
        return self._received.take_bytes(length)

    def _read_more(self) -> bool:
        more = os.read(self._read_fd, _PIPE_BYTES)
        self._received += more
        return bool(more)


class Child(Channel):
    """A child as its parent sees it. Call :meth:`end` or :func:`end_children` at the end."""

    def __init__(self, read_fd: int, write_fd: int, pid: int, spawned: Popen[bytes] | None) -> None:
        super().__init__(read_fd, write_fd)
        os.set_blocking(write_fd, False)
        self.pid = pid
        #: The process of :func:`start_child`, or ``None`` for a forked child.
        self._spawned = spawned
        self._ended = False

    def send(self, message: object) -> None:
        """Send a message. If the child has ended, the next :meth:`receive` reports that."""
        with suppress(BrokenPipeError):
            super().send(message)

    def receive(self) -> Any:
        """Wait for the next message. The text of an ``EOFError`` says how the child has ended."""
        try:
            return super().receive()
        except EOFError:
            raise EOFError(describe_exit(self.end())) from None

    def end(self, *, wait: bool = True) -> int:
        """Kill the child and close its pipes. The first call that waits returns its exit code."""
        if self._ended:
            return 0
        self._ended = True
        try:
            if self._spawned is None:
                return _kill_forked(self.pid)
            self._spawned.kill()
            return self._spawned.wait() if wait else 0
        finally:
            os.close(self._read_fd)
            os.close(self._write_fd)


def describe_exit(code: int) -> str:
    """Return the words after "the process" for an exit code, which is negative for a signal."""
    return f"was killed by signal {-code}" if code < 0 else f"ended with code {code}"


def wait_for_messages(children: Collection[Child], seconds: float | None = None) -> list[Child]:
    """Return the children that have sent a message or have ended, or none after ``seconds``."""
    timeout = 0 if any(child._received for child in children) else seconds
    ready = _wait_for_pipes([child._read_fd for child in children], [], timeout)
    return [child for child in children if child._received or child._read_fd in ready]


def _wait_for_pipes(
    read_fds: Sequence[int], write_fds: Sequence[int], seconds: float | None
) -> set[int]:
    # select() fails for high descriptors, and epoll needs a descriptor of its own.
    with getattr(selectors, "PollSelector", selectors.DefaultSelector)() as selector:
        for pipe in read_fds:
            selector.register(pipe, selectors.EVENT_READ)
        for pipe in write_fds:
            selector.register(pipe, selectors.EVENT_WRITE)
        return {key.fd for key, _ in selector.select(seconds)}


def end_children(children: Collection[Child], grace: float) -> None:
    """Give children of :func:`start_child` SIGTERM and ``grace`` seconds, and then kill them.

    Even SIGKILL may not end a process that waits for a disk, so this does not wait for ever.
    """
    spawned = [child._spawned for child in children if child._spawned is not None]
    try:
        for stop, seconds in ((Popen.terminate, grace), (Popen.kill, _KILL_SECONDS)):
            deadline = time.monotonic() + seconds
            for process in spawned:
                stop(process)
            for process in spawned:
                with suppress(TimeoutExpired):
                    process.wait(max(deadline - time.monotonic(), 0))
    finally:
        for child in children:
            child.end(wait=False)


def _kill_forked(child: int) -> int:
    """Kill a forked child, wait for it, and return its exit code."""
    with suppress(ProcessLookupError, ChildProcessError):  # the caller may ignore SIGCHLD
        os.kill(child, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return 0


def python_command(module: str, function: str) -> list[str]:
    """Return the command that calls a function of ours in a new interpreter.

    The child searches where this process does, because a program may have extended ``sys.path``.
    But the current directory can contain untrusted files, with a file such as ``ast.py``, which
    Python would import in place of its own. So that directory stays only if we were imported from
    there.
    """
    # The directory that contains the package ``cursus``.
    package_parent = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    path = [
        entry
        for entry in sys.path
        if isinstance(entry, str)
        and (_is_same_directory(entry, package_parent) or not _is_same_directory(entry, os.curdir))
    ]
    program = f"import sys; sys.path[:0] = {path!a}; from {module} import {function}; {function}()"
    return [sys.executable, "-P", "-c", program]


def _is_same_directory(entry: str, folder: str) -> bool:
    try:
        return os.path.samefile(entry or os.curdir, folder)
    except OSError:
        return False


def start_child(module: str, function: str) -> Child:
    """Call a function in a new interpreter. It must begin with :func:`connect_to_parent`."""
    with ExitStack() as child_ends, ExitStack() as parent_ends:
        (read_fd, write_fd), (stdin, stdout) = _open_pipes(parent_ends, child_ends)
        process = Popen(
            [*python_command(module, function), str(os.getpid())],
            stdin=stdin,
            stdout=stdout,
            env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},  # NumPy would start threads
            process_group=0,  # only the parent receives Ctrl-C
        )
        parent_ends.pop_all()
        return Child(read_fd, write_fd, process.pid, process)


def connect_to_parent(grace: float = 0) -> Channel:
    """Return the channel of a started child. For ``grace``, see :func:`end_with_parent`."""
    end_with_parent(int(sys.argv[-1]), grace)
    parent = Channel(os.dup(0), os.dup(1))
    os.dup2(2, 1)  # printed text must not mix with the messages
    return parent


def fork_child(work: Callable[[Channel], object], children: ExitStack) -> Child:
    """Call ``work`` in a copy of this process, which ends when ``children`` is closed.

    The copy never prints an error, and never runs the parent's signal handlers or cleanup code.
    """
    with ExitStack() as child_ends, ExitStack() as parent_ends:
        (read_fd, write_fd), child_pipes = _open_pipes(parent_ends, child_ends)
        parent = os.getpid()
        # Signals wait until the child has its own handlers, and the parent knows of the child.
        ending_signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ending_signals)
        child_ends.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        if not (pid := os.fork()):
            try:
                parent_ends.close()
                _drop_handlers()
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                end_with_parent(parent)
                work(Channel(*child_pipes))
            finally:
                os._exit(0)
        parent_ends.pop_all()
        child = Child(read_fd, write_fd, pid, spawned=None)
        children.callback(child.end)
        return child


def _drop_handlers() -> None:
    """In a forked child, replace the signal handlers that it inherited."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends this process
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, signal.SIG_DFL)


def _open_pipes(
    parent_ends: ExitStack, child_ends: ExitStack
) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the reading and the writing end of the parent, and those of the child."""
    if not hasattr(os, "fork"):  # Windows also cannot wait for several pipes
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    parent_read, child_write = os.pipe()
    parent_ends.callback(os.close, parent_read)
    child_ends.callback(os.close, child_write)
    child_read, parent_write = os.pipe()
    child_ends.callback(os.close, child_read)
    parent_ends.callback(os.close, parent_write)
    return (parent_read, parent_write), (child_read, child_write)


def end_with_parent(parent: int, grace: float = 0) -> None:
    """Arrange for this process to end when the process ``parent`` ends, even by a kill.

    With ``grace``, a thread polls for the parent, sends SIGTERM, and exits after that many seconds.
    Without ``grace``, Linux sends SIGKILL, and does so as soon as the parent's *thread* that
    started this process ends. If neither a thread nor that signal is available, the process ends
    when its next message fails.
    """
    if grace or not _set_parent_death_signal(signal.SIGKILL):
        try:
            threading.Thread(target=_watch_parent, args=(parent, grace), daemon=True).start()
        except RuntimeError:  # no thread can start
            _set_parent_death_signal(signal.SIGTERM)
    if os.getppid() != parent:  # it has ended before this call
        os._exit(1)


def _set_parent_death_signal(number: int) -> bool:
    """Have Linux send a signal when the parent ends. Return whether that is supported."""
    prctl = getattr(ctypes.CDLL(None), "prctl", None)  # only Linux has it
    return prctl is not None and not prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)


def _watch_parent(parent: int, grace: float) -> NoReturn:
    while os.getppid() == parent:
        time.sleep(_POLL_SECONDS)
    if grace:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        time.sleep(grace)
    os._exit(1)
