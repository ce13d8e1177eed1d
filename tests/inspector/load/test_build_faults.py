"""A build that something goes wrong with: one clear outcome, and the old database intact."""

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest
from support import database_help
from support.build_progress import on_first_progress

from cursus import layout
from inspect_db import fixtures, load
from inspect_db.db import digest
from inspect_db.db.database import open_database

OLD = "small-healthy"
LARGE = "shop-healthy"


def command(before: str = "") -> list[str]:
    """The words of a build, after ``before`` in the same process."""
    return [
        sys.executable,
        "-c",
        f"{before}from inspect_db.cli.program import main; main()",
        "build",
        "--force",
    ]


def old_database(folder: Path) -> tuple[Path, bytes]:
    """A database where the next one goes, and its bytes."""
    target = folder / "broker.db"
    target.write_bytes(database_help.database_of(OLD).read_bytes())
    return target, target.read_bytes()


def is_intact(target: Path, before: bytes) -> bool:
    """The old database stands as it was, and nothing stands beside it."""
    return target.read_bytes() == before and os.listdir(target.parent) == [target.name]


@pytest.mark.slow
def test_tasks_and_results_larger_than_a_pipe_do_not_deadlock(tmp_path: Path) -> None:
    """Neither the one who orders nor the one who answers waits for the other for ever."""
    topic = tmp_path / "log_dir" / "orders"
    topic.mkdir(parents=True)
    for partition in range(400):
        (topic / layout.segment_log(partition, 0)).write_bytes(b"no record")
    many = "import inspect_db.load.scan.pool as pool; pool._QUEUED_TASKS = 400; "
    words = [*command(many), str(topic.parent), "-o", str(tmp_path / "i.db"), "--jobs", "2"]
    done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr


def options(name: str, jobs: int | None = None) -> load.BuildOptions:
    """``force``: the old database is of another directory."""
    return load.BuildOptions(database_help.FIXTURES[name].as_of, jobs=jobs, force=True)


# -- the destination -----------------------------------------------------------------------


def test_full_disk(small_disk: Path) -> None:
    target, before = old_database(small_disk)
    with pytest.raises(load.BuildError, match="no space left for the database"):
        load.build(str(database_help.log_dir(LARGE)), str(target), options(LARGE))
    assert is_intact(target, before)
    open_database(str(target)).close()


