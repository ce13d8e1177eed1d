"""Code that can run in a program's event loop starts its tasks with ``start_task``.

The functions of asyncio use the program's task factory, which may begin a task before its creator
has stored the task or queued its work. The server is exempt, because it has a loop of its own.
"""

import ast
from pathlib import Path

import pytest
from house.syntax import nodes

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ["broker", "storage", "client", "official"]
MAKE_A_TASK = {"create_task", "ensure_future", "TaskGroup"}
#: These make a task of each coroutine among their arguments.
WRAP_COROUTINES = {"gather", "shield", "as_completed"}


def called_name(node):
    if isinstance(node, ast.Call):
        return getattr(node.func, "attr", None) or getattr(node.func, "id", None)
    return None


def may_be_coroutine(argument):
    """Is the argument, or each item that it unpacks, the result of a call that makes no task?"""
    if isinstance(argument, ast.Starred):
        return may_be_coroutine(getattr(argument.value, "elt", None))
    return called_name(argument) not in (None, "start_task")


def find_factory_calls(source):
    """The lines that make a task with the loop's task factory."""
    return [
        node.lineno
        for node in nodes(source)
        if called_name(node) in MAKE_A_TASK
        or (called_name(node) in WRAP_COROUTINES and any(map(may_be_coroutine, node.args)))
    ]


@pytest.mark.parametrize("package", PACKAGES)
def test_no_task_comes_from_the_programs_task_factory(package):
    paths = sorted((ROOT / "cursus" / package).rglob("*.py"))
    assert paths
    places = [
        f"{path.relative_to(ROOT)}:{line}"
        for path in paths
        for line in find_factory_calls(path.read_text("utf-8"))
    ]
    assert places == [], "use start_task of cursus.host.tasks"


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("loop.create_task(work())", [1]),
        ("ensure_future(work())", [1]),
        ("asyncio.shield(work())", [1]),
        ("asyncio.gather(*(work() for _ in range(2)))", [1]),
        ("asyncio.gather(*(start_task(work()) for _ in range(2)))", []),
        ("asyncio.gather(*tasks)", []),
    ],
)
def test_the_check_sees_a_call_of_the_factory(source, lines):
    assert find_factory_calls(source) == lines
