"""A backup as a second witness for a store without checksums: changed bytes and lost keys."""

import json
import os
import shutil
from pathlib import Path

import pytest
from support.rides import bill, copy, verdict_document
from support.unchecked_stores import NO_CHECKSUMS

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.consumer_offsets.keys import offset_key, partition_of
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

#: The second segment is long enough to be read as columns, and the first one is not.
SHORT, LONG = (f"orders/{layout.segment_log(0, base)}" for base in (0, 10))
BACKED_UP, WRITTEN = 110, 115
OTHER_HISTORY = "the directory may have been restored or recovered since the backup"


def order(number):
    return b'{"order": %03d, "note": "%s"}' % (number, b"abcdefghij" * 8)


def publish(logs, topic, records):
    with BlockingRuntime.start(str(logs), NO_CHECKSUMS) as runtime:
        runtime.storage.publish(topic, 0, records)


def make_backup(logs, target):
    back_up(str(logs), str(target), lambda *_: None)
    return target


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """Each segment of ``prices`` has two rare keys, and values of a key that is always updated."""
    root = tmp_path_factory.mktemp("shop")
    with BlockingRuntime.start(str(root / "logs"), NO_CHECKSUMS) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 1})
        storage.create_topic("prices", {"partitions": 1, "cleanup_policy": "compact"})
        storage.register_group("billing", "orders", 1)
        orders = [Record(key=b"key-%03d" % it, payload=order(it)) for it in range(BACKED_UP)]
        storage.publish("orders", 0, orders[:10])
        storage.partition("orders", 0).roll()
        storage.publish("orders", 0, orders[10:])
        storage.commit_offsets("billing", "orders", {0: 41})
        storage.commit_offsets("billing", "orders", {0: 42})
        for segment in range(4):
            keys = [b"rare-%d-a" % segment, *[b"busy"] * 70, b"rare-%d-b" % segment]
            storage.publish("prices", 0, [Record(key=it, payload=b"%d" % segment) for it in keys])
            storage.partition("prices", 0).roll()
    make_backup(root / "logs", root / "monday")
    with BlockingRuntime.start(str(root / "logs"), NO_CHECKSUMS) as runtime:
        later = [Record(payload=order(it)) for it in range(BACKED_UP, WRITTEN)]
        runtime.storage.publish("orders", 0, later)
        assert runtime.storage.compact("prices", 0).records_removed == 4 * 70 - 1
    return root


@pytest.fixture
def logs(shop, tmp_path):
    return copy(shop / "logs", tmp_path / "logs")


@pytest.fixture
def monday(shop):
    return shop / "monday"


def change(path, near, shift, new):
    """Overwrite bytes after the text ``near``, keep the file's time, and return their position."""
    data, status = bytearray(path.read_bytes()), path.stat()
    at = data.index(near) + shift
    data[at : at + len(new)] = new
    path.write_bytes(data)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    return at


def flip(logs, number):
    """Turn an ``a`` of the note into a ``c``, which is one bit."""
    return change(logs / (SHORT if number < 10 else LONG), order(number), 24, b"c")


def save(logs, *copies):
    folder = logs.parent / "saved"
    report = salvage_with_report(str(logs), str(folder), fill_from=list(map(str, copies)))
    return report, folder


def read_lines(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def read_values(path):
    return [line["value"].encode() for line in read_lines(path)]


def list_choices(document):
    return [(it["offset"], it["replaced"], it["reason"]) for it in document["differences"]]


def test_a_clean_verdict_counts_what_it_has_compared(logs, monday, capsys):
    assert run(["verdict", str(logs), "--strict", "--fill-from", str(monday)]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "Compared 119 application records" in text  # all orders, 8 rare keys and the busy one
    assert "Not compared: 5 application records" in text


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, 9, 60, BACKED_UP - 2])
def test_a_flipped_bit_is_reported_and_replaced(logs, monday, number):
    position = flip(logs, number)
    document = verdict_document(logs, monday)
    place = {"offset": number, "path": SHORT if number < 10 else LONG, "position": position}
    choice = {"copy": str(monday), "replaced": True, "reason": None}
    assert document["differences"] == [{"topic": "orders", "partition": 0} | place | choice]
    assert (document["verdict"], document["offers"]) == ("starts_with_damage", [])
    assert document["remedy"] == "rebuild"
    report, saved = save(logs, monday)
    assert report.complete
    assert read_values(saved / "orders-0.jsonl") == list(map(order, range(WRITTEN)))
    assert read_values(saved / "replaced/orders-0.jsonl") == [order(number).replace(b"a", b"c", 1)]


