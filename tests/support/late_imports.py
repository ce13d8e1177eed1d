"""Run ``cursus`` and record what it imports after its start.

A service must import nothing then: it may have no free descriptor, it may have left root, and
another version may have been installed since.
"""

from pathlib import Path

_PROGRAM = """
import os, sys
record = os.open({record!r}, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

class Recorder:
    def find_spec(name, path, target=None):
        os.write(record, f"{{name}}\\n".encode())

def watch_from(function):
    def call(*arguments):
        if Recorder not in sys.meta_path:
            sys.meta_path.insert(0, Recorder)
            os.write(record, b"watching\\n")
        return function(*arguments)
    return call

{setup}
from cursus.cli.installed import main
sys.exit(main())
"""


def build_watched_program(record: Path, setup: str) -> list[str]:
    """Return the arguments of a Python that take the place of ``cursus``.

    ``setup`` is code that wraps a function in ``watch_from``, whose first call ends the start.
    """
    return ["-c", _PROGRAM.format(record=str(record), setup=setup)]


def read_late_imports(record: Path) -> list[str]:
    mark, *modules = record.read_text().splitlines()
    assert mark == "watching"
    return modules
