"""Ctrl-C before a command has begun: while Python is still reading its modules."""

import subprocess
import sys

import pytest

#: Interrupts the import of one module, wherever it stands in the order.
PROGRAM = """
import sys
module = sys.argv[1]
class Interrupt:
    def find_spec(self, name, path=None, target=None):
        if name == module:
            raise KeyboardInterrupt
sys.meta_path.insert(0, Interrupt())
from {entry} import main
sys.argv[1:] = {words}
sys.exit(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "words"),
    [("inspect_db.__main__", ["verdict", "."]), ("cursus.cli.__main__", ["manifest", "inspect"])],
)
@pytest.mark.parametrize("module", ["cursus.layout", "numpy", "cursus.evidence.directory"])
def test_an_import_that_is_interrupted_is_no_traceback(
    entry: str, words: list[str], module: str, tmp_path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)  # a directory with other files is refused before these imports
    program = PROGRAM.format(entry=entry, words=words)
    result = subprocess.run(
        [sys.executable, "-c", program, module], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout, result.stderr) == (130, "", "error: interrupted\n")


@pytest.mark.parametrize("module", ["importlib.metadata", "click", "cursus.cli.topic", "asyncio"])
def test_the_client_is_quiet_when_an_import_is_interrupted(module: str) -> None:
    program = PROGRAM.format(entry="cursus.cli.installed", words=["topic", "list"])
    result = subprocess.run(
        [sys.executable, "-c", program, module], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout, result.stderr.strip()) == (130, "", "")
