"""A broker separates a file with a hard link before it changes it, and so does a command."""

import asyncio
import errno
import json
import logging
import os
import shutil
import subprocess
import threading
from contextlib import nullcontext, suppress
from dataclasses import replace
from itertools import count
from unittest.mock import ANY

import pytest
from support.rides import verdict_document
from support.upkeep_help import COMPACTS, DELETES, MINUTE, ManualMachine, store

from cursus import layout
from cursus.backup.editing import EditError
from cursus.backup.separate_links import separate_links
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.runtime import Runtime
from cursus.broker.settings import Settings
from cursus.cli import storage as storage_cli
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from cursus.storage.disk.free_space import FreeSpaceGuard
from cursus.storage.disk.in_place import open_to_change
from cursus.storage.errors import StoreError

SETTINGS = Settings.from_settings({"log_index_size_bytes": 1 << 20})
CLOSED, ACTIVE = (f"orders/{layout.segment_log(0, base)}" for base in (0, 1))
SNAPSHOTS = "carts/partition_0/partition_0_snapshots.dat"


def write(logs, version):
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        storage = runtime.storage
        if version == 1:
            storage.create_topic("orders", {"partitions": 1})
            storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
            storage.register_group("billing", "orders", 1)
            storage.publish("orders", 0, [Record(payload=b"first")])
            storage.partition("orders", 0).roll()
        append(storage, version)


def append(storage, version):
    """Append to every kind of file."""
    storage.publish("orders", 0, [Record(payload=bytes(5000))] * 3)
    storage.commit_offsets("billing", "orders", {0: version})
    event = Record(payload=b"tea", key=b"ann", aggregate_version=version, event_type=b"Added")
    storage.append_event("carts", 0, event)
    storage.save_aggregate_snapshot("carts", 0, b"ann", version, b"tea")
    now = storage.inner.machine.moment()
    state = {"id": f"tx-{version}", "producer": "p", "revision": 1, "state": "aborted"}
    storage.journal_append(state | {"created_at": now, "updated_at": now})


def read_all(storage):
    return [it.payload for it in storage.partition("orders", 0).records()]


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


def read_bytes(root):
    return {name: content for name, (content, _) in read_files(root).items()}


def read_payloads(logs):
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        return read_all(runtime.storage)


def separate(logs):
    return storage_cli.main(["links", "separate", "--log-dir", str(logs)])


def test_a_broker_leaves_a_linked_copy_alone(logs, caplog):
    if os.geteuid() == 0:
        os.chown(logs / ACTIVE, 1234, 1234)
    (logs / ACTIVE).chmod(0o640)
    mode, _, *owner = describe(logs / ACTIVE)
    before, linked = read_files(logs), link_tree(logs)
    assert verdict_document(logs)["offers"] == []
    write(logs, version=2)
    assert read_files(linked) == before
    assert describe(logs / ACTIVE) == (mode, ANY, *owner)
    assert (logs / CLOSED).samefile(linked / CLOSED)
    assert (logs / layout.index_of_log(ACTIVE)).stat().st_blocks * 512 < 1 << 16
    assert [it for it in caplog.records if it.levelno >= logging.WARNING] == []
    assert read_payloads(logs) == [b"first", *[bytes(5000)] * 6]
    assert verdict_document(logs)["verdict"] == "starts_clean"


def test_a_separated_log_keeps_its_age(logs):
    os.utime(logs / ACTIVE, ns=(0, 1_700_000_000_123_456_789))
    linked = link_tree(logs)
    open_to_change(Durable(), str(logs / ACTIVE)).close()
    assert not (logs / ACTIVE).samefile(linked / ACTIVE)
    assert (logs / ACTIVE).stat().st_mtime_ns == 1_700_000_000_123_456_789


def list_separated(logs, linked):
    return [name for name in read_files(linked) if not (logs / name).samefile(linked / name)]


def test_a_start_and_reads_copy_nothing(logs):
    before, linked = read_files(logs), link_tree(logs)
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        assert len(read_all(runtime.storage)) == 4
        assert runtime.storage.aggregates("carts", 0).snapshot(b"ann") is not None
        # The index and the keys of aggregates are built anew at their first use.
        assert all("carts/partition_0/" in it for it in list_separated(logs, linked))
        assert (logs / SNAPSHOTS).samefile(linked / SNAPSHOTS)
        append(runtime.storage, version=2)
    assert read_files(linked) == before
    assert len(read_payloads(logs)) == 7


def test_a_linked_log_is_synced_before_it_is_read(logs, monkeypatch):
    link_tree(logs)
    synced = []
    monkeypatch.setattr(
        "cursus.storage.disk.durable.sync_to_disk", lambda it: synced.append(os.fstat(it).st_ino)
    )
    read_payloads(logs)
    assert (logs / ACTIVE).stat().st_ino in synced


