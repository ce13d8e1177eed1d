"""The printed plan is executed beside foreign files: they remain, and the backup is whole."""

import errno
import fcntl
import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from support.database_help import log_dir
from support.warm_commands import warm_commands

from cursus import layout
from cursus.evidence.fs import listing
from cursus.formats.record import Record, encode_frame
from inspect_db.bootstrap import plan
from inspect_db.bootstrap.steps import quote
from inspect_db.cli.program import run

SEGMENT, LOCK = layout.segment_log(0, 0), layout.LOG_DIR_LOCK


@pytest.fixture
def logs(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{warm_commands()}", prepend=":")
    copied = shutil.copytree(log_dir("small-healthy"), tmp_path / "volume/logs")
    (copied / layout.LOG_DIR_LOCK).touch()
    yield copied
    subprocess.run(["chmod", "-R", "u+w", tmp_path], check=True)


def write_file(root, name, data=b"foreign"):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_bytes(data)


def read_all_files(root):
    return {
        str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()
    }


def copy_printed_commands(capsys, *words):
    """The commands of steps 4 and 5, as they are copied from the terminal."""
    assert run(["bootstrap-plan", *map(str, words)]) == 0
    text = capsys.readouterr().out
    steps = (text.split(f"\n{n}. ")[1].split(f"\n{n + 1}. ")[0] for n in (4, 5))
    return [step.partition("\n")[2] for step in steps]


def paste_into_shell(*commands):
    subprocess.run(["sh", "-c", "\n".join(commands)], check=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "litter"),
    [
        ("-logs 'a' \"b\" $(touch x) [l]* \\;", []),
        ("logs\n\x1b[2J\udcff%s", ["lost+found/#12", "$RECYCLE.BIN/a", "._*"]),
        ("é" * 126 + "{}", [".snapshot/daily/a", "visits/.DS_Store", "visits/._partition_0.hwm"]),
    ],
    ids=["shell", "invisible", "long"],
)
def test_the_plan_removes_the_storage_and_nothing_else(logs, tmp_path, capsys, name, litter):
    logs = logs.rename(logs.with_name(name))
    for topic in ("-delete", "raft", "._a", ".zfs"):
        write_file(logs, f"{topic}/{SEGMENT}", encode_frame(Record(topic.encode(), payload=b"1")))
    storage = read_all_files(logs)
    foreign = ["logs/a", "-logs", "postgresql/15/PG_VERSION", *(f"{name}/{at}" for at in litter)]
    for path in foreign:
        write_file(logs.parent, path)
    backups = tmp_path / "my {} 'backups'"
    backups.mkdir()
    paste_into_shell(
        *copy_printed_commands(capsys, logs, "--backup-dir", backups, "--expect=-my topics.json")
    )
    assert read_all_files(logs.parent) == dict.fromkeys(foreign, b"foreign") | {
        f"{name}/{LOCK}": b""
    }
    assert set(os.listdir(logs)) == {LOCK, *(path.partition("/")[0] for path in litter)}
    (archive,) = backups.glob("*-archive")
    assert {
        path: data for path, data in read_all_files(archive).items() if path not in litter
    } == storage
    assert list(backups.glob("*-saved/visits*.jsonl"))
    assert os.listdir() == ["-my topics.json"]
    assert run(["verdict", str(logs)]) == 0


@pytest.mark.slow
def test_the_backup_is_outside_and_replaces_no_earlier_one(logs, capsys, monkeypatch):
    monkeypatch.chdir(logs)
    write_file(logs.parent, "logs-archive/earlier")
    storage = read_all_files(logs)
    paste_into_shell(*copy_printed_commands(capsys, "."))
    assert os.listdir(logs) == [LOCK]
    assert read_all_files(logs.parent / "logs-2-archive") == storage
    assert read_all_files(logs.parent / "logs-archive") == {"earlier": b"foreign"}
    assert "visits" in (logs.parent / "logs-2-expected.json").read_text()
    assert run(["bootstrap-plan", ".", "--backup-dir", "."]) == 1
    assert "inside the log directory" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["salvage", "archive"])
def test_nothing_is_deleted_after_a_failed_backup(logs, capsys, failing):
    storage = read_all_files(logs)
    commands = copy_printed_commands(capsys, logs, "--expect", "expected.json")
    if failing == "salvage":
        write_file(Path(), "logs-saved/taken")
    else:
        write_file(Path(), "logs-archive/taken")
    paste_into_shell(*commands)
    assert read_all_files(logs) == storage


@pytest.mark.slow
def test_nothing_is_deleted_if_the_directory_changed_after_the_plan(logs, capsys):
    save, remove = copy_printed_commands(capsys, logs, "--expect", "expected.json")
    paste_into_shell(save)
    storage = read_all_files(logs)
    for name in ("visits/notes.txt", f"new/{SEGMENT}"):
        write_file(logs, name)
        paste_into_shell(remove)
        assert read_all_files(logs) == storage | {name: b"foreign"}
        (logs / name).unlink()
    (logs / "new").rmdir()
    with (logs / layout.LOG_DIR_LOCK).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        paste_into_shell(remove)
    assert read_all_files(logs) == storage
    paste_into_shell(remove)
    assert os.listdir(logs) == [LOCK]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "postgresql/15/PG_VERSION",
        "cursus/__topic_metadata.json",
        "hive/partition_0.lock",
        f"app/{SEGMENT}",
        f"app/{layout.segment_index(0, 0)}",
        f"app/{layout.LIFECYCLE_EPOCH}",
        "raft/raft.db",
        "raft",
        "visits/notes.txt",
        "visits/partition_manager.log",
        "visits/partition_0/part-0.parquet",
        "visits/partition_7.hwm/a",
        f"visits/{SEGMENT}.bak",
        f"visits/{SEGMENT}.compacted-notes.txt",
        "__topic_metadata.json.tmp/a",
        ".git/HEAD",
    ],
)
def test_one_foreign_file_at_any_depth_withholds_the_command(logs, capsys, name):
    write_file(logs, name)
    assert run(["bootstrap-plan", str(logs)]) == 1
    out, err = capsys.readouterr()
    assert "cursus replace" not in out
    assert name.startswith(err.removeprefix("not safe: ").partition(" is not recognised")[0])