@pytest.mark.slow
def test_only_a_strict_verdict_fails(logs, monday, capsys):
    position = flip(logs, 60)
    words = ["verdict", str(logs), "--fill-from", str(monday)]
    assert (run([*words, "--no-strict"]), run(words)) == (0, 4)
    assert f"at byte {position} of {LONG}" in " ".join(capsys.readouterr().out.split())


def test_zeros_a_changed_key_and_a_hole_beside_them_are_all_repaired(logs, monday):
    change(logs / LONG, order(30), 30, bytes(40))
    change(logs / LONG, b"key-031", 0, b"K")
    change(logs / LONG, order(32), 50, bytes(512))
    report, saved = save(logs, monday)
    lines = read_lines(saved / "orders-0.jsonl")
    assert [line["value"].encode() for line in lines] == list(map(order, range(WRITTEN)))
    assert (lines[31]["key"], report.complete) == ("key-031", True)


def test_a_changed_commit_is_replaced(logs, monday, tmp_path):
    number = partition_of(offset_key("billing", "orders"), 4)
    with BlockingRuntime.start(str(logs), NO_CHECKSUMS) as runtime:
        runtime.storage.commit_offsets("billing", "orders", {0: 50})
        # An equal record must follow in the same partition.
        names = (f"group-{it}" for it in range(99))
        name = next(it for it in names if partition_of(offset_key(it, "orders"), 4) == number)
        runtime.storage.register_group(name, "orders", 1)
        runtime.storage.commit_offsets(name, "orders", {0: 1})
    tuesday = make_backup(logs, tmp_path / "tuesday")
    change(logs / layout.INTERNAL_TOPIC / layout.segment_log(number, 0), b'"offset":50', 9, b"7")
    report, _ = save(logs, tuesday)
    assert [(it.topic, it.replaced) for it in report.differences] == [("__consumer_offsets", True)]
    assert {it.group: it.offsets for it in report.groups_with_exact_offsets}["billing"] == {
        "orders": {0: 50}
    }


def without_checksums(logs, backup):
    (backup / layout.CHECKSUM_LIST).unlink()
    flip(logs, 60)
    return [backup], "the backup has no valid checksums"


def rotten_backup(_logs, backup):
    flip(backup, 60)
    return [backup], "the backup's file differs from its checksum list"


def zeros_under_right_checksums(logs, _backup):
    other = copy(logs, logs.parent / "other")
    change(other / LONG, order(60), 30, bytes(20))
    return [make_backup(other, logs.parent / "tuesday")], "the backup's record looks damaged"


def second_backup_after_the_damage(logs, backup):
    flip(logs, 60)
    return [backup, make_backup(logs, logs.parent / "tuesday")], "the backups disagree"


def restore_after_the_damage(logs, backup):
    """The backup with the damage is the newer one, and the directory is right again."""
    flip(logs, 60)
    tuesday = make_backup(logs, logs.parent / "tuesday")
    shutil.rmtree(logs)
    (copy(backup, logs) / layout.CHECKSUM_LIST).unlink()
    return [tuesday], OTHER_HISTORY


