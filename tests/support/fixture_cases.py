"""List the sample log directories in fixtures/, for tests that run on each of them.

The helpers snapshot a directory, and run a check without root's permissions.
"""

import hashlib
import os
import shutil
import tempfile
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from inspect_db import fixtures, schema

ROOT = Path(__file__).resolve().parents[2] / "fixtures"
FIXTURES = fixtures.find(ROOT)
NOBODY = 65534


def tree(root: Path) -> list[tuple[object, ...]]:
    """Names, types, modes, times and contents below ``root``."""
    found: list[tuple[object, ...]] = []
    for folder, directories, files in os.walk(root):
        for name in sorted([*directories, *files]):
            path = Path(folder, name)
            status = path.lstat()
            content = ""
            if path.is_file() and not path.is_symlink() and os.access(path, os.R_OK):
                content = hashlib.sha256(path.read_bytes()).hexdigest()
            found.append(
                (
                    str(path.relative_to(root)),
                    status.st_mode,
                    status.st_size,
                    status.st_mtime_ns,
                    status.st_ctime_ns,
                    content,
                )
            )
    return sorted(found, key=str)


def as_ordinary_user(check: Callable[[], list[str]]) -> list[str]:
    """Run ``check`` in a child as nobody where we are root: root reads files of mode 000."""
    if os.geteuid() != 0:
        return check()
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            # A folder above the checkout may be closed to others. A relative path avoids it.
            os.chdir(Path(schema.__file__).parents[2])
            schema.resources = SimpleNamespace(files=Path)
            os.setgroups([])
            os.setgid(NOBODY)
            os.setuid(NOBODY)
            text = "\n".join(check())
        except BaseException:
            text = traceback.format_exc()
        os.write(writing, text.encode())
        os._exit(0)
    os.close(writing)
    with open(reading, encoding="utf-8") as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    return text.splitlines()


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A temporary directory that other accounts may enter (``tmp_path`` is closed to them)."""
    path = Path(tempfile.mkdtemp())
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)
