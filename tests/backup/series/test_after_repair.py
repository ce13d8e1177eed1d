"""A series goes on after a rebuild, deletes no only copy, and puts back what it finds later."""

import os
import shutil

import pytest
from support.busy_days import Application
from support.repairs import overwrite, repair
from support.rides import copy, verdict_document

from backup.series.nights import Nights, expand, spare_processes
from cursus.formats.record import Record
from cursus.layout import INTERNAL_TOPIC, JOURNAL
from inspect_db.salvage import salvage_with_report

pytestmark = pytest.mark.slow


@pytest.fixture
def nights(tmp_path, monkeypatch):
    spare_processes(monkeypatch)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return Nights(tmp_path)


@pytest.fixture
def shop(nights):
    """The first night has three days of four records each."""
    shop = Application(nights.log_dir)
    shop.work(3)
    assert nights.run() == "good"
    return shop


def zero_record(shop, topic, segment):
    """Hit the first record of a segment."""
    overwrite(shop.segments(topic)[segment], 8, bytes(30))


def lose_end(shop, topic, segments=1):
    """Only an index shows that the log was longer."""
    for _ in range(segments):
        shop.remove(topic, -1, ".[lc]*")
    for path in shop.log_dir.glob(f"{topic}/*.hwm"):
        path.unlink()


def lose_groups(shop):
    shutil.rmtree(shop.log_dir / INTERNAL_TOPIC)
    (shop.log_dir / JOURNAL).unlink()


def lose_last_commits(shop):
    log = max(shop.segments(INTERNAL_TOPIC), key=os.path.getsize)
    overwrite(log, log.stat().st_size - 900, bytes(900))
    (shop.log_dir / JOURNAL).unlink()


def give_up(options="--no-backups"):
    status, said = repair(f"--log-dir data {options} --execute --accept-loss")
    assert status == 0, said


def assert_clean(nights):
    document = verdict_document(nights.log_dir, nights.folder)
    found = document["verdict"], document["data_may_be_missing"], document["remedy"]
    assert found == ("starts_clean", False, "none"), document


def read_all(shop):
    return {topic: shop.read(topic) for topic in ("rides", "carts", "payments")}


@pytest.mark.parametrize(
    ("accident", "is_kept"),
    [
        (lambda shop: zero_record(shop, "rides", 3), False),
        (lambda shop: lose_end(shop, "rides"), False),
        (lambda shop: zero_record(shop, "carts", 3), True),  # the later events are held back
        (lose_groups, False),
        (lose_last_commits, False),
        (lambda shop: overwrite(shop.log_dir / JOURNAL, 100, bytes(30)), False),
    ],
    ids=["record", "end", "event", "groups", "commits", "journal"],
)
def test_the_night_after_the_printed_repair_is_good(nights, shop, accident, is_kept):
    shop.work(2)
    accident(shop)
    assert nights.run() == "suspect"
    nights.repair("--accept-loss")
    assert_clean(nights)
    with shop.running() as storage:
        (offset,) = storage.publish("rides", 0, [Record(payload=b"late")])
        storage.commit_offsets("billing", "rides", {0: offset + 1})
        version = storage.aggregates("carts", 0).version(b"cart-0") + 1
        event = Record(key=b"cart-0", payload=b"new", event_type=b"A", aggregate_version=version)
        storage.append_event("carts", 0, event)
    assert_clean(nights)
    assert nights.run(keep=1) == "good", nights.output
    assert nights.names() == ("3 series-3" if is_kept else "3")
    assert ("Moved 2.suspect to /backups/series-3" in nights.output) == is_kept
    assert (nights.run(keep=1), len(nights.lines)) == ("good", 3), nights.output


@pytest.mark.parametrize(
    "accident",
    [
        lambda shop: zero_record(shop, "rides", 1),
        lambda shop: lose_end(shop, "rides", 2),
        lambda shop: shutil.rmtree(shop.log_dir / "rides"),
        lambda shop: zero_record(shop, "carts", 1),
        lambda shop: (shop.remove("payments", 1), (shop.log_dir / JOURNAL).unlink()),
    ],
    ids=["record", "jump", "topic", "events", "transactions"],
)
def test_a_backup_that_the_repair_has_not_seen_puts_the_records_back(nights, shop, accident):
    before = read_all(shop)
    accident(shop)
    give_up()
    assert read_all(shop) != before
    report = salvage_with_report("data", "saved")
    assert report.complete
    assert any(it.given_up for it in report.partitions)
    assert not report.incomplete_transactions
    damaged = (it for it in report.partitions if it.topic != "prices")
    assert {gap.reason for it in damaged for gap in it.gaps} <= {"given_up"}

    assert verdict_document(nights.log_dir, nights.folder)["remedy"] == "rebuild"
    assert (nights.run(keep=1), nights.names()) == ("unchecked", "1 2.unchecked")
    nights.repair()
    assert read_all(shop) == before
    assert_clean(nights)
    assert (nights.run(keep=1), nights.names()) == ("good", "3"), nights.output