@pytest.mark.parametrize(
    "stage",
    [
        without_checksums,
        rotten_backup,
        zeros_under_right_checksums,
        second_backup_after_the_damage,
        restore_after_the_damage,
    ],
)
def test_a_doubt_keeps_the_record_of_the_directory(logs, monday, tmp_path, stage):
    copies, reason = stage(logs, copy(monday, tmp_path / "monday"))
    document = verdict_document(logs, *copies)
    assert (list_choices(document), document["data_may_be_missing"]) == (
        [(60, False, reason)],
        True,
    )
    report, saved = save(logs, *copies)
    kept = read_values(saved / "orders-0.jsonl")[60]
    assert kept in (logs / LONG).read_bytes()
    assert read_values(saved / "differing/orders-0.jsonl")[0] in (copies[0] / LONG).read_bytes()
    assert not report.complete
    assert not (saved / "replaced").exists()


def test_a_changed_last_record_proves_neither_damage_nor_another_history(logs, monday):
    flip(logs, BACKED_UP - 1)
    document = verdict_document(logs, monday)
    assert [choice[:2] for choice in list_choices(document)] == [(BACKED_UP - 1, False)]
    assert (document["incidents"], document["offers"]) == ([], [])


PAYMENTS = f"payments/{layout.segment_log(0, 0)}"


@pytest.fixture
def paid(tmp_path):
    """Three transactions with one payment each. The journal keeps the last, with a checksum."""
    logs, count = tmp_path / "logs", 3
    with BlockingRuntime.start(str(logs), NO_CHECKSUMS) as runtime:
        for topic in ("rides", "payments"):
            runtime.storage.create_topic(topic, {"partitions": 1})
        runtime.storage.publish("rides", 0, [Record(payload=b"ride")] * count)
        runtime.storage.register_group("billing", "rides", 1)
        for ride in range(count):
            bill(runtime.storage, ride)
    return logs


@pytest.mark.parametrize("take_backup", [make_backup, copy])
def test_the_journal_confirms_the_last_record_of_a_backup(paid, tmp_path, take_backup):
    logs = paid
    tuesday = take_backup(logs, tmp_path / "tuesday")
    change(logs / PAYMENTS, b"pay-2", 4, b"3")
    report, saved = save(logs, tuesday)
    assert read_values(saved / "payments-0.jsonl") == [b"pay-0", b"pay-1", b"pay-2"]
    assert (read_values(saved / "replaced/payments-0.jsonl"), report.complete) == ([b"pay-3"], True)


def test_the_journal_confirms_nothing_but_the_key_and_the_payload(paid, tmp_path):
    tuesday = copy(paid, tmp_path / "tuesday")
    change(paid / PAYMENTS, b"pay-2", 4, b"3")
    log = tuesday / PAYMENTS
    start = log.read_bytes().index(b"pay-2")
    change(log, b"pay-2", log.read_bytes().index(b"open", start) - start, b"O")
    ((offset, replaced, reason),) = list_choices(verdict_document(paid, tuesday))
    assert (offset, replaced, "no valid checksums" in reason) == (4, False, True)


def test_the_journal_protects_a_good_record_from_a_damaged_backup(paid, tmp_path):
    logs = paid
    publish(logs, "payments", [Record(payload=order(it)) for it in range(5)])
    other = copy(logs, tmp_path / "other")
    change(other / PAYMENTS, b"pay-2", 4, b"3")
    report, saved = save(logs, make_backup(other, tmp_path / "tuesday"))
    assert read_values(saved / "payments-0.jsonl")[2] == b"pay-2"
    (difference,) = report.differences
    assert difference.reason == "the transaction journal confirms the directory's record"


@pytest.mark.slow
def test_keys_written_to_another_history_are_not_lost(logs, monday, tmp_path):
    """Compaction has removed the first records in which the two histories differ."""
    publish(logs, "prices", [Record(key=it, payload=b"old") for it in (b"one", b"two", b"three")])
    tuesday = make_backup(logs, tmp_path / "tuesday")
    shutil.rmtree(logs)
    with BlockingRuntime.start(str(copy(monday, logs)), NO_CHECKSUMS) as runtime:
        runtime.storage.publish("prices", 0, [Record(key=b"busy", payload=b"the new value")] * 3)
        runtime.storage.partition("prices", 0).roll()
        runtime.storage.compact("prices", 0)
    assert verdict_document(logs, tuesday)["lost_keys"] == []


