"""No file or directory that a command derives from a private log directory is open to others."""

import lzma
import os
import shlex
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.cli.main import main
from cursus.formats.record import Record
from cursus.testing import Broker
from inspect_db.cli.program import run

pytestmark = pytest.mark.slow

LOG = f"orders/{layout.segment_log(0, 0)}"
OLD_DATABASE = Path(__file__).parents[1] / "stored/databases/schema-14/values-at-the-edge.db.xz"
FLIP = f"sh -c 'printf y | dd of=log/{LOG} bs=1 seek=100 conv=notrunc status=none'"
DESCRIBED = "--title a --kind b --why c"
#: Each entry writes below ``out``, which exists and is open to all, or into ``out/new``.
COMMANDS = {
    "case": [f"inspect-db fixture new log one -o out {DESCRIBED}"],
    "case with real records": ["inspect-db fixture new backup.tar one -o out --no-redact"],
    "reduced and updated case": [
        FLIP,
        f"inspect-db fixture new log one -o out --reduce {DESCRIBED}",
        """sed -i 's/"journal_frames": 0/"journal_frames": 1/' out/one/case.json""",
        "inspect-db fixture check out --update",
    ],
    "databases": [
        "inspect-db build log -o out/a.db --payload-bytes 9",
        "inspect-db build log -o out/a.db --update",
        f"rm log/{LOG}",  # so that the old database is kept
        "inspect-db build log -o out/a.db",
        "inspect-db build backup.tar -o out/b.db",
    ],
    "migration": ["inspect-db migrate old.db -o out/a.db"],
    "exports": ["inspect-db export log -o out", "inspect-db export log -o out/new"],
    "report": ["inspect-db report log -o out/report.md"],
    "salvage": ["inspect-db salvage log -o out", "inspect-db salvage log -o out/new"],
    "recovery": [FLIP, "inspect-db recover log -o out/new"],
    "translation": [f"rm log/{layout.MANIFEST}", "inspect-db recover log -o out/new"],
    "manual recovery": [
        "inspect-db bootstrap-plan log --expect out/expected.json",
        "inspect-db salvage log -o out/new",
        "inspect-db bootstrap-check --broker {broker.address} --health {broker.ready_url} "
        "--metrics {broker.metrics_url} --expect out/expected.json --report out/report",
        "cursus restore out/new --execute --broker {broker.address} --positions out/offsets.json",
    ],
    "backup": ["cursus backup --log-dir log -o out/new"],
    "series": [
        "cursus backup --log-dir log --series out",
        "cursus backup --log-dir log --series out --new-series",
    ],
    "live copy": ["cursus backup --log-dir log --update out"],
    "repair": [FLIP, "cursus repair --log-dir log --from backup --archive out/new --execute"],
    "rebuild": [FLIP, "cursus repair --log-dir log --archive out --execute --accept-loss"],
    "replacement": ["cursus replace --log-dir log --with backup --archive out/new --execute"],
    "orphan": [
        "cp -a log/orders log/lost",
        "cursus-storage orphan archive --log-dir log --archive-dir out/new --topic lost",
    ],
}
#: The log directories of the brokers that some entries need.
BROKERS = {"manual recovery": "../empty", "live copy": "log"}
#: These have nothing from a log directory: the time and result of a run, which the broker must
#: read, and the folders and the link around private backups, in a series and in a live copy.
PUBLIC = ("out/last-run.json", "out/series-*", "out/[ab]", "out/current")


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    root = tmp_path_factory.mktemp("sources")
    with BlockingRuntime.start(str(root / "log")) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1})
        runtime.storage.publish("orders", 0, [Record(payload=b"x" * 200)] * 3)
        runtime.storage.register_group("billing", "orders", 1)
        runtime.storage.commit_offsets("billing", "orders", {0: 2})
    back_up(str(root / "log"), str(root / "backup"))
    subprocess.run(["tar", "-Scf", "backup.tar", "--mode=a+rX", "backup"], cwd=root, check=True)
    (root / "old.db").write_bytes(lzma.decompress(OLD_DATABASE.read_bytes()))
    subprocess.run(["chmod", "-R", "go=", root], check=True)
    return root


def run_command(command):
    program, *words = shlex.split(command)
    match program:
        case "inspect-db":
            run(words)
        case "cursus":
            print(CliRunner().invoke(main, words, catch_exceptions=False).output)
        case "cursus-storage":
            storage.main(words)
        case _:
            subprocess.run([program, *words], check=True)


@pytest.mark.parametrize("name", COMMANDS)
def test_only_the_owner_can_use_what_a_command_writes(name, sources, tmp_path, monkeypatch):
    subprocess.run(["cp", "-a", sources, tmp_path / "work"], check=True)
    monkeypatch.chdir(tmp_path / "work")
    with ExitStack() as stack:
        broker = stack.enter_context(Broker(BROKERS[name])) if name in BROKERS else None
        # Without a umask, each mode is as the command has chosen it. A umask only removes rights.
        stack.callback(os.umask, os.umask(0))
        os.mkdir("out")
        for command in COMMANDS[name]:
            before = list_files()
            run_command(command.format(broker=broker))
            assert list_files() != before, command
    too_open = [path for path in list_files() if is_open(path)]
    assert [str(it) for it in too_open if not any(map(it.full_match, PUBLIC))] == ["out"]


def is_open(path):
    """A file can be moved out of its directory. A topic directory has the broker's own mode."""
    guards = (path, *path.parents[:-1]) if path.is_dir() else (path,)
    return all(guard.lstat().st_mode & 0o077 for guard in guards)


def list_files():
    return {path: path.lstat().st_mtime_ns for path in Path().rglob("*")}