def test_events_whose_versions_are_taken_stay_in_a_backup_that_is_kept(nights, shop):
    zero_record(shop, "carts", 1)
    give_up()
    shop.work()
    events = shop.read("carts")
    assert_clean(nights)
    assert (nights.run(keep=1), nights.names()) == ("good", "2 series-2"), nights.output
    kept = nights.folder / "series-2030-01-02T030000Z" / expand("1")
    (offer,) = verdict_document(nights.log_dir, kept)["offers"]
    assert '4 records of "carts", which a repair has given up' in offer["text"]
    said = repair(f"--log-dir data --from {kept} --execute")[1]
    assert said.startswith("NOTHING TO REPAIR")
    assert ('4 records of "carts"' in said, "inspect-db salvage" in said) == (True, True), said
    assert shop.read("carts") == events


@pytest.mark.parametrize("is_suspect", [False, True])
def test_a_backup_puts_back_a_start_that_was_given_up(nights, shop, is_suspect):
    shop.remove("rides", 0)
    if is_suspect:
        assert nights.run() == "suspect"
    give_up()
    assert nights.run(day=3, keep=1) == "unchecked", nights.output
    assert repair("--log-dir data --from backups --execute")[0] == 0
    assert shop.read("rides") == shop.ledger["rides"]
    assert nights.run(day=4, keep=1) == "good", nights.output


def lose_first_events(shop):
    """The rebuild holds back the events that are left, so the log has only loss records."""
    shop.work()
    while len(shop.segments("carts")) > 1:
        shop.remove("carts", 0)


@pytest.mark.parametrize(
    ("accident", "options"),
    [
        (lose_first_events, "--from backups"),
        (lose_first_events, "--no-backups"),
        (lambda shop: shutil.rmtree(shop.log_dir / "carts"), "--no-backups"),
    ],
    ids=["refused", "start", "topic"],
)
def test_loss_records_do_not_prove_that_a_backup_has_the_same_topic(
    nights, shop, accident, options
):
    backed_up = list(shop.ledger["carts"])
    accident(shop)
    give_up(options)
    assert_clean(nights)
    said = repair("--log-dir data --from backups --execute")[1]
    assert ("NOTHING TO REPAIR" in said, "--same-topic=carts" in said) == (True, True), said
    assert (nights.run(keep=1), nights.names()) == ("good", "2 series-2"), nights.output
    assert nights.run(keep=1) == "good", nights.output
    assert shop.read("carts") == []
    kept = nights.folder / "series-2030-01-02T030000Z" / expand("1")
    status, said = repair(f"--log-dir data --from {kept} --same-topic=carts --execute")
    assert (status, shop.read("carts")) == (0, backed_up), said
    assert nights.run(keep=1) == "good", nights.output


def test_a_backup_of_another_history_gives_nothing(nights, shop):
    other = Application(copy(shop.log_dir, nights.root / "other"))
    other.day = 50
    other.work(2)
    shop.work(2)
    lose_end(shop, "rides")
    give_up()
    assert "NOTHING TO REPAIR" in repair("--log-dir data --from other --execute")[1]
    assert shop.read("rides") == shop.ledger["rides"][:16]


def test_a_group_that_has_passed_the_restored_records_is_named(nights, shop):
    with shop.running() as storage:
        storage.register_group("audit", "rides", 1)
    zero_record(shop, "rides", 1)
    give_up()
    with shop.running() as storage:
        storage.commit_offsets("audit", "rides", {0: 9})
    status, said = repair("--log-dir data --from backups --execute")
    assert (status, '"audit"' in said, "billing" in said) == (0, True, False), said


def test_an_older_backup_repairs_a_rebuilt_segment(nights, shop):
    shop.work()
    zero_record(shop, "rides", 3)
    give_up("--from backups")
    shop.change(b"ride 3-1", b"ride 9-1")
    assert repair("--log-dir data --from backups --execute")[0] == 0
    assert shop.read("rides") == [it for it in shop.ledger["rides"] if it != b"ride 4-0"]


def test_a_second_rebuild_reports_only_its_own_loss(nights, shop):
    """The first loss takes the record of a transaction, and leaves its marker."""
    shop.work(2)
    zero_record(shop, "payments", 0)
    lose_end(shop, "rides")
    (shop.log_dir / JOURNAL).unlink()
    give_up()
    shop.work(0)
    zero_record(shop, "payments", 3)
    report = salvage_with_report("data", "saved")
    assert [(it.topic, gap.first) for it in report.partitions for gap in it.lost] == [
        ("payments", 24)
    ]
    assert [it.epoch for it in report.incomplete_transactions if it.certainty == "certain"] == [12]
    give_up()
    payments = [it for it in shop.read("payments") if it.startswith(b"pay-")]
    assert payments == [b"pay-%d" % it for it in range(20) if it not in {0, 12}]
