"""Accidents between the nights of a series, and the printed advice to its end, on real files."""

import copy as copying
import re
import shutil
import textwrap
from dataclasses import replace
from pathlib import Path

import pytest
from support.broker_process import BrokerProcess
from support.busy_days import Application
from support.group_storage import SETTINGS
from support.repairs import repair
from support.rides import bill, copy
from support.unchecked_stores import remove_checksums

from backup.series.nights import Nights, expand, run_printed, spare_processes
from cursus.backup.replace import replacement
from cursus.backup.series import checks
from cursus.backup.series.status import read_status
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.client.sync import Client
from cursus.evidence import confirm, directory
from cursus.formats.metadata.checkpoints import encode_hwm
from cursus.formats.record import Record
from cursus.layout import CHECKSUM_LIST, INTERNAL_TOPIC, JOURNAL, MANIFEST, segment_log
from inspect_db.cli.program import run

full_size = pytest.mark.full_size


@pytest.fixture(scope="module")
def five_days(tmp_path_factory):
    application = Application(tmp_path_factory.mktemp("five_days") / "data")
    application.work(5)
    return application


@pytest.fixture
def nights(tmp_path, monkeypatch):
    spare_processes(monkeypatch)
    monkeypatch.chdir(tmp_path)
    return Nights(tmp_path)


@pytest.fixture
def shop(five_days, nights):
    application = copying.deepcopy(five_days)
    application.log_dir = copy(five_days.log_dir, nights.log_dir)
    return application


@pytest.fixture
def without_checksums(shop):
    remove_checksums(shop.log_dir)


def list_copies(nights):
    """Return the options of `cursus repair` for the copies in the first printed verdict."""
    options = nights.list_commands()[0].removeprefix("inspect-db verdict ")
    return f"--log-dir {options.replace('--fill-from', '--from')}"


def lose_end(shop, topic):
    """Lose the last two records of a topic, and let a broker continue after a gap."""
    shop.cut(topic)
    shop.work(0)


@pytest.mark.slow
def test_thirty_nights_with_an_accepted_gap_and_then_a_second_loss(nights, shop, size):
    lose_end(shop, "carts")
    del shop.ledger["carts"][-2:]
    assert [nights.run(), nights.run(new_series=True)] == ["suspect", "good"]
    for _ in range(size(2, 30)):
        for _ in range(size(4, 1)):
            nights.age_files()
            shop.work()
        assert nights.run() == "good", nights.output
        assert len(nights.lines) <= 4
    assert shop.read("rides") == shop.ledger["rides"][-28:], "retention has kept a week"
    assert len(shop.read("prices")) < 2 * shop.day, "compaction has removed most records"

    lose_end(shop, "carts")
    assert nights.run() == "suspect"
    assert [it for it in nights.lines if "gap" in it] == [
        f"- carts/0 has a gap at offsets {size('50 to 51', '138 to 139')}."
    ]
    nights.repair("--accept-loss")  # for the gap that the series has accepted
    assert shop.read("carts") == shop.ledger["carts"]
    assert nights.run() == "good", nights.output
    assert "gap" not in nights.output


@pytest.mark.parametrize(
    ("topic", "accident", "arguments", "offsets"),
    [
        pytest.param("carts", "cut", (), "offsets 18 to 19", marks=full_size),
        ("prices", "remove", (1, ".log"), "offset 8"),
        ("prices", "remove", (1, ".*[gx]"), "offset 8"),  # the log and the index, not the marker
        pytest.param("rides", "remove", (0, ".log"), "offsets 0 to 3", marks=full_size),
        pytest.param("carts", "remove", (0,), "offsets 0 to 3", marks=full_size),
        pytest.param("prices", "cut", (), "offsets 18 to 19", marks=full_size),
        pytest.param("payments", "remove", (2,), "offsets 16 to 23", marks=full_size),
        pytest.param("rides", "remove", (-1, ".log"), "offsets 16 to 19", marks=full_size),
    ],
)
@pytest.mark.slow
def test_a_gap_stays_accepted_after_a_crash_and_more_work(
    nights, shop, topic, accident, arguments, offsets
):
    getattr(shop, accident)(topic, *arguments)
    shop.work(0)
    assert nights.run(new_series=True) == "good", nights.output
    assert nights.lines[1:] == [f"Accepted: {topic}/0 has a gap at {offsets}."]
    shop.work(3)
    with shop.segments(topic)[-1].open("ab") as log:
        log.write(b"\0\0\1")
    assert nights.run() == "unchecked", nights.output
    shop.work(0)
    assert nights.run() == "good", nights.output


