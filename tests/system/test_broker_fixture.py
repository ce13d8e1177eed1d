"""The pytest fixture ``cursus_broker``, in projects of users."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from server.process_help import is_open
from server.running import wait_for
from support.fixture_cases import ROOT, tree

PAGE = ROOT.parent / "docs" / "testing-applications.md"


class Project:
    """A folder with tests, and a temporary directory of its own."""

    def __init__(self, place: Path) -> None:
        self.folder, self.temporary = place / "project", place / "tmp"
        self.folder.mkdir()
        self.temporary.mkdir()
        self.write(**{"pytest.ini": "[pytest]\naddopts = --strict-markers -W error\n"})

    def write(self, **files: str) -> None:
        for name, text in files.items():
            (self.folder / (name if "." in name else f"{name}.py")).write_text(text)

    def add_cases(self, *names: str) -> None:
        for name in names:
            shutil.copytree(ROOT / name, self.folder / "cases" / name)

    def start(self, *words: str) -> subprocess.Popen[str]:
        environment = os.environ | {
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONPATH": str(ROOT.parent),
            "TMPDIR": str(self.temporary),
        }
        command = [sys.executable, "-m", "pytest", *words, "-p", "pytest_cursus", "-q"]
        return subprocess.Popen(
            command,
            cwd=self.folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *words: str) -> str:
        return self.start(*words).communicate()[0]

    def left_behind(self) -> list[Path]:
        """Everything but the lock and the empty folders of pytest itself."""
        found = self.temporary.rglob("*")
        return [it for it in found if not re.match(r"pytest-|popen-gw|\.lock", it.name)]


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def test_the_examples_of_the_manual_pass_in_two_workers(project: Project) -> None:
    examples = re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    examples[-1] += "def test_shared(shared_broker): assert 'ready after' in shared_broker.log"
    project.write(**{f"test_{number}": text for number, text in enumerate(examples)})
    project.add_cases("shop-killed", "damaged-length-bit-flip")
    before = tree(project.folder / "cases")
    output = project.run("-p", "xdist", "-n2", "--cursus-cases=cases", "-k", "test_")
    assert "4 passed in" in output, output
    assert tree(project.folder / "cases") == before
    assert {it.relative_to(project.temporary).parts[3][:6] for it in project.left_behind()} == {
        "broker"  # of the example's own fixture
    }
    assert not list(project.temporary.rglob("orders"))


FAILING = """
import pytest
from cursus.client.sync import Client

pytestmark = pytest.mark.cursus_broker(log_format="text", max_topics=70)

@pytest.fixture
def application(cursus_broker):
    cursus_broker.stop()
    raise RuntimeError("no application")

def test_setup(application): pass

@pytest.mark.cursus_broker(log_format="json")
def test_call(cursus_broker):
    with Client(cursus_broker.address) as client:
        client.create_topic("two", partitions=2)
    (cursus_broker.log_dir / "two").chmod(0)
    pytest.fail("as " + "planned")

@pytest.mark.cursus_broker(case="cases/small-healthy")
def test_settings_of_case(cursus_broker): pass

@pytest.mark.cursus_broker(case="cases/manifest-cut-off")
def test_refused(cursus_broker): pass

@pytest.mark.cursus_broker("cases/manifest-cut-off")
def test_no_keyword(cursus_broker): pass

@pytest.mark.cursus_broker(max_topic=1)
def test_misspelt(cursus_broker): pass

@pytest.mark.cursus_broker(max_topics=5)
def test_no_fixture(): pass

def test_only_the_module_is_marked(): pass
"""


def test_a_failure_shows_the_log_or_the_reason(project: Project) -> None:
    project.write(test_app=FAILING)
    project.add_cases("manifest-cut-off", "small-healthy")
    case = project.folder / "cases/small-healthy/case.json"
    case.write_text(case.read_text().replace("{", '{"config": {"max_partitions": 1},', 1))
    output = project.run("-rN")
    assert "2 failed, 1 passed, 5 errors" in output, output
    parts = re.split(r"^_+ .*?test_(\w+) _+$", output, flags=re.MULTILINE)
    shown = dict(zip(parts[1::2], parts[2::2], strict=True))
    assert re.search(r"log of cursus_broker.*\[INFO\] stopped", shown["setup"], re.DOTALL)
    assert re.search(r"as planned.*cursus_broker.*ready after", shown["call"], re.DOTALL)
    assert re.match(r"\ncursus_broker: .* does not start .*manifest_json_invalid", shown["refused"])
    assert "partitions, but the limit is 1\n" in shown["settings_of_case"]
    assert shown["no_keyword"] == "\nthe mark cursus_broker takes keywords, such as case=NAME\n"
    assert "Warning: the mark cursus_broker has no effect, unless" in shown["no_fixture"]
    assert shown["misspelt"].startswith("\ncursus_broker: max_topic is not a setting; did you")
    assert not project.left_behind()


WAITING = """
import os, time

def test_waits(cursus_broker):
    if not (copy := os.fork()):  # as multiprocessing does; it has all descriptors of pytest
        time.sleep(600)
        os._exit(0)
    print(copy, cursus_broker.address.split(":")[1], flush=True)
    for _ in range(6000):  # Python would miss a signal that arrives just before one long wait
        time.sleep(0.1)
"""


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL], ids=lambda how: how.name)
def test_the_broker_ends_with_pytest(project: Project, how: signal.Signals) -> None:
    project.write(test_app=WAITING)
    with project.start("-s") as running:
        copy, port = map(int, running.stdout.readline().split())
        try:
            assert is_open(port)
            running.send_signal(how)
            running.wait(60)
            wait_for(lambda: not is_open(port))
        finally:
            running.kill()
            os.kill(copy, signal.SIGKILL)
    assert how == signal.SIGKILL or not project.left_behind()


OWN = """
import pytest

@pytest.fixture(scope="session", name="cursus_broker")
def own(): return "own"
"""
USING_OWN = """
import sys

def test_own(cursus_broker):
    assert cursus_broker == "own"

def test_the_plugin_imports_nothing_of_ours():
    assert not {"cursus", "inspect_db", "numpy", "yaml"} & set(sys.modules)

def test_fails(cursus_broker):
    assert not cursus_broker
"""


@pytest.mark.parametrize("place", ["conftest", "earlier_plugin"])
def test_a_fixture_of_the_project_wins(project: Project, place: str) -> None:
    project.write(**{place: OWN}, test_app=USING_OWN)
    output = project.run(*["-p", place] * (place != "conftest"))
    assert "1 failed, 2 passed" in output, output
    assert "log of cursus_broker" not in output