def test_rolls_retention_and_compaction_need_no_copy(tmp_path):
    with store(logs := tmp_path / "logs", ManualMachine()) as engine:
        engine.storage.create_topic("expiring", DELETES)
        engine.storage.create_topic("table", COMPACTS)
        engine.fill("expiring", 5)
        engine.fill("table", 5, b"key")
    active_logs = [max(logs.glob(f"{topic}/*.log")) for topic in ("expiring", "table")]
    link_tree(logs)
    with store(logs, ManualMachine()) as engine:
        engine.after(10 * MINUTE)
        assert engine.upkeep.counts["retention", "removed"]
        assert engine.upkeep.counts["compaction", "rewritten"]
        assert engine.storage.partition("table", 0).roll()
        copies = {f"{it}.compacting" for it in active_logs}
        assert not [it for it in engine.world.operations if it.path in copies]


def test_the_repairs_of_a_start_stay_out_of_a_linked_copy(logs):
    for name in (ACTIVE, layout.JOURNAL, SNAPSHOTS):
        with (logs / name).open("ab") as file:
            file.write(b"\1" if name == SNAPSHOTS else b"\0\0")  # zeros there would be damage
    with (logs / ACTIVE).with_suffix(".crc").open("ab") as file:
        file.write(bytes(24))
    (logs / ACTIVE).chmod(0o400)
    before, linked = read_files(logs), link_tree(logs)
    assert verdict_document(logs)["startup_verdict"] == "starts_with_repairs"
    write(logs, version=2)
    assert read_files(linked) == before
    assert verdict_document(logs)["verdict"] == "starts_clean"


def test_a_truncation_into_a_closed_segment_stays_out_of_a_linked_copy(logs):
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        orders = runtime.storage.partition("orders", 0)
        orders.roll()
        before, linked = read_files(logs), link_tree(logs)
        orders.truncate(2)
    assert read_files(linked) == before
    assert read_payloads(logs) == [b"first", bytes(5000)]


def test_retention_and_compaction_leave_the_modes_of_a_linked_copy_alone(tmp_path):
    with store(logs := tmp_path / "logs", ManualMachine()) as engine:
        engine.storage.create_topic("expiring", DELETES)
        engine.storage.create_topic("table", COMPACTS)
        engine.fill("expiring", 5)
        engine.fill("table", 5, b"key")
        for log in logs.glob("*/*.log"):
            log.chmod(0o640)  # a mode that the broker would change
        before, linked = read_files(logs), link_tree(logs)
        engine.after(10 * MINUTE)
        assert engine.upkeep.counts["retention", "removed"]
        assert engine.upkeep.counts["compaction", "rewritten"]
    assert read_files(linked) == before


def test_links_that_are_made_to_open_files_keep_their_bytes(logs):
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        append(runtime.storage, version=2)
        before, linked = read_bytes(logs), link_tree(logs)
        append(runtime.storage, version=3)
    assert read_bytes(linked) == before
    assert read_payloads(logs) == [b"first", *[bytes(5000)] * 9]
    verdict = verdict_document(logs)
    assert (verdict["verdict"], verdict["unchecked_records"]) == ("starts_clean", 0)


def test_a_write_waits_until_its_copy_fits_beside_the_reserve(logs, monkeypatch):
    before, linked = read_files(logs), link_tree(logs)
    settings = replace(SETTINGS, log=replace(SETTINGS.log, min_free_percent=0))

    async def write_twice():
        async with await Runtime.start(logs, settings) as runtime:
            log = runtime.storage.topics.partition("orders", 0).log
            with monkeypatch.context() as patch:
                patch.setattr(Durable, "free_bytes", lambda *_: (64 << 20) + 10_000)
                end = log.add([Record(payload=b"late")])
                with pytest.raises(StoreError, match=r"has a hard link.*Free up space") as error:
                    await log.open()
            assert error.value.code == "partition_open_failed"
            await log.until_durable(end)

    asyncio.run(write_twice())
    assert read_payloads(logs)[-1] == b"late"
    assert read_files(linked) == before


def test_the_copies_for_a_commit_may_use_the_reserve(logs, monkeypatch):
    before, linked = read_files(logs), link_tree(logs)
    monkeypatch.setattr(Durable, "free_bytes", lambda *_: 2 << 20)
    with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
        runtime.storage.commit_offsets("billing", "orders", {0: 3})
    assert list_separated(logs, linked)
    assert read_files(linked) == before


def test_a_copy_ends_when_other_writes_take_its_space(tmp_path, monkeypatch):
    (path := tmp_path / "large.log").write_bytes(b"x" * (3 << 20))
    os.link(path, tmp_path / "link")
    readings = iter([4 << 20])
    monkeypatch.setattr(Durable, "free_bytes", lambda *_: next(readings, 2 << 20))
    space = FreeSpaceGuard(Durable(), str(tmp_path), lambda: 0, 1 << 20, 0)
    with pytest.raises(OSError, match="1,048,576 must stay free"):
        open_to_change(Durable(), str(path), space=space)
    assert sorted(os.listdir(tmp_path)) == ["large.log", "link"]


