"""Run each program in a fork of this process, which has already imported the client.

That saves most of the time of a run. A fork ends as any Python program does, with its exit
handlers. Another release can run this file, so it imports nothing of the tests but its neighbour.

Each line of the input is a JSON list of the members that run together. The response is a line with
their exit codes.
"""

import faulthandler
import gc
import json
import os
import runpy
import signal
import sys
import threading
import time

import application

import cursus.client.sync  # noqa: F401

#: After so many seconds, or seconds of CPU time, a program prints its stacks and is ended.
HANG_SECONDS, SPIN_SECONDS = 60, 2


def note_thread_error(arguments) -> None:
    application.note_error(arguments.exc_value)
    threading.__excepthook__(arguments)


def run_member(arguments: list[str], output: str, delay: float) -> None:
    descriptor = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    for alarm in (signal.SIGALRM, signal.SIGPROF):
        faulthandler.register(alarm, chain=True)
    signal.setitimer(signal.ITIMER_REAL, HANG_SECONDS)
    signal.setitimer(signal.ITIMER_PROF, SPIN_SECONDS)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    threading.excepthook = note_thread_error
    time.sleep(delay)
    sys.argv = arguments
    try:
        runpy.run_path(arguments[0], run_name="__main__")
    except BaseException as error:
        application.note_error(error)
        raise


def main() -> None:
    gc.freeze()  # or each exit would copy all pages
    for line in sys.stdin:
        children = []
        for member in json.loads(line):
            if (child := os.fork()) == 0:
                return run_member(**member)
            children.append(child)
        codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
        print(json.dumps(codes), flush=True)
    return None


if __name__ == "__main__":
    main()
