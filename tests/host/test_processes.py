"""Children exchange messages, say how they ended, and never outlive their parent."""

import os
import signal
import subprocess
import threading
import time

import pytest

from cursus.host import processes

CHILDREN = """
import os, signal, sys, threading, time
from contextlib import ExitStack
from cursus.host import processes

def echo(grace=0):
    parent = processes.connect_to_parent(grace)
    print("this is no message", flush=True)
    while not isinstance(message := parent.receive(), int):
        parent.send(message)
    os._exit(message)

def patient():
    echo(60)

def refuse(_):
    raise RuntimeError("can't start new thread")

def sleep(parent=None):
    if "no threads" in os.environ["WAY"]:
        threading.Thread.start = refuse
    if "no prctl" in os.environ["WAY"]:
        import ctypes
        ctypes.CDLL = lambda _: None
    if "grace" in os.environ["WAY"]:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("cleaned up"))
    (parent or processes.connect_to_parent(60 * ("grace" in os.environ["WAY"]))).send("asleep")
    for _ in range(6000):  # Python would miss a signal that arrives just before one long wait
        time.sleep(0.1)

def be_killed():
    if os.environ["WAY"] == "fork":
        child = processes.fork_child(sleep, ExitStack())
    else:
        child = processes.start_child("children", "sleep")
    assert child.receive() == "asleep"
    os.kill(os.getpid(), signal.SIGKILL)

def signal_a_fork():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: print("the parent's handler", flush=True))
    with ExitStack() as stack:
        child = processes.fork_child(lambda to: [to.send(to.receive()) for _ in "12"], stack)
        os.kill(child.pid, signal.SIGINT)
        os.kill(child.pid, signal.SIGHUP)
        child.send("alive")
        print(child.receive())
        os.kill(child.pid, signal.SIGTERM)
        child.receive()
"""


@pytest.fixture(autouse=True)
def children(tmp_path, monkeypatch):
    (tmp_path / "children.py").write_text(CHILDREN)
    monkeypatch.syspath_prepend(tmp_path)


def run(function, way=""):
    """This returns only when the children have also closed stderr."""
    words = processes.python_command("children", function)
    env = os.environ | {"WAY": way}
    return subprocess.run(words, env=env, capture_output=True, text=True, timeout=50, check=False)


def test_messages_larger_than_the_pipes_cross_and_the_last_ones_survive_the_child():
    descriptors = len(os.listdir("/dev/fd"))
    child = processes.start_child("children", "echo")
    assert processes.wait_for_messages([child], 0) == []
    sent = [bytes([number]) * 300_000 for number in range(4)] + ["a", "b"]
    for message in [*sent, 7, b"nobody reads this" * 20_000]:
        child.send(message)
    assert [processes.wait_for_messages([child])[0].receive() for _ in sent] == sent
    with pytest.raises(EOFError, match=r"^ended with code 7$"):
        child.receive()
    child.end()
    assert len(os.listdir("/dev/fd")) == descriptors


@pytest.mark.slow
@pytest.mark.parametrize("way", ["fork", "start", "no prctl", "grace", "grace, no threads"])
def test_a_child_ends_with_a_killed_parent(way):
    done = run("be_killed", way)
    assert (done.returncode, done.stderr) == (-9, "cleaned up\n" if "grace" in way else "")


def test_a_child_with_grace_outlives_the_thread_that_started_it():
    found = []

    def start():
        found.append(processes.start_child("children", "patient"))
        found[0].send("first")
        found.append(found[0].receive())

    (thread := threading.Thread(target=start)).start()
    thread.join()
    time.sleep(0.05)
    found[0].send("second")
    assert [found[1], found[0].receive()] == ["first", "second"]
    processes.end_children(found[:1], 60)
    with pytest.raises(ProcessLookupError):
        os.kill(found[0].pid, 0)


def test_a_fork_ignores_ctrl_c_keeps_nohup_and_runs_no_handler_of_the_parent():
    done = run("signal_a_fork")
    assert done.stdout == "alive\n"
    assert done.stderr.endswith(f"EOFError: was killed by signal {signal.SIGTERM:d}\n")


def test_a_system_without_fork_starts_no_child(monkeypatch):
    monkeypatch.delattr(os, "fork")
    with pytest.raises(OSError, match="not implemented"):
        processes.start_child("children", "echo")