def test_one_copy_is_written_at_a_time(logs):
    link_tree(logs)
    space = FreeSpaceGuard(Durable(), str(logs), lambda: 0, 0, 0)
    paths = []

    def separate_log(name):
        open_to_change(Durable(observe), str(logs / name), space=space).close()

    def observe(operation):
        paths.append(operation.path)
        if len(paths) == 1:
            second.start()
            second.join(0.05)  # it gets nowhere, however long this is
            assert len(paths) == 1

    second = threading.Thread(target=separate_log, args=[CLOSED])
    separate_log(ACTIVE)
    second.join()
    assert (logs / CLOSED).stat().st_nlink == 1


@pytest.mark.parametrize(("links", "gives_up"), [(2, False), (100, True)])
def test_a_separation_is_repeated_if_its_copy_gets_a_link(logs, links, gives_up):
    link_tree(logs)
    names = [logs.with_name(f"link-{number}") for number in range(links)]

    def link_the_copy(operation):
        if operation.kind == "rename" and names:
            os.link(operation.path, names.pop())

    with pytest.raises(OSError, match="hard link") if gives_up else nullcontext():
        open_to_change(Durable(link_the_copy), str(logs / ACTIVE)).close()


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True], ids=["full_disk", "kill"])
@pytest.mark.parametrize("name", [ACTIVE, layout.JOURNAL, SNAPSHOTS])
def test_a_broker_starts_after_a_separation_that_failed_at_any_moment(name, is_killed, logs):
    path, content = str(logs / name), (logs / name).read_bytes()
    for moment in count():
        os.link(path, link := logs.with_name(f"link-{moment}"))
        steps = count()

        def fail(_operation, moment=moment, steps=steps):
            step = next(steps)
            # After a kill, nothing removes the unfinished copy.
            if step == moment or (is_killed and step > moment):
                raise OSError(errno.ENOSPC, "No space left on device")

        with suppress(OSError), open_to_change(Durable(fail), path):
            if next(steps) <= moment:
                break
        assert is_killed or not list(logs.rglob("*.compacting"))
        assert not verdict_document(logs)["data_may_be_missing"]
        with BlockingRuntime.start(str(logs), SETTINGS) as runtime:
            read_all(runtime.storage)
            assert runtime.storage.aggregates("carts", 0).snapshot(b"ann") is not None
        assert ((logs / name).read_bytes(), link.read_bytes()) == (content, content)
        assert not list(logs.rglob("*.compacting"))
    assert moment > 4


def test_a_copy_is_durable_before_and_after_it_gets_its_name(logs):
    link_tree(logs)
    operations = []
    open_to_change(Durable(operations.append), str(logs / ACTIVE)).close()
    assert [it.kind for it in operations[-3:]] == ["fsync", "rename", "sync_directory"]


def test_the_command_separates_the_files_in_advance(logs, capsys):
    before, linked = read_files(logs), link_tree(logs)
    with BlockingRuntime.start(str(logs), SETTINGS):
        assert separate(logs) == 1
        assert "a broker holds it" in capsys.readouterr().err
    assert separate(logs) == 0
    assert ACTIVE in json.loads(capsys.readouterr().out)["separated"]
    assert read_files(logs)[ACTIVE] == before[ACTIVE]
    assert not (logs / ACTIVE).samefile(linked / ACTIVE)
    assert (logs / CLOSED).samefile(linked / CLOSED)


def test_the_command_copies_no_file_that_never_changes_in_place(logs):
    (logs / layout.LOG_DIR_LOCK).unlink()
    shutil.copytree(logs / "carts", logs / "orphan")
    stay = [*logs.glob("orders/*0.log"), *logs.glob("*/*.hwm"), logs / layout.MANIFEST]
    for number, path in enumerate([*stay, *logs.glob("orphan/**/*.*")]):
        os.link(path, logs.with_name(f"link-{number}"))
    assert list(separate_links(Durable(), str(logs))) == []
    assert not (logs / layout.LOG_DIR_LOCK).exists()


def test_a_broker_that_starts_meanwhile_keeps_its_files(logs):
    (logs / layout.LOG_DIR_LOCK).unlink()
    link_tree(logs)
    separated = separate_links(Durable(), str(logs))
    next(separated)
    with BlockingRuntime.start(str(logs), SETTINGS), pytest.raises(EditError, match="has started"):
        next(separated)


def test_the_command_syncs_each_copy_and_its_name(logs):
    os.link(logs / ACTIVE, logs.with_name("link"))
    operations = []
    assert list(separate_links(Durable(operations.append), str(logs))) == [ACTIVE]
    kinds = [it.kind for it in operations if it.kind in {"fsync", "rename", "sync_directory"}]
    assert kinds[:3] == ["fsync", "rename", "sync_directory"]
    operations.clear()
    assert list(separate_links(Durable(operations.append), str(logs))) == []
    assert str(logs / "orders") in {it.path for it in operations}