def test_a_restored_backup_that_has_continued_is_no_damage(logs, monday, tmp_path):
    tuesday = make_backup(logs, tmp_path / "tuesday")
    shutil.rmtree(logs)
    copy(monday, logs)
    # One of the new records happens to be the same as before.
    publish(logs, "orders", [Record(payload=order(it)) for it in (900, 111, 902, 903, 904, 905)])
    document = verdict_document(logs, monday, tuesday)
    assert (document["differences"], document["lost_keys"]) == ([], [])
    assert "other_history" in [offer["kind"] for offer in document["offers"]]


@pytest.mark.slow
def test_records_larger_than_a_read_window_are_compared(logs, tmp_path):
    with BlockingRuntime.start(str(logs), NO_CHECKSUMS) as runtime:
        runtime.storage.publish("orders", 0, [Record(payload=b"x" * (5 << 20))])
        runtime.storage.publish("orders", 0, [Record(payload=order(it)) for it in (116, 117)])
    tuesday = make_backup(logs, tmp_path / "tuesday")
    flip(logs, 60)
    flip(logs, 116)
    document = verdict_document(logs, tuesday)
    assert list_choices(document) == [(60, True, None), (116, True, None)]
    assert document["comparisons"] == [{"copy": str(tuesday), "compared": 127, "unchecked": 0}]


def remove_second_segment(logs):
    for path in (logs / "prices").glob(layout.segment_log(0, 72).removesuffix("log") + "*"):
        path.unlink()


@pytest.mark.slow
def test_the_keys_of_a_deleted_compacted_segment_come_back(logs, monday):
    remove_second_segment(logs)
    document = verdict_document(logs, monday)
    (lost,) = document["lost_keys"]
    assert (lost["keys"], lost["first"], lost["last"], lost["restored"]) == (2, 72, 143, True)
    report, saved = save(logs, monday)
    expected = [f"rare-{segment}-{end}" for segment in range(4) for end in "ab"]
    expected.insert(-1, "busy")
    assert [line["key"] for line in read_lines(saved / "prices-0.jsonl")] == expected
    assert report.complete


@pytest.mark.parametrize("base", [72, 216])
def test_a_loss_that_other_files_show_is_filled_once(logs, monday, base):
    """The last of these segments has the value for which compaction has removed all others."""
    (logs / "prices" / layout.segment_log(0, base)).unlink()
    report, saved = save(logs, monday)
    (prices,) = (item for item in report.partitions if item.topic == "prices")
    assert (prices.lost_keys, report.complete) == ((), True)
    assert len(read_lines(saved / "prices-0.jsonl")) == 9


def test_a_lost_key_with_a_later_value_is_no_loss(logs, monday):
    publish(logs, "prices", [Record(key=b"rare-1-a", payload=b"new")])
    remove_second_segment(logs)
    (lost,) = verdict_document(logs, monday)["lost_keys"]
    assert (lost["keys"], lost["first"]) == (1, 143)


@pytest.mark.slow
def test_a_recovery_says_what_it_has_chosen(logs, monday, tmp_path, capsys):
    flip(logs, 60)
    flip(logs, BACKED_UP - 1)
    remove_second_segment(logs)
    words = ["recover", str(logs), "-o", str(tmp_path / "new"), "--fill-from", str(monday)]
    assert run(words) == 3
    text = " ".join(capsys.readouterr().out.split())
    assert "RECOVERED, BUT RECORDS MAY BE WRONG" in text
    assert "Replaced 1 damaged record" in text
    assert "Restored 2 keys" in text
    (kept,) = json.loads((tmp_path / "new-report.json").read_text())["missing"]
    assert (kept["kind"], kept["count"]) == ("differing", 1)
    assert "offset 109 differs" in kept["details"][0]
    with BlockingRuntime.start(str(tmp_path / "new"), NO_CHECKSUMS) as runtime:
        values = [record.payload for record in runtime.storage.partition("orders", 0).records()]
    assert [it for it in range(WRITTEN) if values[it] != order(it)] == [BACKED_UP - 1]
