"""Run tests in event loops that begin a task inside ``create_task()``, as Textual's loop does. ::

    @also_with_eager_tasks      a test or class runs twice: with normal tasks, and with eager ones
    pytestmark = also_with_eager_tasks      the same for a whole module
    def test_x(eager_tasks)     a fixture: the test runs only with eager tasks
    pytest --eager-tasks        every test runs with eager tasks

This applies to each loop of asyncio that is created during the test, in any thread. It does not
reach a child process, or the loop of a fixture with a wider scope, unless the option is given.
"""

import asyncio

import pytest

also_with_eager_tasks = pytest.mark.usefixtures("normal_and_eager_tasks")


def make_new_loops_eager(patch: pytest.MonkeyPatch) -> None:
    initialise = asyncio.BaseEventLoop.__init__

    def initialise_eager(loop: asyncio.BaseEventLoop) -> None:
        initialise(loop)
        loop.set_task_factory(asyncio.eager_task_factory)

    patch.setattr(asyncio.BaseEventLoop, "__init__", initialise_eager)


@pytest.fixture
def eager_tasks():
    with pytest.MonkeyPatch.context() as patch:  # the test may undo its own patches
        make_new_loops_eager(patch)
        yield


@pytest.fixture(params=["normal_tasks", "eager_tasks"])
def normal_and_eager_tasks(request):
    if request.param == "eager_tasks":
        request.getfixturevalue("eager_tasks")