def test_a_folder_with_a_segment_of_another_topic_gets_advice_that_works(logs, capsys):
    write_file(logs, f"spare/{SEGMENT}", (logs / "orders" / SEGMENT).read_bytes())
    assert run(["bootstrap-plan", str(logs)]) == 1
    advice = "spare is not recognised as Cursus storage, and must be moved out of the log directory"
    assert advice in " ".join(capsys.readouterr().err.split())
    (logs / "spare").rename(logs.parent / "spare")
    assert run(["bootstrap-plan", str(logs)]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("make", [os.mkdir, os.mkfifo, lambda path: os.symlink("a", path)])
@pytest.mark.parametrize("name", ["uploads", "visits/partition_7.hwm"])
def test_empty_folders_pipes_and_links_are_foreign(logs, make, name):
    make(logs / name)
    assert plan(str(logs)).dangers[0].startswith(name)


def test_only_litter_may_be_unreadable(logs, monkeypatch):
    (logs / "lost+found").mkdir()
    real = listing.open_preserving_atime

    def denied(name, *rest):
        if name in {"visits", "lost+found"}:
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(name, *rest)

    monkeypatch.setattr(listing, "open_preserving_atime", denied)
    assert plan(str(logs)).dangers == ("visits cannot be read: Permission denied",)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"), [("a.json", '{"log.dir": "%s"}'), ("a.yaml", "broker:\n  log_dir: %s")]
)
def test_the_configuration_must_name_this_directory(logs, capsys, name, text):
    for configured, status in ((logs, 0), (logs.parent, 1)):
        Path(name).write_text(text % configured)
        assert run(["bootstrap-plan", str(logs), "--config", name]) == status
        assert ("another log_dir" in capsys.readouterr().err) == bool(status)


def test_a_deletion_that_would_be_partial_is_withheld(logs, monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, *_, **__: not path.endswith("/visits"))
    assert plan(str(logs)).dangers == ("visits is not writable, so it would remain",)


def test_the_last_steps_use_the_given_file_and_ports(logs):
    settings = {"broker_port": 9001, "health_check_port": 9081, "use_tls": True}
    steps = plan(str(logs), settings, expect="my topics.json").steps
    *_, (_, restore_commands), (_, check_commands), _restart_step = steps
    for line in (*restore_commands[1:], *check_commands):
        assert "--broker localhost:9001 --tls" in line
        assert f"--expect {shlex.quote(os.path.abspath('my topics.json'))}" in line
    assert "--health http://localhost:9081/ready" in check_commands[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "address"),
    [
        ({"use_tls": True, "advertised_host": "b.example"}, "b.example:9000 --tls"),
        (
            {"use_tls": True, "advertised_client_host": "c", "advertised_broker_port": 7},
            "c:7 --tls",
        ),
        ({"use_tls": True, "host": "10.0.0.1", "advertised_broker_port": 7}, "10.0.0.1:9000 --tls"),
        ({"advertised_host": "b.example"}, "localhost:9000"),
    ],
)
def test_with_tls_the_steps_use_the_name_that_clients_use(logs, settings, address):
    assert f"--broker {address} " in plan(str(logs), settings).route[-1].command


def test_the_short_route_says_how_to_reach_a_protected_broker(logs):
    *_, restore, restore_offsets = plan(str(logs), {"use_tls": True, "enable_sasl": True}).route
    assert "--ca" in restore.text
    assert "CURSUS_TOKEN" in restore.text
    assert all(words in restore_offsets.text for words in ("--ca", "--token-file", "may read"))


@pytest.mark.parametrize("word", ["a\n", "-\t'%s\\\n\n", "\u202e1", "a!b", "\udcff7"])
def test_a_shell_reads_a_quoted_word_back(word):
    assert subprocess.check_output(["sh", "-c", f"printf %s {quote(word)}"]) == os.fsencode(word)


def test_groups_keep_their_pattern_and_deleted_groups_stay_deleted(tmp_path):
    values = [
        {"type": "group_registration", "group": "all", "topic": "p*", "epoch": 1},
        {"type": "offset_snapshot", "group": "all", "topic": "prices", "epoch": 1},
        {"type": "group_tombstone", "group": "gone", "epoch": 2},
        {"type": "offset_snapshot", "group": "gone", "topic": "prices", "epoch": 1},
    ]
    frames = (
        encode_frame(Record(b"__consumer_offsets", 0, at, payload=json.dumps(value).encode()))
        for at, value in enumerate(values)
    )
    write_file(tmp_path, f"__consumer_offsets/{SEGMENT}", b"".join(frames))
    (group,) = plan(str(tmp_path)).expectations.groups
    assert (group.group, group.topic) == ("all", "p*")