@pytest.mark.parametrize(
    ("accident", "arguments", "reason"),
    [
        ("cut", ("rides", -2, 1), "rides/0 has a gap at offsets 17 to 19"),
        ("remove", ("rides", 0), "rides/0 has a gap at offsets 0 to 3"),
        ("change", (b"ride 1-1", b"ride 9-1"), "changed on disk: rides/0 at offset 1"),
        ("remove", ("prices", 1), "prices/0 is missing the last value of 1 key"),
    ],
)
@pytest.mark.slow
def test_an_accepted_gap_hides_no_other_damage(nights, shop, accident, arguments, reason):
    shop.cut("prices")
    lose_end(shop, "rides")
    assert nights.run(new_series=True) == "good"
    getattr(shop, accident)(*arguments)
    assert nights.run() == "suspect"
    assert reason in nights.output


@pytest.mark.slow
def test_only_a_repair_ends_a_gap_in_the_offsets_topic(nights, shop):
    with shop.running() as engine:
        for _ in range(3):
            for number in range(4):
                engine.partition(INTERNAL_TOPIC, number).roll()
                engine.compact(INTERNAL_TOPIC, number)
            for ride in engine.publish("rides", 0, [Record(payload=b"ride")] * 3):
                bill(engine, ride)
    marker = max(shop.log_dir.glob(f"{INTERNAL_TOPIC}/*.compacted-*"))
    for suffix in (".log", ".index"):
        marker.with_suffix("").with_suffix(suffix).unlink()
    shop.work(0)
    assert nights.run(new_series=True) == "suspect"
    nights.repair("--accept-loss")
    assert nights.run() == "good", nights.output


def test_no_new_series_begins_with_a_partition_that_applications_cannot_use(nights, shop):
    shop.remove("carts", 2)
    assert (nights.run(new_series=True), nights.names()) == ("suspect", "1.suspect")
    assert "skip from version 4 to 7" in nights.output
    assert "unknown" not in nights.output


@pytest.mark.slow
def test_a_backup_with_an_accepted_gap_fails_the_other_checks_but_restores(nights, shop):
    lose_end(shop, "carts")
    del shop.ledger["carts"][-2:]
    nights.run(new_series=True)
    backup = str(nights.folder / expand("1"))
    assert storage.main(["backup", "validate", "--log-dir", backup]) == 1
    assert run(["verdict", str(shop.log_dir), "--fill-from", backup]) == 4
    shop.remove("carts", 1)
    with replacement(str(shop.log_dir), backup, "archive") as checked:
        checked.execute()
    shop.work()
    assert {topic: shop.read(topic) for topic in shop.ledger} == shop.ledger
    assert nights.run() == "good", nights.output


@pytest.mark.slow
@pytest.mark.parametrize("new_series", [False, pytest.param(True, marks=full_size)])
def test_a_second_loss_comes_back_from_a_suspect_backup(nights, shop, new_series):
    nights.run()
    shop.work()
    lose_end(shop, "rides")
    del shop.ledger["rides"][-2:]
    for _ in range(3):
        shop.work()
        nights.run()
    lose_end(shop, "rides")
    nights.run()
    assert nights.names() == "1 2.suspect 4.suspect 5.suspect", "only 4 has the records"
    nights.run(new_series=new_series)
    assert ("could still restore 2 records" in nights.output) == new_series
    assert repair(f"{list_copies(nights)} --execute --accept-loss")[0] == 0
    assert shop.read("rides") == shop.ledger["rides"]


@pytest.mark.slow
@pytest.mark.usefixtures("without_checksums")
def test_a_changed_payload_comes_back_from_the_last_good_backup_alone(nights, shop):
    nights.run(30)
    shop.change(b"ride 1-1", b"ride 9-1")
    nights.run()
    printed = "\n".join(nights.lines).replace(str(nights.root), "")
    assert nights.run() == "suspect"
    nights.repair()
    assert (shop.read("rides"), nights.run(33)) == (shop.ledger["rides"], "good"), nights.output
    page = (Path(__file__).parents[3] / "docs" / "backup-reference.md").read_text("utf-8")
    assert textwrap.indent(printed, "    ") in page.replace("\n      ", " ")


