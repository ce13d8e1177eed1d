"""Run functions in a forked child, one at a time, while the test goes on in the parent."""

import ctypes
import multiprocessing
import os
import signal
import sys
import time
import warnings

#: Put this before a program to replace its ``os.fork`` with :func:`fork_from_c`.
FROM_C = "import os, support.forks; os.fork = support.forks.fork_from_c\n"
#: Put this before a program to make it detect forks as it does on macOS, by its process ID.
BY_PROCESS_ID = (
    "import sys; real, sys.platform = sys.platform, 'darwin'\n"
    "import cursus.host.system; sys.platform = real\n"
)


def fork_from_c():
    """Fork as uWSGI does, without the hooks of ``os.register_at_fork``."""
    fork, interval = ctypes.PyDLL(None).fork, sys.getswitchinterval()
    # A thread that has waited this long asks for the GIL. The child would inherit that request,
    # and wait forever to hand the GIL to a thread that it does not have.
    sys.setswitchinterval(10)
    try:
        time.sleep(0.05)  # lets the other threads become idle
        return fork()
    finally:
        sys.setswitchinterval(interval)


class Child:
    """A forked copy of this process. ``child(n)`` runs the n-th function there.

    It returns the result, or the code or text of the error. Leaving the block ends the child at
    once, as a worker of a pool ends.
    """

    def __init__(self, *works):
        self._pipe, theirs = multiprocessing.Pipe()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # a fork beside other threads
            self.pid = os.fork()
        if not self.pid:
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(60)
                while True:
                    theirs.send(outcome(works[theirs.recv()]))
            finally:
                os._exit(0)
        theirs.close()

    def __call__(self, number=0):
        self._pipe.send(number)
        assert self._pipe.poll(60), "the child does not answer"
        return self._pipe.recv()

    def __enter__(self):
        return self

    def __exit__(self, *_exception):
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        self._pipe.close()


def outcome(work):
    """The result of ``work``, or the code or text of its error."""
    try:
        return work()
    except Exception as error:
        return getattr(error, "code", None) or repr(error)