@pytest.mark.slow
def test_full_disk_by_the_command(small_disk: Path) -> None:
    target, before = old_database(small_disk)
    words = [*command(), str(database_help.log_dir(LARGE)), "-o", str(target)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr.count("\n") == 1
    assert "no space left for the database" in done.stderr
    assert is_intact(target, before)


@pytest.mark.slow
def test_a_file_size_limit_keeps_the_old_database(tmp_path: Path) -> None:
    target, before = old_database(tmp_path)
    limit = "import resource as r; r.setrlimit(r.RLIMIT_FSIZE, (1 << 20, 1 << 20)); "
    words = [*command(limit), str(database_help.log_dir(LARGE)), "-o", str(target)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "the database cannot be written" in done.stderr
    assert "Traceback" not in done.stderr
    assert is_intact(target, before)


@pytest.fixture
def read_only(tmp_path: Path) -> Iterator[Path]:
    """A directory with an old database where nothing can be written, for root neither."""
    folder = tmp_path / "read only"
    folder.mkdir()
    old_database(folder)
    libc = ctypes.CDLL(None, use_errno=True)
    mounted = False
    if os.geteuid() == 0:
        raw, bind, remount, ro = os.fsencode(folder), 0x1000, 0x20, 0x1
        mounted = libc.mount(raw, raw, None, bind, None) == 0
        if not mounted or libc.mount(None, raw, None, bind | remount | ro, None) != 0:
            if mounted:
                libc.umount2(raw, 2)
            pytest.skip("root writes everywhere, and mounting is not permitted here")
    else:
        folder.chmod(0o555)
    yield folder
    if mounted:
        libc.umount2(os.fsencode(folder), 2)
    folder.chmod(0o755)


def test_read_only_destination(read_only: Path) -> None:
    target = read_only / "broker.db"
    before = target.read_bytes()
    with pytest.raises(load.BuildError, match=r"Read-only file system|Permission denied"):
        load.build(str(database_help.log_dir(OLD)), str(target), options(OLD))
    assert is_intact(target, before)


@pytest.mark.skipif(os.geteuid() == 0, reason="root lists every directory")
def test_destination_that_cannot_be_listed(tmp_path: Path) -> None:
    folder = tmp_path / "drop"
    folder.mkdir(mode=0o300)
    try:
        with pytest.raises(load.BuildError, match="Permission denied"):
            load.build(str(database_help.log_dir(OLD)), str(folder / "i.db"), options(OLD))
    finally:
        folder.chmod(0o700)


def test_destination_that_is_not_there(tmp_path: Path) -> None:
    with pytest.raises(load.BuildError, match="no such directory"):
        load.build(str(database_help.log_dir(OLD)), str(tmp_path / "no" / "i.db"), options(OLD))
    assert not list(tmp_path.iterdir())


def copy_log_dir(folder: Path, name: str = OLD) -> Path:
    folder.mkdir(exist_ok=True)
    return fixtures.materialise(database_help.FIXTURES[name], folder)


def listing(log_dir: Path) -> list[tuple[str, int]]:
    return sorted((str(item), item.lstat().st_mtime_ns) for item in log_dir.rglob("*"))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["plainly", "deeper", "dots", "linked directory", "linked file"])
def test_destination_inside_the_log_directory(way: str, tmp_path: Path) -> None:
    log_dir = copy_log_dir(tmp_path / "evidence")
    outside = tmp_path / "outside"
    outside.mkdir()
    topic = next(item for item in sorted(log_dir.iterdir()) if item.is_dir())
    (outside / "link").symlink_to(topic)
    (outside / "broker.db").symlink_to(log_dir / "broker.db")
    target = {
        "plainly": str(log_dir / "broker.db"),
        "deeper": str(topic / "broker.db"),
        "dots": f"{outside}/../evidence/log_dir/broker.db",
        "linked directory": str(outside / "link" / "broker.db"),
        "linked file": str(outside / "broker.db"),
    }[way]
    before = listing(log_dir)
    with pytest.raises(load.BuildError, match="inside the log directory"):
        load.build(str(log_dir), target, options(OLD))
    assert listing(log_dir) == before


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda path: path.write_bytes(b"my thesis"), id="text"),
        pytest.param(lambda path: path.write_bytes(b"SQLite format 3\0" + bytes(84)), id="sqlite"),
        pytest.param(Path.mkdir, id="directory"),
    ],
)
def test_a_foreign_destination_is_not_overwritten(
    create: Callable[[Path], object], tmp_path: Path
) -> None:
    target = tmp_path / "broker.db"
    create(target)
    with pytest.raises(load.BuildError, match=r"not overwritten|is a directory"):
        load.build(str(database_help.log_dir(OLD)), str(target), options(OLD))
    assert os.listdir(tmp_path) == ["broker.db"]


# -- the process -----------------------------------------------------------------------------


def list_unfinished(folder: Path) -> list[Path]:
    return sorted(folder.glob(".broker.db.building-*"))


def start_build(target: Path) -> subprocess.Popen[str]:
    """A build of a larger directory that has begun to write."""
    # A shell in the background starts its children deaf to interrupts.
    hearing = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
    words = [*command(hearing), str(database_help.log_dir(LARGE)), "-o", str(target), "--hash"]
    child = subprocess.Popen(words, stderr=subprocess.PIPE, text=True)
    until = time.monotonic() + 30
    while not any(path.stat().st_size > 1 << 16 for path in list_unfinished(target.parent)):
        assert child.poll() is None, child.communicate()
        assert time.monotonic() < until
        time.sleep(0.002)
    return child


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_build_keeps_the_old_database(
    number: signal.Signals, tmp_path: Path
) -> None:
    target, before = old_database(tmp_path)
    child = start_build(target)
    child.send_signal(number)
    _, stderr = child.communicate(timeout=30)
    assert child.returncode not in {0, None}
    assert "Traceback" not in stderr
    assert is_intact(target, before)


@pytest.mark.slow
def test_the_next_build_removes_the_file_of_a_killed_build(tmp_path: Path) -> None:
    target, before = old_database(tmp_path)
    child = start_build(target)
    child.kill()
    child.communicate(timeout=30)
    assert target.read_bytes() == before
    assert len(list_unfinished(tmp_path)) == 1
    load.build(str(database_help.log_dir(OLD)), str(target), options(OLD))
    assert os.listdir(tmp_path) == ["broker.db"]
    open_database(str(target)).close()