@full_size
@pytest.mark.usefixtures("without_checksums")
def test_a_change_and_a_later_loss_are_repaired_together(nights, shop):
    nights.run()
    shop.change(b"ride 1-1", b"ride 9-1")
    shop.work()
    nights.run()
    lose_end(shop, "carts")
    nights.run()
    first, second = map(run_printed, nights.list_commands())
    assert "A recovery takes the backup's record" in " ".join(second.split())
    run_printed(re.search("inspect-db salvage .*", first)[0])
    saved = Path("saved/rides-0.jsonl")
    lines = saved.read_text().splitlines(keepends=True)
    (lines[1],) = Path("saved/differing/rides-0.jsonl").read_text().splitlines(keepends=True)
    saved.write_text("".join(lines))
    shop.log_dir = nights.root / "new"
    with BrokerProcess(shop.log_dir) as broker:
        run_printed(f"cursus restore saved --edited --execute --broker {broker.address}")
    assert {topic: shop.read(topic) for topic in shop.ledger} == shop.ledger


@pytest.mark.slow
def test_a_change_before_the_first_backup_fails_until_the_record_is_kept(nights, shop):
    shop.change(b"ride 1-1", b"ride 9-1")
    assert nights.run() == "suspect"
    assert "changed on disk: rides/0 at offset 1" in nights.output
    assert not re.search("missing|lost|lack", nights.output)
    run_printed(f"cursus keep-record {shop.log_dir} rides 0 1")
    for stays in (True, False):
        assert nights.run(keep=2) == "good", nights.output
        assert (nights.folder / expand("1.suspect")).exists() == stays


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [pytest.param(False, marks=full_size), True])
def test_the_original_comes_back_even_after_the_record_was_kept(nights, shop, is_kept):
    nights.run()
    shop.change(b"ride 1-1", b"ride 9-1")
    assert nights.run() == "suspect"
    assert len(nights.list_commands()) == 1
    if is_kept:
        run_printed(f"cursus keep-record {shop.log_dir} rides 0 1")
        assert nights.run() == "suspect"
        assert nights.run(new_series=True) == "good"
        assert "another version of 1 record" in nights.output
    assert repair(f"{list_copies(nights)} --execute")[0] == 0
    assert shop.read("rides") == shop.ledger["rides"]


@pytest.mark.slow
def test_keeping_a_record_is_not_enough_if_a_log_also_has_a_new_gap(nights, shop):
    lose_end(shop, "carts")
    shop.change(b"ride 1-1", b"ride 9-1")
    assert nights.run() == "suspect"
    assert "no new series is needed" not in nights.output
    run_printed(f"cursus keep-record {shop.log_dir} rides 0 1")
    assert nights.run() == "suspect"


@pytest.mark.slow
def test_keeping_a_record_is_not_enough_after_a_backup_with_other_damage(nights, shop):
    intact = copy(shop.log_dir, nights.root / "intact")
    shop.remove("carts", 1)
    assert nights.run() == "suspect"
    shutil.rmtree(shop.log_dir)
    intact.rename(shop.log_dir)
    shop.change(b"ride 1-1", b"ride 9-1")
    assert nights.run() == "suspect"
    assert "no new series is needed" not in nights.output
    run_printed(f"cursus keep-record {shop.log_dir} rides 0 1")
    assert nights.run() == "suspect"


# -- what only the log directory shows ---------------------------------------------------


def after_the_copy(nights, action):
    def make_backup(log_dir, target):
        backup = back_up(log_dir, target)
        action()
        return backup

    nights.options["make_backup"] = make_backup


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accident", "arguments", "reason"),
    [
        ("remove", ("rides", 2), "rides/0 has a gap at offsets 8 to 11"),
        ("change", (b"ride 1-1", b"ride 9-1"), "In the log directory, rides/partition_0_"),
        pytest.param("cut", ("rides",), "In the log directory, rides/", marks=full_size),
    ],
)
def test_damage_after_the_copy_makes_the_backup_suspect(nights, shop, accident, arguments, reason):
    nights.run()
    after_the_copy(nights, lambda: getattr(shop, accident)(*arguments))
    assert (nights.run(keep=1), nights.names()) == ("suspect", "1 2.suspect")
    assert reason in nights.output
    assert "inspect-db verdict /data --fill-from /backups" in nights.output
    nights.repair()
    assert shop.read("rides") == shop.ledger["rides"]


