"""A live copy follows the work of a broker, and no damage."""

import os
import shutil
import signal
import time

import pytest
from server.running import wait_for

from backup.live.conftest import COMPACTING, change_bytes, wait_for_compaction
from cursus import layout
from cursus.backup.live.update import LiveCopy
from cursus.broker.blocking import BlockingRuntime
from cursus.client.sync import Client, EventStore

pytestmark = pytest.mark.slow
SNAPSHOTS = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
START = "orders/partition_0.start"
RETAINING = {"log_retention_check_interval_ms": 50}
FOREIGN, GONE, SHORTER = "was emptied, restored", "is gone, but the broker", "has lost or changed"


def remove_segment(log):
    for path in log.parent.glob(f"{log.stem}.*"):
        path.unlink()


@pytest.mark.parametrize(
    ("accident", "message"),
    [
        ("find logs -mindepth 1 -delete", FOREIGN),
        ("find logs -type f -delete", "__consumer_offsets/partition_0.* has lost"),
        ("cp -a logs moved; rm -r logs; mv moved logs", FOREIGN),
        ("cursus replace --log-dir logs --with earlier --archive old --execute", FOREIGN),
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


def test_a_note_of_the_operator_does_not_hide_that_all_other_files_are_gone(shop):
    """Without groups, the logs of the internal topic are empty, as those of a new broker are."""
    shop.stop()
    shop.run("rm -r logs/* live/*; touch logs/README")
    shop.copy = LiveCopy(str(shop.logs), str(shop.folder))
    with BlockingRuntime.start(str(shop.logs)) as runtime:  # a broker would register a group
        runtime.storage.create_topic("orders", {"partitions": 1})
    shop.start()
    shop.send("orders")
    shop.copy.update()
    shop.stop()
    shop.run("find logs -type f ! -name README -delete")
    shop.start()
    shop.require_refusal(layout.INTERNAL_TOPIC)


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
    purge(shop)  # the start record now names the gap
    shop.run("cursus backup --log-dir logs --update second")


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
        (lambda client: client.create_topic("later", 1), "later/ .* has lost the topic"),
        (lambda client: client.alter_topic("orders", 2), "has gone back"),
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
    shop.require_refusal("later/ .* has lost the topic")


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
    shop.start(log_retention_hours=168, **RETAINING)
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
    repair_from(shop, "live")
    shop.start()
    shop.send("orders")
    shop.copy.update()
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.parametrize("name", ["live", "live/current/backup"])
def test_a_live_copy_is_never_repaired_itself(shop, name):
    shop.run("cursus backup --log-dir logs -o nightly")
    command = f"cursus repair --log-dir {name} --from nightly --archive damaged --execute"
    assert "is a live copy, which must stay" in " ".join(shop.run(command, [1]).split())


def test_later_compaction_does_not_hide_damage(shop):
    shop.start(log_record_checksums=False)
    shop.send("prices", key="plum")
    shop.send("prices", 8, key="pear")
    shop.copy.update()
    log = shop.list_logs("prices")[0]
    shop.run(f"sed -i s/plum/pear/ {log}")  # compaction will drop this record
    shop.require_refusal(SHORTER)
    shop.start(**COMPACTING)
    wait_for_compaction(log)
    shop.require_refusal(SHORTER)


def alter_topic(shop, topic, **policy):
    with Client(shop.broker.address) as client:
        client.alter_topic(topic, **policy)


@pytest.mark.parametrize(
    "sequel",
    [
        lambda shop, client: client.delete_topic("orders"),
        lambda shop, client: (client.delete_topic("orders"), client.create_topic("orders", 1)),
        lambda shop, client: (
            shop.run_frozen("cp -a nightly logs/orders"),
            client.create_topic("new", 1),
        ),
    ],
    ids=["deleted", "created again", "older directory"],
)
def test_a_lost_topic_directory_is_remembered(shop, sequel):
    shop.run_frozen("cp -a logs/orders nightly")
    shop.send("orders", 2)
    shop.copy.update()
    shop.run_frozen("rm -rf logs/orders")
    shop.require_refusal(f"^orders/ {GONE}")
    with Client(shop.broker.address) as client:
        sequel(shop, client)
    shop.require_refusal(f"^orders/.* {GONE}")
    advice = shop.run("cursus backup --log-dir logs --update live", [1])
    assert "Do not delete the topic" in advice
    assert shop.restore() == shop.sent["orders"]


def test_the_updates_go_on_when_a_topic_directory_is_put_back_from_the_copy(shop):
    shop.run_frozen("rm -rf logs/orders")
    shop.require_refusal(f"^orders/ {GONE}")
    shop.stop()
    shop.run("cp -a live/current/backup/orders logs")
    shop.start()
    shop.send("orders")
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


def test_a_topic_that_the_manifest_has_lost_is_remembered(shop):
    shop.run(f"cp -a logs/{layout.MANIFEST} older")
    with Client(shop.broker.address) as client:
        client.create_topic("later", 1)
    shop.copy.update()
    shop.stop()
    shop.run(f"cp -a older logs/{layout.MANIFEST}; rm -r logs/later")
    shop.start()
    shop.require_refusal("has lost the topic")
    alter_topic(shop, "orders", retention_hours=1000)  # the manifest is no longer an older one
    shop.require_refusal("has lost the topic")


@pytest.mark.parametrize("is_copied", [False, True])
def test_the_updates_go_on_when_the_broker_has_written_its_manifest_again(shop, is_copied):
    shop.run(f"cp -a logs/{layout.MANIFEST} older")
    with Client(shop.broker.address) as client:
        client.create_topic("later", 1)
    shop.send("later", 2)
    if is_copied:
        shop.copy.update()
    shop.run(f"cp older logs/{layout.MANIFEST}")
    shop.require_refusal("later/ .* has lost the topic")
    alter_topic(shop, "later", retention_hours=1000)
    shop.copy.update()
    assert shop.restore("later") == shop.sent["later"]


def require_copy_of_the_rest(shop, topic):
    shop.copy.update()
    copied = sorted(it.name for it in shop.backup.glob(f"{topic}/*.log"))
    assert copied == [it.name for it in shop.list_logs(topic)]
    assert shop.restore(topic)[-1] == shop.sent[topic][-1]


def test_the_copy_follows_the_retention_of_a_run_that_it_has_missed(shop):
    purge(shop)
    require_copy_of_the_rest(shop, "orders")
    assert (shop.backup / START).read_bytes() == (shop.logs / START).read_bytes()


def test_the_copy_follows_a_purge_before_a_restart(shop):
    shop.start(**RETAINING)
    alter_topic(shop, "orders", retention_bytes=1)
    wait_for(lambda: len(shop.list_logs("orders")) == 1)
    alter_topic(shop, "orders", retention_bytes=0)
    shop.start()
    require_copy_of_the_rest(shop, "orders")


def test_the_copy_follows_compaction_before_a_change_of_the_policy_and_a_restart(shop):
    shop.send("prices", 18, key="tea")
    shop.copy.update()
    shop.start(**COMPACTING)
    wait_for(lambda: len(shop.list_logs("prices")) <= 3)
    alter_topic(shop, "prices", cleanup_policy="delete")
    shop.start()
    require_copy_of_the_rest(shop, "prices")


def purge(shop):
    """Let retention pass all closed segments, in a run that no update sees."""
    shop.start(log_retention_bytes=1, **RETAINING)
    wait_for(lambda: len(shop.list_logs("orders")) == 1)
    shop.start()


@pytest.mark.parametrize("number", [0, 1, 5], ids=["first", "second", "never copied"])
def test_a_loss_that_retention_has_passed_is_refused_until_it_is_accepted(shop, number):
    shop.send("orders", 16)
    shop.stop()
    remove_segment(log := shop.list_logs("orders")[number])
    purge(shop)
    shop.require_refusal(f"{log.name} {GONE}")
    shop.stop()
    shop.run("cursus repair --log-dir logs --accept-loss --execute")
    shop.start()
    require_copy_of_the_rest(shop, "orders")
    assert b"accepted_loss" in (shop.backup / START).read_bytes()
    assert not (shop.folder / "refusal.json").exists()


def test_the_updates_go_on_when_a_lost_first_segment_is_put_back(shop):
    shop.stop()
    remove_segment(log := shop.list_logs("orders")[0])
    shop.start(log_retention_bytes=6000)  # by which it would have expired
    shop.require_refusal(f"{log.name} {GONE}")
    shop.stop()
    shop.run(f"cp -p live/current/backup/orders/{log.stem}.* logs/orders")
    shop.start()
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


def test_a_torn_start_record_is_left_out_until_the_broker_has_written_it_again(shop):
    purge(shop)
    shop.copy.update()
    os.truncate(shop.logs / START, 30)
    output = shop.run("cursus backup --log-dir logs --update live")
    assert f'check its disk: "{START}"' in output
    assert not (shop.backup / START).exists()
    require_copy_of_the_rest(shop, "orders")
    shop.start()
    shop.copy.update()
    assert b'"cause":"retention"' in (shop.backup / START).read_bytes()


def test_a_segment_that_vanishes_with_its_start_record_is_kept_but_is_no_known_loss(shop):
    shop.stop()
    remove_segment(log := shop.list_logs("orders")[0])
    (shop.logs / START).unlink()
    shop.start()
    shop.require_refusal(f"{log.name} is gone, and so is the start record")
    assert not (shop.folder / "refusal.json").exists()


@pytest.mark.parametrize("is_index_left", [False, True])
def test_a_copy_from_before_the_start_records_follows_unless_an_index_shows_a_loss(
    shop, is_index_left
):
    state = shop.folder / "current/state.json"
    state.write_text(state.read_text().replace('"has_start_records":true', '"limits":[168,-1,1]'))
    shop.stop()
    (shop.logs / START).unlink()
    log = shop.list_logs("orders")[0]
    (os.unlink if is_index_left else remove_segment)(log)
    shop.start()
    if is_index_left:
        shop.require_refusal(f"{log.name} {GONE}")
    else:
        require_copy_of_the_rest(shop, "orders")


def test_the_copy_follows_a_journal_whose_open_transaction_has_expired(shop):
    shop.start(transactional_id_expiration_ms=1000)
    with Client(shop.broker.address) as client, client.transaction("slow") as transaction:
        transaction.put("prices", "tea", key="tea")
        shop.copy.update()
    assert b"slow" in (shop.backup / layout.JOURNAL).read_bytes()
    while b"slow" in (shop.logs / layout.JOURNAL).read_bytes():
        shop.start(transactional_id_expiration_ms=1000)
    shop.start()  # with a longer period
    shop.copy.update()
    assert b"slow" not in (shop.backup / layout.JOURNAL).read_bytes()
