"""The writes of an update: their order, their size, their permissions, and their interruption."""

import errno
import gc
import os
import stat
from contextlib import ExitStack
from itertools import count

import pytest
from support.sync_watch import SyncWatch

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live import source as source_module
from cursus.backup.live.source import UpdateSource, open_update_source
from cursus.backup.live.update import LiveCopy
from cursus.backup.sources import BrokerNotReadyError, open_source
from cursus.client.sync import Client
from cursus.host.room import DiskSpace
from cursus.storage.disk.durable import Durable

LOG = f"orders/{layout.segment_log(0, 0)}"


class Killed(BaseException):
    pass


def observe(shop, observer):
    return LiveCopy(str(shop.logs), str(shop.folder), Durable(observer))


def test_a_side_is_durable_before_the_link_leads_to_it(shop, monkeypatch):
    shop.send("orders", 6)
    with Client(shop.broker.address) as client:
        client.delete_topic("carts")
        client.create_topic("later", 1)
    watch = SyncWatch(shop.folder, monkeypatch)
    shop.copy.update()
    assert watch.unsynced_before("unlink", "a/*/*", "a") == set()  # it is marked as unfinished
    assert watch.unsynced_before("rename", "a/state.json") == set()
    assert watch.unsynced_before("rename", "current", "a*") == set()
    assert watch.unsynced() <= {"current"}  # the watch follows the link


@pytest.mark.slow
@pytest.mark.parametrize("error", [Killed(), OSError(errno.ENOSPC, "No space left on device")])
@pytest.mark.parametrize("is_first", [False, True])
def test_an_update_can_end_at_any_write(shop, error, is_first):
    if is_first:
        shop.run("rm -r live/*")
    shop.send("orders", 6)
    shop.transact()
    before = None if is_first else shop.read_copy()
    messages = set()
    for limit in count(0, 3):
        steps, side = count(), os.path.realpath(shop.backup)

        def fail(_operation, steps=steps, limit=limit, side=side):
            if next(steps) >= limit and os.path.realpath(shop.backup) == side:
                raise error

        try:
            observe(shop, fail).update()
            break
        except (Killed, BackupError) as failure:
            messages.add(str(failure))
            assert (shop.read_copy() if shop.backup.exists() else None) == before
            # What was not synced can be anything after a power cut.
            for log in shop.folder.glob("*/backup/orders/*.log"):
                if not log.is_relative_to(side) and "current" not in log.parts:
                    with log.open("ab") as file:
                        file.write(b"junk")
    assert limit > 20
    # One text for every file, or the service would print a line for each attempt.
    assert messages <= {"", f"the disk of {shop.folder} is full. Free up space there"}
    for _ in range(2):
        assert shop.restore() == shop.sent["orders"]
        observe(shop, lambda _: None).update()


@pytest.mark.slow
def test_an_update_leaves_no_garbage_and_no_descriptor(shop):
    def count_leftovers():
        sources = sum(type(it) is UpdateSource for it in gc.get_objects())
        return sources, len(os.listdir("/proc/self/fd"))

    gc.collect()
    gc.disable()
    try:
        before = count_leftovers()
        shop.copy.update()
        assert count_leftovers() == before
    finally:
        gc.enable()


@pytest.mark.slow
def test_a_long_update_keeps_its_cut_alive(shop, monkeypatch):
    monkeypatch.setattr(source_module, "KEEP_ALIVE_SECONDS", -1)
    shop.run("rm -r live/a")  # so it also writes after the cut has ended
    shop.send("orders", 6)
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.slow
def test_an_update_writes_only_what_is_new(shop):
    writes = []
    copy = observe(shop, lambda it: it.kind == "write" and writes.append(it))
    shop.start()  # no checkpoint is due any more
    for _ in range(2):
        copy.update()
    writes.clear()
    assert (copy.update(), writes) == (0, [])
    sizes = sum(path.stat().st_size for path in shop.list_logs("orders"))
    shop.send("orders")
    growth = sum(path.stat().st_size for path in shop.list_logs("orders")) - sizes
    for _ in range(3):
        copy.update()
    assert sum(len(it.data) for it in writes if it.data[4:8] == b"CDM2") == 2 * growth


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        f"rm live/a/backup/{LOG} live/b/backup/{LOG}",
        f"truncate -s 9 live/current/backup/{LOG}",
        "rm -r live/a",
        f"rm live/a/backup/{layout.CHECKSUM_LIST}",
        "echo x > live/a/state.json; touch live/a/backup/stray",
        "sed -i s/xxx/xyx/ $(ls live/[ab]/backup/orders/*12.log)",
    ],
)
def test_an_update_replaces_damaged_files_of_the_copy(shop, damage):
    shop.run(damage)
    shop.send("orders")
    for _ in range(2):
        observe(shop, lambda _: None).update()
        assert shop.restore() == shop.sent["orders"]


@pytest.mark.slow
def test_the_copy_has_the_modes_and_times_of_a_backup(shop):
    shop.logs.chmod(0o710)
    (shop.logs / "prices").chmod(0o700)
    (shop.logs / LOG).chmod(0o400)
    (shop.logs / os.fsdecode(b"note \xff\n")).write_text("for the operator")
    shop.start()
    shop.run("cursus backup --log-dir logs -o single")

    def describe(root):
        found = {path.relative_to(root): path.stat() for path in (root, *root.rglob("*"))}
        return {
            path: (it.st_mode, it.st_uid, stat.S_ISREG(it.st_mode) and it.st_mtime_ns)
            for path, it in found.items()
            if path.name != layout.CHECKSUM_LIST
        }

    for _ in range(2):
        shop.copy.update()
        assert describe(shop.backup) == describe(shop.root / "single")


@pytest.mark.slow
def test_an_update_leaves_the_reserve_free(shop, monkeypatch):
    shop.start(storage_min_free_bytes=1 << 30)
    shop.send("orders", 6)
    before = shop.read_copy()
    monkeypatch.setattr(DiskSpace, "measure", lambda _: DiskSpace(1 << 30, 1 << 40))
    with pytest.raises(BackupError, match="must stay free, or the broker rejects writes"):
        shop.copy.update()
    assert shop.read_copy() == before


@pytest.mark.slow
def test_hanging_updates_delay_neither_writes_nor_backups_nor_a_start(shop):
    logs = str(shop.logs)
    with ExitStack() as stack:
        hanging = [stack.enter_context(open_update_source(logs)) for _ in range(2)]
        shop.send("orders", 6)
        with open_source(logs):
            shop.run("mkdir series; cursus backup --log-dir logs --series series")
        for source in hanging:
            with pytest.raises(BrokerNotReadyError):
                source.confirm(copied=())
        stack.enter_context(open_update_source(logs))
        shop.start()
    shop.copy.update()
    assert (shop.root / "broker.log").read_text().count("a backup") == 2