@pytest.mark.slow
def test_a_fault_that_no_second_look_confirms_fails_no_night(nights, shop, monkeypatch):
    """Each look finds another topic that the manifest does not declare yet."""
    monkeypatch.setattr(confirm, "RETRY_SECONDS", 0.001)
    looks, take_listing = [], directory.take_listing

    def list_beside_new_topic(*arguments, hold, **options):
        if hold:
            for path in shop.log_dir.glob("job-*"):
                shutil.rmtree(path)
            looks.append(shop.log_dir / f"job-{len(looks)}")
            looks[-1].mkdir()
            (looks[-1] / segment_log(0, 0)).touch()
        return take_listing(*arguments, hold=hold, **options)

    with BrokerProcess(shop.log_dir):
        nights.run()
        monkeypatch.setattr(directory, "take_listing", list_beside_new_topic)
        assert (nights.run(keep=1), nights.names()) == ("good", "2"), nights.output
    assert len(looks) == 8


@pytest.mark.slow
def test_a_deleted_file_that_only_the_broker_has_open_fails_the_night(nights, shop):
    with BrokerProcess(shop.log_dir) as broker, Client(broker.address) as client:
        nights.run()
        with client.transaction("till") as transaction:
            transaction.put("payments", "late")
        after_the_copy(nights, lambda: (broker.freeze(), (shop.log_dir / JOURNAL).unlink()))
        assert (nights.run(keep=1), nights.names()) == ("suspect", "1 2.suspect")
        broker.kill()
    assert f"The broker still has {JOURNAL} open" in nights.output


@pytest.mark.slow
def test_the_reasons_beside_a_running_broker_mention_no_crash(nights, shop):
    nights.run()
    (shop.log_dir / "carts" / "partition_0.hwm").write_bytes(encode_hwm(1))
    shop.change(b"ride 1-1", b"ride 9-1")
    shop.cut("rides")
    nights.options["make_backup"] = lambda *paths: replace(back_up(*paths), running=True)
    assert nights.run() == "suspect"
    assert "changed on disk" in nights.output
    assert "crash" not in nights.output


@pytest.mark.slow
@pytest.mark.parametrize("is_false_alarm", [True, pytest.param(False, marks=full_size)])
def test_the_guide_for_upgrades_tells_a_false_alarm_from_damage(nights, shop, is_false_alarm):
    nights.run()
    shop.work() if is_false_alarm else shop.remove("rides", 0)
    nights.run()
    good, suspect = (nights.folder / expand(name) for name in ("1", "2.suspect"))
    if is_false_alarm:
        (nights.folder / expand("2")).rename(suspect)
    Path("broker.yaml").write_text(f"log_dir: {shop.log_dir}\n")
    page = (Path(__file__).parents[3] / "CHANGELOG.md").read_text("utf-8")
    (command,) = re.findall(r'inspect-db verdict "\$\{suspect.*', page)
    for name, path in {"suspect": suspect, "good": good, "config": "broker.yaml"}.items():
        command = command.replace(f"${{{name}:?}}", str(path))
    assert run_printed(command).startswith("STARTS CLEAN") == is_false_alarm
    assert nights.run() == "suspect"
    assert [nights.run(new_series=True), nights.run()] == ["good", "good"]


# -- a backup that is damaged later ------------------------------------------------------


def damage_backup(shop, backup, pattern):
    """Delete the files that match, or change a payload."""
    if pattern == "payload":
        return shop.change(b"ride 1-1", b"ride 9-1", backup)
    assert [it.unlink() for it in list(backup.glob(pattern)) if it.is_file()]
    return None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "has_checksums"),
    [
        ("payload", False),
        ("**/*", True),
        pytest.param("payload", True, marks=full_size),
        pytest.param(MANIFEST, True, marks=full_size),
        pytest.param(CHECKSUM_LIST, True, marks=full_size),
        pytest.param("*/*0.log", True, marks=full_size),
    ],
)
def test_a_damaged_last_backup_fails_one_night(nights, shop, pattern, has_checksums):
    if not has_checksums:
        remove_checksums(shop.log_dir)
    assert [nights.run(), nights.run()] == ["good", "good"]
    damage_backup(shop, nights.folder / expand("2"), pattern)
    shop.work()
    assert (nights.run(keep=1), nights.names()) == ("failed", "1 2.damaged 3"), nights.output
    assert "FAILED: the backup 2 has changed since it was made" in nights.output
    assert not re.search("OK|Deleted|new-series", nights.output)
    assert (nights.run(keep=3), nights.names()) == ("good", "1 2.damaged 3 4")
    with replacement(str(shop.log_dir), str(nights.folder / expand("3")), "archive") as checked:
        checked.execute()
    assert {topic: shop.read(topic) for topic in shop.ledger} == shop.ledger


