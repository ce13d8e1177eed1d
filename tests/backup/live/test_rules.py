"""A live copy follows the work of a broker, and no damage."""

import os
import shutil
import signal
import time

import pytest
from server.running import wait_for

from cursus import layout
from cursus.backup.live.update import LiveCopy
from cursus.client.sync import Client, EventStore

pytestmark = pytest.mark.slow
SNAPSHOTS = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
COMPACTING = {"log_compaction_check_interval_ms": 50, "log_min_cleanable_dirty_ratio": 0.01}
RETAINING = {"log_retention_check_interval_ms": 50}
FOREIGN, GONE, SHORTER = "was emptied, restored", "is gone, but the broker", "has lost or changed"


def remove_segment(log):
    for path in log.parent.glob(f"{log.stem}.*"):
        path.unlink()


def change_bytes(path, old, new):
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.seek(file.read().index(old))
        file.write(new)


def wait_for_compaction(log):
    wait_for(lambda: log.with_name(f"{log.name}.compacted-{log.stat().st_size}").exists())


@pytest.mark.parametrize(
    ("accident", "message"),
    [
        ("find logs -mindepth 1 -delete", FOREIGN),
        ("find logs -type f -delete", "__consumer_offsets/partition_0.* has lost"),
        ("cp -a logs moved; rm -r logs; mv moved logs", FOREIGN),
        ("cursus replace --log-dir logs --with earlier --archive old --execute", FOREIGN),
        (
            "inspect-db recover logs -o new; "
            "cursus replace --log-dir logs --with new --archive old --execute",
            FOREIGN,
        ),
        ("cp -a earlier/carts/partition_0 logs/carts", "has lost or changed snapshots"),
        ("rm -r logs/prices; cp -a earlier/prices logs", f"prices/.* {SHORTER}"),
        ("truncate -s -10 logs/prices/*.log", f"prices/.* {SHORTER}"),
        ("rm logs/orders/*00000.*", f"orders/.*00000.log {GONE}"),
        (f"rm logs/{SNAPSHOTS}", GONE),
        (f"cp earlier/{layout.JOURNAL} logs", "has lost transactions"),
        (f"rm logs/{layout.JOURNAL}", "has lost transactions"),
    ],
)
def test_damage_to_a_stopped_broker_leaves_the_last_good_state(shop, accident, message):
    shop.run("cursus backup --log-dir logs -o earlier")
    shop.send("prices", 2)
    with Client(shop.broker.address) as client:
        EventStore(client, "carts").save_snapshot("ann", "more tea", version=1)
        with client.transaction("idle"):
            pass
    shop.copy.update()
    shop.stop()
    shop.run(accident)
    shop.start()
    shop.require_refusal(message)
    assert shop.restore() == shop.sent["orders"]


def test_a_lost_journal_is_noticed_although_its_ids_were_used_again(shop):
    shop.stop()
    (shop.logs / layout.JOURNAL).unlink()
    shop.start()
    for _ in range(5):
        shop.transact()
    shop.require_refusal("has lost transactions")


def test_a_rollback_is_noticed_although_the_log_has_grown_again(shop):
    shop.send("prices", 1)
    shop.stop()
    shop.run("cp -a logs/prices snapshot")
    shop.start()
    shop.send("prices", 1)
    shop.copy.update()
    shop.stop()
    shop.run("cp snapshot/* logs/prices")  # in place, so that the inodes stay
    shop.start()
    shop.send("prices", 2)
    shop.require_refusal(SHORTER)


@pytest.mark.parametrize("number", [0, 1, -1])
def test_a_segment_that_vanishes_under_a_broker_is_not_taken_for_retention(shop, number):
    with Client(shop.broker.address) as client:
        client.create_topic("clicks", 1, retention_bytes=10)
    shop.send("clicks", 14)
    shop.copy.update()
    remove_segment(log := shop.list_logs("clicks")[number])
    shop.require_refusal(f"{log.name} {GONE}")


def test_a_segment_that_vanishes_before_it_was_copied_stops_the_updates(shop):
    shop.send("orders", 14)
    remove_segment(log := shop.list_logs("orders")[-2])
    shop.require_refusal(f"{log.name} {GONE}")


