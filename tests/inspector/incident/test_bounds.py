"""Figures after two accidents, one of which takes away the file that would give a bound."""

import shutil

import pytest
from support.database_help import log_dir
from support.rides import (
    ACTIVE,
    CARTS,
    FIRST,
    PAYMENTS,
    copy,
    expire,
    figures,
    kinds,
    swap,
    verdict_document,
    work,
    zero,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.consumer_offsets.keys import group_key, partition_of
from cursus.formats.record import Record
from inspect_db.check.assessment import Impact
from inspect_db.incident.impact import drop_upper_bounds


def test_events_after_a_gap_are_left_out_although_the_manifest_is_lost(logs):
    zero(logs / CARTS, 2, 2)  # version 2 of a, which has 5
    (logs / layout.MANIFEST).unlink()
    found = figures(verdict_document(logs))
    assert found["carts", "left_out"] == ("exact", 3)
    assert found["a", "missing_versions"][1] == 1
    assert ("b", "missing_versions") not in found


def test_offsets_that_are_gone_with_the_manifest_are_not_from_another_time(logs):
    (logs / layout.MANIFEST).unlink()
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    assert kinds(verdict_document(logs)) == ["missing"]


def test_without_a_manifest_any_topic_may_be_lost(logs):
    (logs / layout.MANIFEST).unlink()
    for topic in ("rides", "carts"):
        shutil.rmtree(logs / topic)
    found = figures(verdict_document(logs))
    assert found["rides", "possibly_missing"] == ("unknown", None)  # its groups name it
    assert found[None, "possibly_missing"] == found[None, "never_read"] == ("unknown", None)


def test_a_byte_order_mark_in_the_manifest_does_not_hide_a_lost_topic(logs, history):
    (logs / layout.MANIFEST).write_bytes(b"\xef\xbb\xbf" + (logs / layout.MANIFEST).read_bytes())
    shutil.rmtree(logs / "carts")
    document = verdict_document(logs)
    assert kinds(document) == ["damaged_bytes", "missing"]
    assert figures(document)["carts", "possibly_missing"] == ("unknown", None)
    assert figures(verdict_document(logs, history / "old"))["carts", "recoverable"][1] == 10


def test_the_offset_of_a_group_does_not_count_markers_as_missing_records(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.register_group("audit", "payments", 1)
        runtime.storage.commit_offsets("audit", "payments", {0: 30})  # 15 records, 15 markers
    swap(logs, history, "payments")
    shutil.copy(history / "old" / layout.JOURNAL, logs)
    assert (logs / PAYMENTS).read_bytes().count(b"pay-") == 10
    assert figures(verdict_document(logs))["payments", "possibly_missing"] == ("unknown", None)


@pytest.mark.parametrize("deleted", [True, False])
def test_an_offset_proves_no_loss_if_its_group_was_deleted_after_the_damage(tmp_path, deleted):
    logs, place = tmp_path / "logs", partition_of(group_key("mail"), 4)
    other = next(f"g{n}" for n in range(99) if partition_of(group_key(f"g{n}"), 4) == place)
    offsets = logs / layout.INTERNAL_TOPIC / layout.segment_log(place, 0)
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        for topic in ("news", "other"):
            storage.create_topic(topic, {"partitions": 1})
        storage.publish("news", 0, [Record(payload=b"old")] * 5)
        storage.register_group("mail", "news", 1)
        storage.commit_offsets("mail", "news", {0: 5})
        hole = offsets.read_bytes().count(b"CDM2")
        storage.register_group(other, "other", 1)
        if deleted:
            storage.delete_topic("news")
            storage.create_topic("news", {"partitions": 1})
    zero(offsets, hole, hole)
    (logs / "news" / layout.segment_log(0, 0)).write_bytes(b"")
    (logs / "news" / layout.hwm_file_name(0)).write_text("0")
    lost = [key for key in figures(verdict_document(logs)) if key[0] == "news"]
    assert bool(lost) != deleted


def test_a_folder_from_before_a_truncation_may_lack_any_records(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.truncate_topic("rides", runtime.storage.topics["rides"].revision)
        runtime.storage.publish("rides", 0, [Record(payload=b"second life")])
    swap(logs, history, "rides")
    document = verdict_document(logs, history / "new")
    assert figures(document) == {("rides", "possibly_missing"): ("unknown", None)}
    assert [(it["topic"], it["records"]) for it in document["offers"]] == [("rides", 10)]


def test_a_byte_order_mark_in_the_manifest_does_not_hide_a_lost_log(logs):
    (logs / layout.MANIFEST).write_bytes(b"\xef\xbb\xbf" + (logs / layout.MANIFEST).read_bytes())
    for path in (logs / CARTS, (logs / CARTS).with_suffix(".index")):
        path.unlink()
    assert figures(verdict_document(logs))["carts", "destroyed"] == ("at_least", 10)


def test_damage_in_the_middle_gives_a_lost_end_no_upper_bound(logs):
    data = (logs / ACTIVE).read_bytes()
    (logs / ACTIVE).write_bytes(data[: len(data) // 10 * 6])  # rides 26 to 29 are gone
    (logs / "rides" / layout.hwm_file_name(0)).write_text("28")
    zero(logs / ACTIVE, 1, 1)
    assert figures(verdict_document(logs))["rides", "destroyed"] == ("at_least", 1 + 2)


def test_a_repaired_last_record_is_no_lost_end(logs):
    data = bytearray((logs / ACTIVE).read_bytes())
    data[len(data) // 10 * 9 + 3] ^= 2  # the length of the last ride
    (logs / ACTIVE).write_bytes(data)
    assert ("rides", "possibly_missing") not in figures(verdict_document(logs))


def lose_offsets(logs):
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)


def zero_offsets(logs):
    for path in (logs / layout.INTERNAL_TOPIC).glob("*.log"):
        if path.stat().st_size:
            zero(path, 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("running", [True, False])
@pytest.mark.parametrize("accident", [lose_offsets, zero_offsets])
def test_lost_offsets_do_not_hide_a_copy_of_a_running_broker(logs, history, accident, running):
    """The journal shows that rides was copied early. Nothing would show that of carts."""
    with BlockingRuntime.start(str(logs)) as runtime:
        work(runtime.storage, 30, 44)
    swap(logs, history, "rides")
    if running:
        (logs / "payments" / layout.hwm_file_name(0)).write_text("2")
    accident(logs)
    document = verdict_document(logs)
    assert ("rides", "possibly_missing") in figures(document)
    assert ((None, "possibly_missing") in figures(document)) == running
    if running:
        (text,) = (it["text"] for it in document["incidents"] if it["kind"] == "different_times")
        assert 'rides/0 ends at offset 20, but group "billing" has committed 22' in text


def is_open_ended(logs):
    (logs / "carts" / layout.hwm_file_name(0)).write_text("2")  # the mark of a broker at work
    document = verdict_document(logs)
    return "different_times" in kinds(document), (None, "possibly_missing") in figures(document)


def test_an_offset_after_the_damage_shows_a_copy_of_a_running_broker(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        for offset in (24, 25):
            runtime.storage.commit_offsets("notify", "rides", {0: offset})
    for path in (logs / layout.INTERNAL_TOPIC).glob("*.log"):
        if b'"offset":24' in (data := path.read_bytes()):
            place = data[: data.index(b'"offset":24')].count(b"CDM2") - 1
            zero(path, place, place)
    assert is_open_ended(logs) == (False, False)
    swap(logs, history, "rides")
    assert is_open_ended(logs) == (True, True)


def test_an_earlier_commit_in_the_journal_shows_a_copy_of_a_running_broker(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        state = {"id": "bill", "producer": "txn-bill", "state": "open", "revision": 99}
        state["epoch"] = runtime.storage.next_transaction_epoch("bill")
        state["created_at"] = state["updated_at"] = this_machine().moment()
        runtime.storage.journal_append(state)
    lose_offsets(logs)
    assert is_open_ended(logs) == (False, False)
    swap(logs, history, "payments")
    assert is_open_ended(logs) == (True, True)


def test_older_offsets_and_an_older_topic_may_be_a_copy_of_a_running_broker(logs, history):
    swap(logs, history, "payments")
    assert (None, "possibly_missing") not in figures(verdict_document(logs))
    swap(logs, history, layout.INTERNAL_TOPIC)
    assert (None, "possibly_missing") in figures(verdict_document(logs))


def test_older_offsets_explain_the_short_log_of_a_topic_that_was_truncated_since():
    document = verdict_document(log_dir("damaged-older-offsets"))
    assert ("visits", "possibly_missing") in figures(document)
    assert (None, "possibly_missing") not in figures(document)


def lose_rides(logs, pattern="partition_0*"):
    for path in (logs / "rides").glob(pattern):
        path.unlink()


def test_a_committed_offset_is_no_upper_bound_of_a_lost_partition(logs):
    lose_rides(logs)  # it had 30 records, and billing has committed 15
    assert figures(verdict_document(logs))["rides", "destroyed"] == ("unknown", None)


def test_an_upper_bound_includes_the_records_after_a_late_checkpoint(logs):
    (logs / "payments" / layout.hwm_file_name(0)).write_text("24")
    (logs / layout.JOURNAL).write_bytes(b"")
    zero(logs / PAYMENTS, 20, 29)  # 5 payments, each with a marker
    precision, most = figures(verdict_document(logs))["payments", "destroyed"]
    assert precision == "at_most"
    assert most >= 5


@pytest.mark.parametrize("pattern", ["partition_0*", "partition_0_segment_*"])
def test_records_that_had_expired_in_a_backup_are_not_destroyed(logs, tmp_path, pattern):
    expire(logs, FIRST)
    backup = copy(logs, tmp_path / "backup")
    lose_rides(logs, pattern)
    found = figures(verdict_document(logs, backup))
    assert found["rides", "recoverable"] == ("exact", 20)
    assert ("rides", "destroyed") not in found


def test_an_open_end_keeps_only_the_lower_bounds_of_losses():
    given = [("destroyed", "exact"), ("never_read", "at_most"), ("read_again", "at_most")]
    rows = (Impact(measure=name, records=3, precision=precision) for name, precision in given)
    found = [(it.precision, it.records) for it in drop_upper_bounds(rows)]
    assert found == [("at_least", 3), ("unknown", None), ("at_most", 3)]