@pytest.mark.slow
@pytest.mark.parametrize(
    ("earlier", "pattern", "accident", "arguments"),
    [
        (2, "rides/*", "remove", ("rides", 0)),  # only the older backup shows the loss
        (1, MANIFEST, "remove", ("rides", 0)),  # only the damaged one does
        pytest.param(1, "payload", "change", (b"ride 3-1", b"ride 8-1"), marks=full_size),
        pytest.param(2, "payload", "change", (b"ride 1-1", b"ride 8-1"), marks=full_size),
    ],
)
@pytest.mark.usefixtures("without_checksums")
def test_a_damaged_last_backup_hides_no_loss(nights, shop, earlier, pattern, accident, arguments):
    for _ in range(earlier):
        nights.run()
    damage_backup(shop, nights.folder / expand(str(earlier)), pattern)
    getattr(shop, accident)(*arguments)
    assert nights.run() == "suspect", nights.output
    if earlier == 1:  # otherwise the intact backup is enough, and the verdict reads no other
        assert "no longer matches its checksum list" in read_verdict(nights)
    nights.repair()
    assert shop.read("rides") == shop.ledger["rides"]


@full_size
def test_a_backup_without_its_manifest_restores_a_partition_that_has_lost_all_files(nights, shop):
    nights.run()
    damage_backup(shop, nights.folder / expand("1"), MANIFEST)
    for path in shop.log_dir.glob("rides/*.*"):
        path.unlink()
    assert nights.run() == "suspect"
    nights.repair()
    assert shop.read("rides") == shop.ledger["rides"]


@full_size
def test_a_good_night_does_not_read_the_last_backup_twice(nights, shop, monkeypatch):
    monkeypatch.delattr(checks, "find_change")
    assert [nights.run(), nights.run()] == ["good", "good"]


def read_verdict(nights):
    return " ".join(run_printed(nights.list_commands()[0]).split())


# -- what an operator has changed --------------------------------------------------------


@pytest.mark.slow
def test_a_deleted_topic_is_named_and_comes_back_from_the_named_backup(nights, shop):
    nights.run()
    with shop.running() as broker:
        broker.delete_topic("carts")
    assert nights.run() == "good"
    assert 'Deleted or truncated since the last good backup: "carts".' in nights.lines
    assert "mount" not in nights.output
    offered = re.search(r"inspect-db salvage .* -o (.*)", run_printed(nights.list_commands()[0]))
    run_printed(offered[0])
    with BrokerProcess(shop.log_dir) as broker:
        run_printed(f"cursus restore {offered[1]} --execute --broker {broker.address}")
    assert shop.read("carts") == shop.ledger["carts"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topics", "records"), [("rides", 0), pytest.param("rides", 30, marks=full_size), ("a b", 2)]
)
def test_a_recreated_topic_is_named_and_counted(nights, topics, records):
    def create(tag, count):
        with BlockingRuntime.start(str(nights.log_dir), SETTINGS) as runtime:
            for topic in topics.split():
                if topic in runtime.storage.topics:
                    runtime.storage.delete_topic(topic)
                runtime.storage.create_topic(topic, {"partitions": 1})
                for _ in range(count):
                    runtime.storage.publish(topic, 0, [Record(payload=tag)])

    create(b"the first life", 5)
    nights.run()
    create(b"again", records)
    for named in (topics.split(), []):
        assert nights.run() == "good"
        assert re.findall(r'"(\w+)"', nights.output) == named
        assert read_status(nights.folder, 0).removed_topics == len(named)


@pytest.mark.slow
def test_a_topic_whose_records_may_all_have_expired_is_not_named(nights, shop):
    nights.run()
    shop.work(2)
    with shop.running() as broker:
        broker.alter_topic("rides", {"retention_bytes": 1})
        broker.retain("rides", 0)
    assert (nights.run(), len(nights.lines)) == ("good", 2), nights.output


@pytest.mark.slow
def test_a_broker_on_an_empty_volume_raises_the_question_of_the_mount(nights, shop):
    nights.run()
    shop.log_dir.rename("volume")
    stray = Application(shop.log_dir)
    stray.day = 50
    stray.work()
    for _ in range(2):
        assert nights.run(keep=1) == "suspect"
        assert "Is the right volume mounted?" in nights.output
        assert "only --new-series" not in nights.output
    assert "Is the right volume mounted?" in read_verdict(nights)
    shop.log_dir.rename("hidden")
    Path("volume").rename(shop.log_dir)
    assert nights.run(new_series=True) == "good"
    assert "may have records that the log directory lacks" in nights.output
    assert "mounted" not in read_verdict(nights)
