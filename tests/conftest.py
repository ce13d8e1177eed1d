"""Options shared by all tests."""

import ctypes
import fcntl
import gc
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from support.eager_tasks import (
    eager_tasks,  # noqa: F401
    make_new_loops_eager,
    normal_and_eager_tasks,  # noqa: F401
)
from support.sampling import pytest_collection_modifyitems, pytest_itemcollected, size  # noqa: F401

# A shell starts background jobs with SIGINT ignored, and the programs under test inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Hundreds of programs start here. Compiling their modules takes longer than most of them run, so
# they may keep the result, as Python usually does.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# A verdict survives a bug in its explanation, but no test may. See also pytest_configure.
UNEXPLAINED = "error:the verdict has no explanation"
os.environ["PYTHONWARNINGS"] = UNEXPLAINED
os.environ["OPENBLAS_NUM_THREADS"] = "1"  # NumPy's idle threads would add a tenth to each start

#: A test that needs one of these programs names it in the reason for skipping.
TOOLS = ("strace", "chromium", "datasette", "playwright", "promtool", "nginx", "test-deps")

# The same examples in every run, however busy the machine is.
settings.register_profile(
    "seeded",
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("seeded")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--fuzz-mutations",
        type=int,
        default=400,
        help="mutations of directories in tests/evidence/test_hostile.py (make fuzz: a million)",
    )
    parser.addoption(
        "--contradictions",
        type=int,
        default=300,
        help="contradicting directories that are started (make fuzz: a hundred thousand)",
    )
    parser.addoption(
        "--accidents",
        type=int,
        default=20,
        help="damaged directories in tests/inspector/sql/test_questions.py (make fuzz: 500)",
    )
    parser.addoption(
        "--minutes",
        type=float,
        default=0.05,
        help="time for which tests/evidence/test_beside_a_broker.py looks (make soak MINUTES=60)",
    )
    parser.addoption(
        "--kill-rounds",
        type=int,
        default=2,
        help="times that a loaded store is killed in tests/broker/test_kill.py (make soak: 200)",
    )
    parser.addoption(
        "--server-kill-rounds",
        type=int,
        default=2,
        help="times that a broker with clients is killed (make soak: 20)",
    )
    parser.addoption(
        "--campaign-seed",
        type=int,
        default=0,
        help="draws other cases in the tests of make fuzz, soak and survive (make campaigns)",
    )
    parser.addoption(
        "--full-size",
        action="store_true",
        help="the full size of tests that otherwise run a sample (make test-full)",
    )
    parser.addoption(
        "--eager-tasks",
        action="store_true",
        help="give every event loop of this process asyncio.eager_task_factory",
    )
    parser.addoption(
        "--require-tools",
        action="store_true",
        help="fail a test that would be skipped because a tool is missing (.ci/run)",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("filterwarnings", UNEXPLAINED)
    if config.getoption("--hypothesis-seed", None):  # derandomize would override it
        settings.register_profile("reseeded", settings.get_profile("seeded"), derandomize=False)
        settings.load_profile("reseeded")
    if config.getoption("--eager-tasks"):
        patch = pytest.MonkeyPatch()
        make_new_loops_eager(patch)
        config.add_cleanup(patch.undo)


def pytest_collection() -> None:
    gc.disable()  # nearly all that is made now stays, so a search for garbage would be in vain


@contextmanager
def take_turns(path: Path) -> Iterator[None]:
    """Let one worker at a time fill a cache on disk, so that the others need only read it."""
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """In a fresh checkout, each test file is compiled, with the modules that it imports."""
    with take_turns(collector.path) if isinstance(collector, pytest.Module) else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True, specname="pytest_collection_modifyitems")
def pytest_collect_constants():
    """In a fresh checkout, Hypothesis parses all our modules here, to find their constants."""
    with take_turns(Path(__file__)):
        return (yield)


def pytest_collection_finish() -> None:
    gc.freeze()  # thousands of tests and their data, which every full collection would visit
    gc.enable()


def pytest_runtest_setup() -> None:
    gc.set_threshold(20_000, 10, 10)  # again for each test, because the programs set their own


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item, nextitem):
    result = yield
    if nextitem is not None and nextitem.path != item.path:
        gc.collect()
        gc.freeze()  # what a module has imported or cached stays as well
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.skipped and item.config.getoption("--require-tools"):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else ""
        if any(tool in reason.lower() for tool in TOOLS):
            report.outcome, report.longrepr = "failed", f"This test must run. {reason}"
    return report


@pytest.fixture(scope="session")
def campaign_seed(pytestconfig: pytest.Config) -> int:
    """0, except in ``make campaigns``. A test adds it to the seeds of its random choices."""
    return pytestconfig.getoption("--campaign-seed")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of one MiB, where we may make one."""
    libc = ctypes.CDLL(None, use_errno=True)
    place = tmp_path / "small"
    place.mkdir()
    if libc.mount(b"tmpfs", os.fsencode(place), b"tmpfs", 0, b"size=1m") != 0:
        pytest.skip("mounting is not permitted here; the limit of a file's size stands in")
    yield place
    libc.umount2(os.fsencode(place), 2)