def test_a_new_copy_follows_a_broker_that_has_a_gap_already(shop):
    remove_segment(shop.list_logs("orders")[1])
    shop.run("mkdir second; for n in 1 2 3; do cursus backup --log-dir logs --update second; done")
    assert len(list(shop.root.glob("second/current/backup/orders/*.log"))) == 3


def test_later_retention_does_not_hide_damage(shop):
    oldest = shop.list_logs("orders")[0]
    oldest.chmod(0o600)
    os.truncate(oldest, 0)
    shop.require_refusal(SHORTER)
    shop.start(log_retention_bytes=1, **RETAINING)
    wait_for(lambda: not oldest.exists())
    shop.require_refusal(f"{oldest.name} {SHORTER}")


def test_the_updates_go_on_when_the_damage_is_undone(shop):
    log = shop.list_logs("orders")[1]
    log.unlink()
    shop.require_refusal(GONE)
    shutil.copy2(shop.backup / "orders" / log.name, log)
    shop.send("orders")
    shop.copy.update()
    assert (shop.restore(), sorted(os.listdir(shop.folder))) == (
        shop.sent["orders"],
        ["a", "b", "current"],
    )


def test_the_updates_go_on_when_the_volume_is_back(shop):
    shop.stop()
    shop.run("mv logs volume")
    shop.start()
    shop.require_refusal(FOREIGN)
    shop.stop()
    shop.run("rm -r logs; mv volume logs")
    shop.start()
    shop.send("orders")
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda client: client.create_topic("later", 1), "has lost the topic later"),
        (lambda client: client.create_topic("orders", 2), "has gone back"),
    ],
)
def test_an_older_manifest_is_not_taken_for_a_deletion(shop, change, message):
    manifest = shop.logs / layout.MANIFEST
    older = manifest.read_bytes()
    with Client(shop.broker.address) as client:
        change(client)
    shop.copy.update()
    manifest.write_bytes(older)
    shop.require_refusal(message)
    manifest.write_bytes(older[:-9])
    shop.require_refusal("is damaged")
    manifest.unlink()
    shop.require_refusal(f"{layout.MANIFEST} is gone")


def test_a_rollback_to_before_a_topic_is_not_taken_for_its_deletion(shop):
    shop.run(f"cp -a logs/{layout.MANIFEST} older")
    with Client(shop.broker.address) as client:
        client.create_topic("later", 1)
    shop.copy.update()
    shop.stop()
    shop.run(f"cp -a older logs/{layout.MANIFEST}; rm -r logs/later")
    shop.start()
    shop.require_refusal("has lost the topic later")


def test_a_changed_record_does_not_reach_the_copy(shop):
    shop.start(log_segment_bytes=1 << 20)
    shop.send("orders", 9)
    shop.copy.update()
    change_bytes(log := shop.list_logs("orders")[-1], b"xxx", b"xyx")
    for _ in range(2):
        shop.send("orders")
        LiveCopy(str(shop.logs), str(shop.folder)).update()
    assert shop.restore() == shop.sent["orders"]
    shop.run(f"cp {log} new; mv new {log}")  # as an editor would save it
    shop.require_refusal(SHORTER)


@pytest.mark.parametrize("has_checksums", [True, False])
def test_compaction_does_not_bring_a_changed_record_into_the_copy(shop, has_checksums):
    shop.start(log_record_checksums=has_checksums)
    shop.send("prices", 1)
    shop.send("prices", 9, key="tea")
    shop.copy.update()
    shop.stop()
    change_bytes(log := shop.list_logs("prices")[0], b"xxx", b"xyx")
    shop.start(**COMPACTING)
    wait_for_compaction(log)
    shop.require_refusal("was compacted, but one of its records differs")


def test_the_copy_follows_compaction_of_a_segment_that_has_grown_since(shop):
    shop.send("prices", 2, key="tea")
    shop.copy.update()
    shop.send("prices", 2)
    shop.send("prices", 14, key="tea")
    for _ in range(2):  # the second broker does not know what the first has removed
        shop.start(**COMPACTING)
        wait_for(lambda: len(shop.list_logs("prices")) <= 3)
    shop.copy.update()
    latest = {*shop.sent["prices"][2:4], shop.sent["prices"][-1]}
    assert latest <= set(shop.restore("prices")) < set(shop.sent["prices"])


