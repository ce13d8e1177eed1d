"""Nothing is written below a log directory: proven in three ways at once.

Every command but ``orphan archive`` runs over every fixture. A tree hash with
times is the same before and after. Where the tests run as root, the commands see
read-only bind mounts; where ``strace`` is installed, no call that could change
anything may be seen at all.
"""

import ctypes
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from support.fixture_cases import FIXTURES as ALL_FIXTURES
from support.fixture_cases import tree

from inspect_db import fixtures

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = Path(__file__).resolve().parent / "reading_commands.py"

#: Ten thousand empty topics would only repeat the same system calls.
FIXTURES = [item for item in ALL_FIXTURES if item.name != "manifest-ten-thousand-topics"]
PARTS = 2


def run(arguments: list[str], timeout: float = 280) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"}
    return subprocess.run(
        arguments,
        capture_output=True,
        env=environment,
        cwd="/",
        timeout=timeout,
        check=False,
        text=True,
        errors="replace",
    )


@contextmanager
def read_only(path: Path) -> Iterator[Path]:
    """A bind mount of ``path`` that nobody can write through."""
    mounted = path.parent / "mounted"
    mounted.mkdir()
    subprocess.run(["mount", "--bind", str(path), str(mounted)], check=True, capture_output=True)
    try:
        subprocess.run(
            ["mount", "-o", "remount,bind,ro", str(mounted)], check=True, capture_output=True
        )
        yield mounted
    finally:
        subprocess.run(["umount", str(mounted)], check=True, capture_output=True)


def explain_why_no_mount() -> str:
    """Why no bind mount is possible here; empty where it is."""
    if os.geteuid() != 0:
        return "a bind mount needs root"
    clone_newns = 0x00020000
    libc = ctypes.CDLL(None, use_errno=True)
    child = os.fork()
    if child == 0:
        os._exit(0 if libc.unshare(clone_newns) == 0 else 1)
    _, status = os.waitpid(child, 0)
    return "" if status == 0 else "root without the capability to mount"


WHY_NOT = explain_why_no_mount()


@pytest.mark.skipif(bool(WHY_NOT), reason=f"not through a read-only mount: {WHY_NOT}")
def test_the_mount_is_read_only(tmp_path: Path) -> None:
    """Says in the report whether the test above ran through one."""
    inner = tmp_path / "log_dir"
    inner.mkdir()
    with read_only(inner) as mounted, pytest.raises(OSError, match="Read-only"):
        (mounted / "probe").touch()


#: Calls that can change something by their very name, whatever their arguments.
BY_NAME = (
    "creat|rename|renameat|renameat2|unlink|unlinkat|rmdir|mkdir|mkdirat|mknod|mknodat|link|linkat|"
    "symlink|symlinkat|chmod|fchmodat|fchmodat2|chown|lchown|fchownat|truncate|utime|utimes|"
    "utimensat|futimesat|setxattr|lsetxattr|removexattr|lremovexattr"
)
CHANGING = re.compile(rf"\b({BY_NAME})\(")
#: Calls on a descriptor: strace -y shows its path in <>.
BY_DESCRIPTOR = (
    "write|pwrite64|pwritev|pwritev2|writev|ftruncate|fallocate|fchmod|fchown|flock|fsetxattr|"
    "fremovexattr|copy_file_range|sendfile|splice"
)
ON_DESCRIPTOR = re.compile(rf"\b({BY_DESCRIPTOR})\(\d+<([^>]*)>")
LOCKING = re.compile(r"\bfcntl\(\d+<([^>]*)>, F_(?:OFD_)?SETLKW?")
OPENING = re.compile(r"\bopen(?:at2?)?\([^\n]*?(O_WRONLY|O_RDWR|O_CREAT|O_TRUNC)")
#: Only these are traced: a program is slowed down by each call that is. A question mark allows for
#: calls that a machine does not have.
TRACED = ",?".join(f"?{BY_NAME}|{BY_DESCRIPTOR}|fcntl|open|openat|openat2".split("|"))
#: The name of the output and the program follow.
STRACE = ["strace", "-f", "-y", "-qq", "-s", "256", "-e", f"trace={TRACED}", "--seccomp-bpf", "-o"]


