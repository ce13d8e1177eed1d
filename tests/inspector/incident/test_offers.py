"""The offers are few, come in the order of their use, and take no record out of service."""

import os
import time

import pytest
from support.rides import FIRST, SECOND, copy, expire, follow, translating, verdict_document, work

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db import sources
from inspect_db.cli.program import run
from inspect_db.incident import verdict


def read_after_retention(logs):
    """What a broker has after a pass of retention."""
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.retain("rides", 0)
        return {bytes(it.payload) for it in runtime.storage.partition("rides", 0).records()}


def make_old(logs):
    for path in logs.rglob("*"):
        os.utime(path, (time.time() - 8 * 86_400,) * 2)


def shorten_retention(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.alter_topic("rides", {"retention_bytes": 100})


def expire_head(logs):
    expire(logs, FIRST)


@pytest.mark.slow
@pytest.mark.parametrize("change", [make_old, shorten_retention, expire_head])
def test_no_offer_takes_a_record_out_of_service(logs, history, tmp_path, change):
    directory = copy(history / "old", tmp_path / "directory")
    change(logs)
    offers = verdict_document(directory, logs)["offers"]
    assert offers
    # A preview exits with 3 if its plan would lose records.
    follow({"way_out": [{"command": f"{it['command']} || [ $? -eq 3 ]"} for it in offers]})
    assert read_after_retention(directory) >= {b"ride-%d" % number for number in range(20)}


def test_an_old_copy_is_put_into_service_if_the_configuration_keeps_it(logs, history, tmp_path):
    directory = copy(history / "old", tmp_path / "directory")
    make_old(logs)
    (config := tmp_path / "broker.yaml").write_text("log_retention_hours: -1\n")
    with sources.open_source(str(directory)) as source:
        (offer,) = verdict.check_and_assess(
            source,
            settings={"log_retention_hours": -1},
            fill_from=[str(logs)],
            config_file=str(config),
        ).offers
    assert offer.command.endswith(f" --config {config} --execute")


def test_no_replacement_is_offered_while_the_broker_can_add_records(logs, history, tmp_path):
    directory = copy(history / "old", tmp_path / "directory")
    with BlockingRuntime.start(str(directory)):
        (offer,) = verdict_document(directory, logs)["offers"]
    assert (offer["kind"], offer["command"]) == ("newer_copy", None)


def test_the_offers_of_the_newest_copy_come_first(logs, history, tmp_path):
    newer = copy(logs, tmp_path / "newer")
    with BlockingRuntime.start(str(logs)) as runtime:
        work(runtime.storage, 30, 32)
        runtime.storage.delete_topic("carts")
    for copies in ([history / "old", newer], [newer, history / "old"]):
        offers = verdict_document(logs, *copies)["offers"]
        assert [it["copy"] for it in offers] == [str(newer), str(history / "old")]


@pytest.mark.slow
def test_a_backup_from_before_a_recovery_gets_one_offer_for_everything(logs, history, tmp_path):
    new = tmp_path / "new"
    with translating():
        assert run(["recover", str(logs), "-o", str(new)]) == 0
    with BlockingRuntime.start(str(new)) as runtime:
        runtime.storage.publish("rides", 0, [Record(payload=b"later")])
        runtime.storage.delete_topic("carts")
    (offer,) = verdict_document(new, history / "old")["offers"]
    assert (offer["kind"], offer["records"]) == ("other_history", 20 + 10 + 10)
    assert "unknown whether the directory has all its records" in offer["text"]
    assert "with new offsets" in offer["text"]
    assert "take a new backup" in offer["text"]
    assert 'The directory does not include "carts".' in offer["text"]
    follow({"way_out": [offer]})
    (saved,) = tmp_path.glob("*-from-copy-1")
    lines = {path.name: len(path.read_bytes().splitlines()) for path in saved.glob("*.jsonl")}
    assert lines == {"rides-0.jsonl": 20, "payments-0.jsonl": 10, "carts-0.jsonl": 10}


def test_a_backup_that_ends_before_the_log_begins_has_a_price(logs, history):
    for name in (FIRST, SECOND):
        (logs / name).unlink()
        (logs / name).with_suffix(".index").unlink()
        (logs / name).with_suffix(".crc").unlink()
    (logs / "rides/partition_0.start").unlink()
    (offer,) = verdict_document(logs, history / "old")["offers"]
    assert (offer["topic"], offer["records"]) == ("rides", 20)
    assert "they follow the newer records, and consumers reprocess them" in offer["text"]
