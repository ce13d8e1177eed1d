"""The storage engine has one owner and no locks.

Nothing in ``cursus/storage`` and ``cursus/broker``, or in what they import, has a lock, a
condition, a semaphore, a queue or a thread, of ``threading`` or ``asyncio``. The exceptions
stand here by name, with their reason.
"""

import ast
from pathlib import Path

from house.syntax import is_name, nodes

ROOT = Path(__file__).resolve().parents[2]
EXEMPT = {
    "cursus/host/system.py": "runs the handlers of a fork once, whichever thread notices it",
    "cursus/storage/disk/locks.py": "locks of files, against other processes",
    "cursus/storage/disk/durable.py": "a thread may append while the fsync of another one fails",
    "cursus/console/progress.py": "only asks whether it runs in the main thread",
    "cursus/evidence/fs/hashing.py": "hashes the files of a backup, which a broker never does",
    "cursus/storage/blocking_lock.py": "threads take turns on the blocking engine",
    "cursus/storage/disk/loop_affinity.py": "only asks which thread is calling",
    "cursus/storage/blocking_loop.py": "notes which thread runs it, as every event loop does",
    "cursus/storage/disk/executor.py": "the pool of threads in which file jobs run",
    "cursus/storage/compaction_child.py": "ends the child process with its parent",
    "cursus/storage/disk/free_space.py": "the jobs of several logs share the free space for copies",
    "cursus/storage/disk/cut.py": "file jobs save old files for the thread that serves a backup",
}
MODULES = {"threading", "_thread", "queue", "multiprocessing", "concurrent"}
OF_ASYNCIO = {
    "Lock",
    "Event",
    "Condition",
    "Semaphore",
    "BoundedSemaphore",
    "Barrier",
    "Queue",
    "LifoQueue",
    "PriorityQueue",
    "to_thread",
}


def modules() -> list[Path]:
    """The two packages, and everything of ours that they import."""
    waiting = [*ROOT.glob("cursus/storage/**/*.py"), *ROOT.glob("cursus/broker/**/*.py")]
    found: set[Path] = set()
    while waiting:
        path = waiting.pop()
        if path in found:
            continue
        found.add(path)
        for node in nodes(path.read_text("utf-8")):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("cursus"):
                names = [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
                paths = [ROOT / f"{(name or '').replace('.', '/')}.py" for name in names]
                waiting += [path for path in paths if path.exists()]
    return sorted(found)


def shared_by_threads(source: str) -> set[str]:
    """What a module uses that only several owners need."""
    found: set[str] = set()
    for node in nodes(source):
        if isinstance(node, ast.Import):
            found |= {a.name for a in node.names if a.name.split(".")[0] in MODULES}
        elif isinstance(node, ast.ImportFrom):
            module = (node.module or "").split(".")[0]
            found |= {module} & MODULES
            if module == "asyncio":
                found |= {a.name for a in node.names} & OF_ASYNCIO
        elif isinstance(node, ast.Attribute) and is_name(node.value, "asyncio"):
            found |= {node.attr} & OF_ASYNCIO
        elif isinstance(node, ast.Attribute) and node.attr == "run_in_executor":
            found.add(node.attr)
    return found


def test_nothing_is_locked_and_nothing_is_a_thread() -> None:
    names = {path.relative_to(ROOT).as_posix(): path for path in modules()}
    assert len(names) > 50
    used = {name: shared_by_threads(path.read_text("utf-8")) for name, path in names.items()}
    assert {name for name, found in used.items() if found} <= set(EXEMPT), used


def test_the_test_sees_a_lock() -> None:
    assert shared_by_threads("import threading\n") == {"threading"}
    assert shared_by_threads("import asyncio\nlock = asyncio.Lock()\n") == {"Lock"}
    assert shared_by_threads("from asyncio import Queue\n") == {"Queue"}
    assert shared_by_threads("loop.run_in_executor(None, f)\n") == {"run_in_executor"}