@pytest.mark.slow
def test_the_unfinished_file_of_a_running_build_stays(tmp_path: Path) -> None:
    target, _ = old_database(tmp_path)
    running = tmp_path / f".broker.db.building-{os.getpid()}-abcd0123"
    running.write_bytes(b"")
    load.build(str(database_help.log_dir(OLD)), str(target), options(OLD))
    assert sorted(os.listdir(tmp_path)) == sorted([running.name, "broker.db"])


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (KeyboardInterrupt, KeyboardInterrupt),
        (MemoryError, MemoryError),
        (OSError(5, "I/O error"), load.BuildError),
    ],
)
def test_an_exception_during_a_build_keeps_the_old_database(
    error: type[BaseException] | BaseException, raised: type[BaseException], tmp_path: Path
) -> None:
    target, before = old_database(tmp_path)

    def fail(_: int, __: int) -> None:
        raise error

    with pytest.raises(raised):
        load.build(str(database_help.log_dir(OLD)), str(target), options(OLD), fail)
    assert is_intact(target, before)


# -- workers -----------------------------------------------------------------------------------


def workers_of(parent: int) -> list[int]:
    """Processes that scan for ``parent``."""
    pids = []
    for path in Path("/proc").glob("[0-9]*"):
        try:
            words = (path / "cmdline").read_bytes().split(b"\0")
            stat = (path / "stat").read_text("ascii", "replace").rpartition(")")[2].split()
        except OSError:
            continue  # it ended meanwhile
        if int(stat[1]) == parent and any(b"inspect_db.load.scan.worker" in word for word in words):
            pids.append(int(path.name))
    return pids


def wait_for_exit(processes: list[int]) -> bool:
    """Have these ended, within a while? One that nobody has waited for counts."""
    until = time.monotonic() + 60
    for process in processes:
        while time.monotonic() < until:
            try:
                state = Path(f"/proc/{process}/stat").read_text("ascii", "replace")
            except OSError:
                break
            if state.rpartition(")")[2].split()[0] in "ZX":
                break
            time.sleep(0.01)
        else:
            return False
    return True


def test_a_killed_worker_ends_the_build(tmp_path: Path) -> None:
    target, before = old_database(tmp_path)
    seen: list[int] = []

    def kill(_: int, __: int) -> None:
        if not seen:
            seen.extend(workers_of(os.getpid()))
            os.kill(seen[0], signal.SIGKILL)

    with pytest.raises(load.BuildError, match="killed by signal 9"):
        load.build(str(database_help.log_dir(LARGE)), str(target), options(LARGE, jobs=3), kill)
    assert len(seen) == 2
    assert wait_for_exit(seen)
    assert is_intact(target, before)


