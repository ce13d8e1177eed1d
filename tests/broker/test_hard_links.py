"""The start and the verdict warn of files that the broker shares, and their advice works."""

import json
import os
import shlex
import shutil
import subprocess
from itertools import count

import pytest
from support.rides import verdict_document

from cursus import layout
from cursus.backup.editing import EditError
from cursus.backup.separate_links import separate_links
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.cli import storage as storage_cli
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from inspect_db.cli.program import run

SETTINGS = Settings.from_settings({"log_index_size_bytes": 1 << 20})
CLOSED, ACTIVE = (f"orders/{layout.segment_log(0, base)}" for base in (0, 1))


def write(logs, version):
    """Append to every kind of file."""
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        storage = runtime.storage
        if version == 1:
            storage.create_topic("orders", {"partitions": 1})
            storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
            storage.register_group("billing", "orders", 1)
            storage.publish("orders", 0, [Record(payload=b"first")])
            storage.partition("orders", 0).roll()
        storage.publish("orders", 0, [Record(payload=bytes(5000))] * 3)
        storage.commit_offsets("billing", "orders", {0: version})
        event = Record(payload=b"tea", key=b"ann", aggregate_version=version, event_type=b"Added")
        storage.append_event("carts", 0, event)
        storage.save_aggregate_snapshot("carts", 0, b"ann", version, b"tea")


@pytest.fixture
def logs(tmp_path):
    write(path := tmp_path / "the logs", version=1)
    return path


def link_tree(source, name="linked"):
    subprocess.run(["cp", "-al", source, source.with_name(name)], check=True)
    return source.with_name(name)


def read_files(root):
    files = (it for it in root.rglob("*") if it.is_file())
    return {str(it.relative_to(root)): (it.read_bytes(), describe(it)) for it in files}


def describe(path):
    status = path.stat()
    return status.st_mode, status.st_mtime_ns, status.st_uid, status.st_gid


def list_warnings(logs):
    return [it for it in verdict_document(logs)["offers"] if it["kind"] == "hard_links"]


def follow(command):
    program, *words = shlex.split(command)
    assert program == "cursus-storage"
    return storage_cli.main(words)


def test_after_the_advice_the_broker_leaves_the_linked_copy_alone(logs, capsys, caplog):
    if os.geteuid() == 0:
        os.chown(logs / ACTIVE, 1234, 1234)
    before, linked = read_files(logs), link_tree(logs)
    assert run(["verdict", str(logs), "--strict"]) == 0
    assert "Before you start a broker here" in capsys.readouterr().out
    (warning,) = list_warnings(logs)
    assert f"files have hard links, such as {ACTIVE}." in warning["text"]

    assert follow(warning["command"]) == 0
    assert ACTIVE in json.loads(capsys.readouterr().out)["separated"]
    assert read_files(logs) == before
    assert (logs / CLOSED).samefile(linked / CLOSED)
    assert (logs / layout.index_of_log(ACTIVE)).stat().st_blocks * 512 < 1 << 16
    assert list_warnings(logs) == []
    write(logs, version=2)
    assert read_files(linked) == before
    assert "hard link" not in caplog.text


def test_a_start_warns_once_and_the_advice_waits_for_its_end(logs, caplog, capsys):
    link_tree(logs)
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        assert runtime.ready
        (message,) = [it.message for it in caplog.records if it.levelname == "WARNING"]
        (warning,) = list_warnings(logs)
        assert "Stop the broker" in warning["text"]
        assert message.endswith(f": {warning['command']}")
        assert follow(warning["command"]) == 1
        assert "a broker holds it" in capsys.readouterr().err
        assert (logs / ACTIVE).stat().st_nlink == 2
    assert follow(warning["command"]) == 0


def test_links_to_files_that_never_change_in_place_get_no_warning(logs, caplog):
    shutil.copytree(logs / "carts", logs / "orphan")
    stay = [*logs.glob("orders/*0.log"), *logs.glob("*/*.hwm"), logs / layout.MANIFEST]
    for number, path in enumerate([*stay, *logs.glob("orphan/**/*.*")]):
        os.link(path, logs.with_name(f"link-{number}"))
    assert list_warnings(logs) == []
    shutil.rmtree(logs / "orphan")
    write(logs, version=2)
    assert "hard link" not in caplog.text


def test_a_backup_gets_the_warning_only_as_the_directory_of_a_broker(logs, capsys):
    (logs / layout.LOG_DIR_LOCK).unlink()
    (logs / layout.CHECKSUM_LIST).touch()
    link_tree(logs)
    assert list_warnings(logs) == []
    (config := logs.with_name("broker.yaml")).write_text(json.dumps({"log_dir": str(logs)}))
    run(["verdict", str(logs), "--json", "--config", str(config)])
    (warning,) = json.loads(capsys.readouterr().out)["offers"]
    assert follow(warning["command"]) == 0
    assert not (logs / layout.LOG_DIR_LOCK).exists()


def test_a_broker_that_starts_meanwhile_keeps_its_files(logs):
    (logs / layout.LOG_DIR_LOCK).unlink()
    link_tree(logs)
    separated = separate_links(Durable(), str(logs))
    next(separated)
    with BlockingRuntime.start(str(logs), SETTINGS), pytest.raises(EditError, match="has started"):
        next(separated)


def test_each_copy_is_durable_before_and_after_it_gets_its_name(logs):
    os.link(logs / ACTIVE, logs.with_name("link"))
    operations = []
    assert list(separate_links(Durable(operations.append), str(logs))) == [ACTIVE]
    kinds = [it.kind for it in operations if it.kind in {"fsync", "rename", "sync_directory"}]
    assert kinds[:3] == ["fsync", "rename", "sync_directory"]
    operations.clear()
    assert list(separate_links(Durable(operations.append), str(logs))) == []
    assert str(logs / "orders") in {it.path for it in operations}


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", [ACTIVE, layout.JOURNAL, "carts/partition_0/partition_0_snapshots.dat"]
)
def test_a_separation_that_is_killed_at_any_moment_can_be_repeated(path, logs):
    before = read_files(logs)
    for moment in count():
        link = logs.with_name(f"link-{moment}")
        os.link(logs / path, link)
        steps = count()

        def stop(_operation, moment=moment, steps=steps):
            if next(steps) >= moment:  # the removal of the temporary file fails too
                raise KeyboardInterrupt

        try:
            list(separate_links(Durable(stop), str(logs)))
            break
        except KeyboardInterrupt:
            pass
        assert before.items() <= read_files(logs).items()
        verdict = verdict_document(logs)
        assert verdict["verdict"] in {"starts_clean", "starts_with_repairs"}
        assert not verdict["data_may_be_missing"]
        for warning in list_warnings(logs):
            assert follow(warning["command"]) == 0
        assert read_files(logs) == before
        assert not (logs / path).samefile(link)
    assert moment > 4
