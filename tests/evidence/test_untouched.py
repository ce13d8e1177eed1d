"""No command moves a time of the evidence, not even an access time."""

import os
from pathlib import Path

import pytest
from reading_commands import NOT_RUN, commands, registered, watching, wrong_ends
from support.fixture_cases import FIXTURES

from inspect_db import fixtures
from inspect_db.cli.program import run as inspect

#: 2001-09-09. A relative access time moves when it is older than the other times, or than a day.
OLD = 10**18
#: Together they have something of every kind.
CAPTURES = ("shop-killed", "unreadable-segments")


def capture(name: str, target: Path) -> Path:
    (found,) = (item for item in FIXTURES if item.name == name)
    return fixtures.materialise(found, target)


def test_every_command_is_run_or_has_a_reason_not_to_be(tmp_path: Path) -> None:
    log_dir = capture("shop-healthy", tmp_path)
    words = [item[1] for item in (*commands(log_dir, tmp_path), watching(log_dir, tmp_path))]
    run = {" ".join(item[: 1 + (" ".join(item[:2]) in registered())]) for item in words}
    assert run | set(NOT_RUN) == registered()


def state_of(paths: list[Path]) -> dict[str, tuple[int, ...]]:
    """What ``lstat`` says, which touches nothing."""
    found = {}
    for path in paths:
        it = os.lstat(path)
        times = (it.st_atime_ns, it.st_mtime_ns, it.st_ctime_ns)
        found[str(path)] = (*times, it.st_size, it.st_mode, it.st_nlink, it.st_ino)
    return found


def has_access_times(tmp_path: Path) -> bool:
    """Does this file system move an access time at all?"""
    probe = tmp_path / "probe"
    probe.write_bytes(b"x")
    os.utime(probe, ns=(OLD, OLD))
    probe.read_bytes()
    return os.lstat(probe).st_atime_ns != OLD


@pytest.mark.sample(every=2)
@pytest.mark.parametrize("name", CAPTURES)
def test_nothing_of_a_directory_is_touched(name: str, tmp_path: Path) -> None:
    if not has_access_times(tmp_path):
        pytest.skip("a plain read moves no access time on this file system")
    log_dir = capture(name, tmp_path)
    (log_dir / "link").symlink_to("orders")
    os.mkfifo(log_dir / "pipe")
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    every = [*commands(log_dir, elsewhere), watching(log_dir, elsewhere)]
    if name == CAPTURES[0]:
        words = ["recover", str(log_dir), "-o", str(elsewhere / "new"), "--allow-missing"]
        every.append((inspect, words, frozenset({0})))
    paths = [log_dir, *sorted(log_dir.rglob("*"))]
    for path in paths:
        os.utime(path, ns=(OLD, OLD), follow_symlinks=False)
    before = state_of(paths)
    wrong = list(wrong_ends(every))
    assert not wrong, "\n".join(wrong)
    assert state_of(paths) == before