def find_forbidden_calls(trace: str, log_dir: str) -> list[str]:
    """Lines of a trace that touch something below ``log_dir``."""
    found = []
    for line in trace.splitlines():
        if log_dir not in line:
            continue
        on_descriptor = ON_DESCRIPTOR.search(line)
        locking = LOCKING.search(line)
        if (
            CHANGING.search(line)
            or OPENING.search(line)
            or (on_descriptor and on_descriptor.group(2).startswith(log_dir))
            or (locking and locking.group(1).startswith(log_dir))
        ):
            found.append(line)
    return found


def test_the_trace_reader_sees_what_it_should() -> None:
    lines = [
        'openat(3</x/log_dir>, "a", O_RDWR|O_CREAT, 0600) = 4',
        'unlinkat(3</x/log_dir/orders>, "a", 0) = 0',
        "flock(3</x/log_dir/.cursus.lock>, LOCK_EX|LOCK_NB) = 0",
        "fcntl(3</x/log_dir/.cursus.lock>, F_SETLK, {l_type=F_WRLCK}) = 0",
        'utimensat(AT_FDCWD, "/x/log_dir/a", NULL, 0) = 0',
        "ftruncate(4</x/log_dir/a.log>, 12) = 0",
    ]
    assert find_forbidden_calls("\n".join(lines), "/x/log_dir") == lines
    harmless = [
        'openat(3</x/log_dir>, "a", O_RDONLY|O_NOFOLLOW|O_NONBLOCK) = 4',
        'write(1</dev/pts/0>, "/x/log_dir is fine", 18) = 18',
    ]
    assert find_forbidden_calls("\n".join(harmless), "/x/log_dir") == []


def may_trace() -> bool:
    """Is strace installed, and may it trace a program here?"""
    if shutil.which("strace") is None:
        return False
    return "not permitted" not in run([*STRACE, os.devnull, "true"]).stderr


@pytest.mark.slow
@pytest.mark.skipif(not may_trace(), reason="strace is not installed, or may not trace here")
def test_a_write_is_traced(tmp_path: Path) -> None:
    """Says in the report whether the test below has a trace, and that a trace would tell."""
    output = tmp_path / "trace"
    run([*STRACE, str(output), "touch", str(tmp_path / "log_dir")])
    assert find_forbidden_calls(output.read_text("utf-8", "replace"), str(tmp_path / "log_dir"))


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("part", range(PARTS))
def test_nothing_is_written(part: int, tmp_path: Path, size) -> None:
    """Through read-only mounts where they are possible: then no write can even be tried."""
    log_dirs = []
    for fixture in FIXTURES[part :: size(27, 1) * PARTS]:
        target = tmp_path / "evidence" / fixture.name
        target.mkdir(parents=True)
        log_dirs.append(fixtures.materialise(fixture, target))
    before = [tree(log_dir) for log_dir in log_dirs]
    output = tmp_path / "trace"
    watched = [*STRACE, str(output)] if may_trace() else []
    with ExitStack() as mounts:
        seen = log_dirs if WHY_NOT else [mounts.enter_context(read_only(d)) for d in log_dirs]
        command = [*watched, sys.executable, str(PROGRAM), *map(str, seen)]
        done = run(command, timeout=280 + 30 * len(seen))
    assert done.returncode == 0, done.stdout + done.stderr
    assert [tree(log_dir) for log_dir in log_dirs] == before
    if watched:
        trace = output.read_text("utf-8", "replace")
        assert all(str(log_dir) in trace for log_dir in seen)
        assert find_forbidden_calls(trace, str(tmp_path / "evidence")) == []
