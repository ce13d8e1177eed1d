"""``records.appended_at`` against a ledger, before and after a recovery."""

import os
from itertools import count

import pytest
from campaigns.times import query_times
from support.later_storage import write_upgraded_directory
from support.rides import bill, copy, zero
from support.timed_stores import START, TimedStore

from cursus import layout
from cursus.formats.record import Record
from inspect_db.cli.program import run


def fill(store):
    """Return the second of each value. The clock jumps in both directions."""
    ledger, seconds = {}, (it * 7919 % 1000 for it in count(1))

    def note(*values):
        store.second = next(seconds)
        ledger.update(dict.fromkeys(values, START + store.second))

    def publish(topic, *values, key=b""):
        note(*values)
        storage.publish(topic, 0, [Record(key=key, payload=it.encode()) for it in values])

    with store.running() as storage:
        special = {"carts": {"event_sourcing": True}, "prices": {"cleanup_policy": "compact"}}
        for topic in ("rides", "payments", *special):
            storage.create_topic(topic, {"partitions": 1, **special.get(topic, {})})
        publish("rides", "ride-000", "ride-001")
        storage.truncate_topic("rides", 1)  # the same bytes return to the same offsets
        for number in range(0, 320, 8):
            if number % 80 == 0:
                storage.partition("rides", 0).roll()
            publish("rides", *(f"ride-{number + it:03}" for it in range(8)))
        storage.register_group("billing", "rides", 1)
        for ride in range(3):
            note(f"pay-{ride}")
            bill(storage, ride)
        for it in (b"a-1", b"b-1", b"a-2", b"a-3", b"b-2"):
            note(it.decode())
            event = Record(key=it[:1], payload=it, aggregate_version=int(it[2:]))
            storage.append_event("carts", 0, event)
        storage.aggregates("carts", 0).save_snapshot(b"b", 2, b"state")
        for number, key in enumerate("axxxbxxxcx"):
            publish("prices", f"price-{number}", key=key.encode())
        storage.partition("prices", 0).roll()
        assert storage.compact("prices", 0).records_removed == 6
    return without(ledger, *(f"price-{it}" for it in (1, 2, 3, 5, 6, 7)))


def without(ledger, *values):
    return {value: second for value, second in ledger.items() if value not in values}


def read_by_value(log_dir):
    found = query_times(log_dir, "topic, cast(payload as text)").items()
    return {it: at for (topic, it), at in found if topic != layout.INTERNAL_TOPIC and "-" in it}


def change(path, old, new):
    path.write_bytes(path.read_bytes().replace(old, new))


@pytest.mark.slow
def test_times_survive_a_truncation_compaction_and_a_clock_that_goes_back(tmp_path):
    assert fill(TimedStore(tmp_path)) == read_by_value(tmp_path)


@pytest.mark.slow
def test_a_recovery_carries_each_known_time_to_its_new_offset(tmp_path):
    ledger = fill(TimedStore(logs := tmp_path / "logs"))
    backup = copy(logs, tmp_path / "backup")
    first, second, third, active = (f"rides/{layout.segment_log(0, 80 * it)}" for it in range(4))
    carts, prices, payments = (
        f"{it}/{layout.segment_log(0, 0)}" for it in ("carts", "prices", "payments")
    )
    for root in (logs, backup):
        change(root / first, b"ride-010", b"ride-01x")  # left out
        change(root / carts, b"a-2", b"a-x")  # a-3 is held back
        change(root / payments, b"pay-2", b"pay-x")  # the journal has it
        change(root / active, b"ride-300", b"ride-3x0")
        with (root / active).with_suffix(".crc").open("r+b") as file:
            os.pwrite(file.fileno(), bytes(4), 12 * 60 + 8)  # as keep-record does
            file.truncate(12 * 79)
    change(logs / prices, b"price-4", b"price-x")
    for suffix in (".log", ".crc"):  # only the backup has these times
        (logs / second).with_suffix(suffix).unlink()
    zero(logs / third, 5, 75)
    (backup / third).with_suffix(".crc").unlink()  # only the directory has these
    new = tmp_path / "new"
    options = ["-o", str(new), "--fill-from", str(backup), "--allow-missing"]
    assert run(["recover", str(logs), *options]) == 0
    kept = without(ledger, "ride-010", "ride-300", "a-2", "a-3")
    assert read_by_value(new) == kept | {"ride-3x0": None, "ride-319": None}


@pytest.mark.slow
def test_a_backup_replaces_lost_checksum_files_of_the_same_history(tmp_path):
    ledger = fill(store := TimedStore(logs := tmp_path / "logs"))
    with store.running():
        store.write(1)
    backup = copy(logs, tmp_path / "backup")
    with store.running() as storage:
        storage.truncate_topic("orders", 1)
        store.second = 2
        storage.publish("orders", 0, [Record(payload=b"1-0")])  # the same bytes, but later
    for path in logs.glob("*/*.crc"):
        path.unlink()
    zero(logs / "rides" / layout.segment_log(0, 80), 5, 75)
    assert run(["recover", str(logs), "-o", str(tmp_path / "new"), "--fill-from", str(backup)]) == 0
    assert read_by_value(tmp_path / "new") == ledger | {"1-0": None}


@pytest.mark.slow
def test_a_recovery_keeps_the_time_that_upstream_stores_in_a_record(tmp_path):
    logs, new = write_upgraded_directory(tmp_path / "logs"), tmp_path / "new"
    assert run(["recover", str(logs), "-o", str(new), "--allow-missing"]) == 0
    times = query_times(new)
    assert (times["parcels", 0, 0], times["parcels", 0, 9]) == (None, 1_793_000_000)