def test_the_copy_follows_emptied_segments_across_a_restart(shop):
    shop.send("prices", 18, key="tea")
    shop.copy.update()
    shop.start(**COMPACTING)
    wait_for(lambda: len(shop.list_logs("prices")) <= 3)
    shop.start()
    shop.copy.update()
    assert shop.restore("prices")[-1] == shop.sent["prices"][-1]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_the_copy_follows_retention_by_size(shop, is_restarted):
    limit = {"log_retention_bytes": 6000}
    shop.send("orders", 20)
    shop.start(**limit, **RETAINING)
    wait_for(lambda: len(shop.list_logs("orders")) <= 2)
    if is_restarted:
        shop.start(**limit)
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"][-len(shop.restore()) :] != shop.sent["orders"]


def test_the_copy_follows_retention_with_a_wrong_clock(shop):
    shop.stop()
    for log in shop.list_logs("orders"):
        os.utime(log, (0, time.time() - 1e8))
    shop.start(**RETAINING)
    wait_for(lambda: len(shop.list_logs("orders")) == 1)
    shop.copy.update()
    assert len(list(shop.backup.glob("orders/*.log"))) == 1


def test_the_copy_follows_a_topic_that_is_truncated_deleted_or_created_again(shop):
    with Client(shop.broker.address) as client:
        client.truncate_topic("orders", client.topic("orders").revision)
        shop.send("orders")
        shop.copy.update()
        assert shop.restore() == shop.sent["orders"][-1:]
        client.delete_topic("orders")
        client.create_topic("orders", 1)
        client.delete_topic("carts")
    shop.send("orders", 2)
    shop.copy.update()
    shop.copy.update()
    assert (shop.restore(), list(shop.folder.glob("*/backup/carts"))) == (
        shop.sent["orders"][-2:],
        [],
    )


def test_the_copy_follows_a_journal_whose_ids_have_expired(shop):
    for _ in range(3):
        shop.start(transactional_id_expiration_ms=1)
    assert b"till" not in (shop.logs / layout.JOURNAL).read_bytes()
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


def test_the_copy_follows_the_repair_of_torn_tails_after_a_crash(shop):
    shop.stop(signal.SIGKILL)
    for path in (shop.list_logs("orders")[-1], shop.logs / SNAPSHOTS, shop.logs / layout.JOURNAL):
        with path.open("ab") as file:
            file.write(b"\0\0\1")
    shop.start()
    shop.copy.update()
    with Client(shop.broker.address) as client:
        EventStore(client, "carts").save_snapshot("ann", "new", version=1)
    shop.transact()
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]
    assert (shop.backup / SNAPSHOTS).read_bytes() == (shop.logs / SNAPSHOTS).read_bytes()


def repair_from(shop, *copies):
    options = "".join(f" --from {it}" for it in copies)
    output = shop.run(f"cursus repair --log-dir logs{options} --archive damaged --execute")
    return " ".join(output.split())


def cut(path):
    os.truncate(path, 100)


@pytest.mark.parametrize(("log", "lose"), [(1, os.unlink), (1, cut), (-1, cut)])
def test_the_updates_go_on_after_a_repair(shop, log, lose):
    lose(shop.list_logs("orders")[log])
    shop.require_refusal("orders/")
    shop.stop()
    assert "cannot go on" not in repair_from(shop, "live")
    shop.start()
    shop.send("orders")
    shop.copy.update()
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


def test_a_repair_says_that_a_copy_of_the_damaged_bytes_cannot_go_on(shop):
    shop.send("orders")
    shop.run("cursus backup --log-dir logs -o nightly")
    change_bytes(shop.list_logs("orders")[-1], b"%d-xxx" % shop.sent["orders"][-1], b"!")
    shop.copy.update()
    shop.stop()
    assert "so it cannot go on. Begin a new one" in repair_from(shop, "live", "nightly")
    shop.start()
    shop.require_refusal(SHORTER)


@pytest.mark.parametrize("name", ["live", "live/current/backup"])
def test_a_live_copy_is_never_repaired_itself(shop, name):
    shop.run("cursus backup --log-dir logs -o nightly")
    command = f"cursus repair --log-dir {name} --from nightly --archive damaged --execute"
    assert "is a live copy, which must stay" in " ".join(shop.run(command, [1]).split())
