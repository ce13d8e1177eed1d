"""Inspecting the stack of a running thread must not crash the interpreter."""

import gc
import subprocess
import sys
import threading
from concurrent.futures import Future

import pytest

from cursus.client import introspection

# Each collection lets the main thread return from calls that the inspector is looking at. They are
# nested so deeply that Python then unmaps the memory of their frames.
PROGRAM = """
import gc, sys, threading, time
from concurrent.futures import Future, ThreadPoolExecutor
from cursus.client.introspection import find_waiter, is_interrupted

def descend(depth):
    return descend(depth - 1) if depth else time.sleep(0)

def inspect_main_thread():
    inspector = threading.get_ident()
    gc.callbacks.append(lambda *_: threading.get_ident() == inspector and time.sleep(0.0001))
    gc.set_threshold(1)
    results = []
    for _ in range(15):
        time.sleep(0.001)
        results.append({call})
    return results

gc.freeze()
with ThreadPoolExecutor() as pool:
    job = pool.submit(inspect_main_thread)
    while not job.done():
        descend(250)
        time.sleep(0)
gc.callbacks.clear()
print(any(job.result()), gc.isenabled())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "call", ["find_waiter(Future(), [])", "is_interrupted(threading.main_thread())"]
)
def test_a_thread_may_run_on_during_a_garbage_collection(call):
    command = [sys.executable, "-c", PROGRAM.format(call=call)]
    assert subprocess.check_output(command, text=True, timeout=120) == "False True\n"


def test_a_disabled_garbage_collector_stays_disabled():
    job = Future()
    thread = threading.Thread(target=job.result)
    thread.start()
    gc.disable()
    try:
        assert introspection.block_until_awaited(job, 60)
        assert not gc.isenabled()
    finally:
        gc.enable()
        job.set_result(None)
        thread.join()