def test_a_failure_between_two_segments_ends_the_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database cannot take what a scan left, while others are still scanning."""
    target, before = old_database(tmp_path)
    seen: list[int] = []

    def fail(*_: object) -> None:
        seen.extend(workers_of(os.getpid()))
        raise apsw.FullError("full")

    monkeypatch.setattr(load.Writer, "insert", fail)
    with pytest.raises(load.BuildError, match="no space left"):
        load.build(str(database_help.log_dir(LARGE)), str(target), options(LARGE, jobs=3))
    assert len(seen) == 2
    assert not workers_of(os.getpid())
    assert is_intact(target, before)


def test_full_disk_of_a_worker(small_disk: Path) -> None:
    target, before = old_database(small_disk)
    with_payloads = load.BuildOptions(
        database_help.FIXTURES[LARGE].as_of, payload_bytes=1000, jobs=3, force=True
    )
    with pytest.raises(load.BuildError, match="no space left for the database"):
        load.build(str(database_help.log_dir(LARGE)), str(target), with_payloads)
    assert is_intact(target, before)
    assert not workers_of(os.getpid())


@pytest.mark.slow
def test_evidence_that_a_worker_cannot_reach(tmp_path: Path) -> None:
    target, before = old_database(tmp_path)
    log_dir = copy_log_dir(tmp_path / "evidence")
    move = on_first_progress(lambda: log_dir.rename(tmp_path / "moved"))
    with pytest.raises(load.BuildError):
        load.build(str(log_dir), str(target), options(OLD, jobs=2), move)
    assert target.read_bytes() == before
    assert not list_unfinished(tmp_path)
    assert not workers_of(os.getpid())


def start_parallel_build(target: Path) -> tuple[subprocess.Popen[str], list[int]]:
    """A build with workers that have begun, and their processes."""
    hearing = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
    words = [*command(hearing), str(database_help.log_dir(LARGE)), "-o", str(target), "--jobs", "3"]
    child = subprocess.Popen(words, stderr=subprocess.PIPE, text=True, start_new_session=True)
    until = time.monotonic() + 30
    while not any(".shard-" in path.name for path in list_unfinished(target.parent)):
        assert child.poll() is None, child.communicate()
        assert time.monotonic() < until
        time.sleep(0.002)
    return child, workers_of(child.pid)


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("send", [os.killpg, os.kill])
def test_interrupted_with_workers(
    number: signal.Signals, send: Callable[[int, int], None], tmp_path: Path
) -> None:
    """A terminal interrupts the whole group, a supervisor the first process."""
    target, before = old_database(tmp_path)
    child, workers = start_parallel_build(target)
    send(child.pid, number)
    _, stderr = child.communicate(timeout=30)
    assert child.returncode not in {0, None}
    assert "Traceback" not in stderr
    assert wait_for_exit(workers)
    assert is_intact(target, before)


@pytest.mark.slow
def test_workers_end_with_a_killed_build(tmp_path: Path) -> None:
    target, before = old_database(tmp_path)
    child, workers = start_parallel_build(target)
    child.kill()
    child.communicate(timeout=30)
    assert wait_for_exit(workers)
    assert target.read_bytes() == before
    load.build(str(database_help.log_dir(OLD)), str(target), options(OLD))
    assert os.listdir(tmp_path) == ["broker.db"]


# -- the evidence ------------------------------------------------------------------------------


def grow(path: Path) -> None:
    with path.open("ab") as file:
        file.write(b"\0\0\0\1")


def shrink(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def empty(path: Path) -> None:
    os.truncate(path, 0)


def rewrite(path: Path) -> None:
    """The same size, other bytes."""
    data = path.read_bytes()
    with path.open("r+b") as file:
        file.write(bytes(byte ^ 1 for byte in data))


def rewrite_unseen(path: Path) -> None:
    """The same size, other bytes, and the modification time put back."""
    before = path.stat()
    rewrite(path)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def replace(path: Path) -> None:
    """Another file of the same bytes and the same time, as a copy tool would put it."""
    before = path.stat()
    other = path.with_name("other")
    other.write_bytes(path.read_bytes())
    os.utime(other, ns=(before.st_atime_ns, before.st_mtime_ns))
    other.rename(path)


def remove(path: Path) -> None:
    path.unlink()


def to_directory(path: Path) -> None:
    path.unlink()
    path.mkdir()


def digest_of(path: Path) -> str:
    with closing(open_database(str(path))) as connection:
        return digest.digest(connection)


CHANGES = (grow, shrink, empty, rewrite, rewrite_unseen, replace, remove, to_directory)
#: Read before the first record of a topic is scanned, while it is, and after.
FILES = (
    "__topic_metadata.json",
    "first segment",
    "last segment",
    "last checkpoint",
    "__transaction_state.journal",
)


def choose_file(log_dir: Path, which: str) -> Path:
    if which.startswith("__"):
        return log_dir / which
    logs = sorted(p for p in log_dir.rglob("*.log") if p.stat().st_size)
    if which == "last checkpoint":
        return sorted(log_dir.rglob("*.hwm"))[-1]
    return logs[0 if which == "first segment" else -1]


@pytest.mark.slow
@pytest.mark.sample(every=7)
@pytest.mark.parametrize("which", FILES)
@pytest.mark.parametrize("change", CHANGES)
def test_a_file_that_changes_during_a_build_has_a_finding(
    change: Callable[[Path], None], which: str, tmp_path: Path
) -> None:
    log_dir = copy_log_dir(tmp_path / "evidence")
    path = choose_file(log_dir, which)
    assert path.is_file()
    target = tmp_path / "broker.db"
    left = [path]

    def during(_: int, __: int) -> None:
        if left:
            change(left.pop())

    result = load.build(str(log_dir), str(target), options(OLD), during)
    assert not left
    relative_path = path.relative_to(log_dir).as_posix()
    if not result.changed:  # what it found was grave, so it looked again
        again = tmp_path / "again.db"
        load.build(str(log_dir), str(again), options(OLD))
        assert digest_of(target) == digest_of(again)
        return
    assert result.changed == (relative_path,)
    reported_paths = database_help.rows(
        target, "select path from findings where code = 'file_changed_while_reading'"
    )
    assert set(reported_paths) == {(relative_path,)}
    assert database_help.rows(target, "select path from files where changed") == [(relative_path,)]
    assert database_help.rows(target, "select changed_files from build") == [(1,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "create"), [("new", Path.mkdir), ("new", Path.touch), ("{topic}/new", Path.touch)]
)
def test_a_file_that_appears_during_a_build_is_reported(
    name: str, create: Callable[[Path], None], tmp_path: Path
) -> None:
    log_dir = copy_log_dir(tmp_path / "evidence")
    topic = next(item for item in sorted(log_dir.iterdir()) if item.is_dir())
    relative_path = name.format(topic=topic.name)
    target = tmp_path / "broker.db"
    during = on_first_progress(lambda: create(log_dir / relative_path))
    result = load.build(str(log_dir), str(target), options(OLD), during)
    assert result.changed == (relative_path,)
    sql = "select path, message from findings where code = 'file_changed_while_reading'"
    ((path, message),) = database_help.rows(target, sql)
    assert path == relative_path
    assert message.startswith("The file appeared during the build")
    assert database_help.rows(target, "select changed_files from build") == [(1,)]


@pytest.mark.slow
def test_an_unchanged_directory_has_no_changed_files(tmp_path: Path) -> None:
    result = load.build(
        str(copy_log_dir(tmp_path / "e")), str(tmp_path / "broker.db"), options(OLD)
    )
    assert result.changed == ()
    sql = "select count(*) from findings where code = 'file_changed_while_reading'"
    assert database_help.rows(tmp_path / "broker.db", sql) == [(0,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "put_in_its_place",
    [
        pytest.param(lambda _: None, id="nothing"),
        pytest.param(lambda path: path.symlink_to(path.with_name("moved")), id="symlink"),
    ],
)
def test_a_log_directory_that_moves_away_fails_the_build(
    put_in_its_place: Callable[[Path], None], tmp_path: Path
) -> None:
    folder = tmp_path / "out"
    folder.mkdir()
    target, before = old_database(folder)
    log_dir = copy_log_dir(tmp_path / "evidence")

    def move() -> None:
        log_dir.rename(log_dir.with_name("moved"))
        put_in_its_place(log_dir)

    with pytest.raises(load.BuildError):
        load.build(str(log_dir), str(target), options(OLD), on_first_progress(move))
    assert is_intact(target, before)


@pytest.mark.slow
def test_all_files_count_as_changed_if_the_log_directory_is_replaced(tmp_path: Path) -> None:
    target, _ = old_database(tmp_path)
    log_dir = copy_log_dir(tmp_path / "evidence")

    def swap() -> None:
        log_dir.rename(log_dir.with_name("moved"))
        log_dir.mkdir()

    result = load.build(str(log_dir), str(target), options(OLD), on_first_progress(swap))
    files = database_help.rows(target, "select count(*) from files where type = 'file'")
    assert files == [(len(result.changed),)]


@pytest.mark.slow
def test_the_build_command_warns_about_a_growing_file(tmp_path: Path) -> None:
    """A file that grows all the time, under the command itself."""
    log_dir = copy_log_dir(tmp_path / "evidence", LARGE)
    path = choose_file(log_dir, "last segment")
    target = tmp_path / "broker.db"
    words = [*command(), str(log_dir), "-o", str(target)]
    child = subprocess.Popen(words, stderr=subprocess.PIPE, text=True)
    while not list_unfinished(tmp_path) and child.poll() is None:
        time.sleep(0.002)
    while child.poll() is None:
        grow(path)
        time.sleep(0.01)
    _, stderr = child.communicate()
    assert child.returncode == 0
    assert (
        "the database mixes two moments in time; see the findings file_changed_while_reading"
        in stderr
    )
    assert path.relative_to(log_dir).as_posix() in stderr
