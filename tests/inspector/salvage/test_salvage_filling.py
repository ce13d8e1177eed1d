"""A salvage with copies, and the positions of groups, compared with what an application did."""

import gzip
import json
import random
import shutil
import struct
import tarfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from campaigns.incidents import history
from msgspec.structs import replace
from server.running import RunningBroker
from support.unchecked_stores import remove_checksums

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.client import sync
from cursus.formats.consumer_offsets.keys import group_key, offset_key, partition_of
from cursus.formats.record import Record, decode, encode_frame
from inspect_db import bootstrap
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

RIDES, PAYMENTS, CARTS = (
    f"{topic}/{layout.segment_log(0, 0)}" for topic in ("rides", "payments", "carts")
)
GROUPS = {"billing": "rides", "notify": "rides", "map": "gps"}


@dataclass
class Ledger:
    """What the application wrote to each topic, and how many records each group has read."""

    root: Path
    values: dict = field(default_factory=lambda: {"rides": [], "payments": [], "gps": []})
    read: dict = field(default_factory=lambda: dict.fromkeys(GROUPS, 0))


def run_billing(client, ledger, numbers):
    """Bill each ride exactly once. The last rides and positions stay unread."""
    for number in numbers:
        with sync.Producer(client) as producer:
            for topic in ("rides", "gps"):
                producer.put(topic, value := f"{topic} {number} " + "x" * 60, key=f"k{number}")
                ledger.values[topic].append(value)
        store, cart = sync.EventStore(client, "carts"), f"cart-{number % 3}"
        store.append(cart, f"carts {number}", version=number // 3 + 1)
        store.save_snapshot(cart, f"state-{number}", version=number // 3 + 1)
        ledger.values.setdefault("carts", []).append(f"carts {number}")
    for group, topic in GROUPS.items():
        with sync.Consumer(client, topic, group=group, commit=None) as consumer:
            while ledger.read[group] < len(ledger.values[topic]) - 2:
                record = consumer.get(30)
                ledger.read[group] += 1
                if group == "billing":
                    bill(client, consumer, record)
                    ledger.values["payments"].append(f"paid {record.value.decode()}")
                else:
                    consumer.commit({0: record.offset + 1})


def bill(client, consumer, ride):
    with client.transaction("billing-1", consumer=consumer) as transaction:
        transaction.put("payments", b"paid " + ride.value, key=ride.key)


@pytest.fixture(scope="module")
def ledger(tmp_path_factory):
    """``backup`` is a copy of ``logs`` after 24 of 33 rides."""
    found = Ledger(tmp_path_factory.mktemp("application"))
    for numbers in (range(24), range(24, 33)):
        broker = RunningBroker(found.root / "logs")
        with broker, sync.Client(f"127.0.0.1:{broker.port}") as client:
            for topic in ("rides", "payments", "gps", "carts"):
                client.create_topic(topic, 1, event_sourcing=topic == "carts")
            run_billing(client, found, numbers)
        if not numbers.start:
            history.put(history.copy_of(found.root / "logs"), found.root / "backup")
    return found


@pytest.fixture
def logs(ledger, tmp_path):
    history.put(history.copy_of(ledger.root / "logs"), tmp_path / "logs")
    return tmp_path / "logs"


def zero(path, start, size):
    with path.open("r+b") as file:
        size = min(size, path.stat().st_size - start)
        file.seek(start)
        file.write(bytes(size))


def read_frames(path):
    data, at = path.read_bytes(), 0
    while at < len(data):
        end = at + 4 + struct.unpack_from(">I", data, at)[0]
        yield at, end, decode(data[at + 4 : end])
        at = end


def destroy(path, *offsets):
    """Zero the records with these offsets."""
    for start, end, record in list(read_frames(path)):
        if record.offset in offsets:
            zero(path, start, end - start)


def find_offsets_log(logs, key):
    return logs / layout.INTERNAL_TOPIC / layout.segment_log(partition_of(key, 4), 0)


def find_commits(logs, group):
    """The file with the commits of a group, and their offsets in it."""
    key = offset_key(group, GROUPS[group])
    path = find_offsets_log(logs, key)
    return path, [record.offset for _, _, record in read_frames(path) if record.key == key.encode()]


def save(logs, *copies):
    """The report, and the values of each topic."""
    folder = logs.parent / "saved"
    shutil.rmtree(folder, ignore_errors=True)
    report = salvage_with_report(str(logs), str(folder), fill_from=list(map(str, copies)))
    values = {}
    for item in report.partitions:
        lines = (folder / item.file).read_bytes().splitlines() if item.records else []
        values.setdefault(item.topic, []).extend(json.loads(line)["value"] for line in lines)
    return report, values


def get_positions(report):
    return {
        item.group: item.offsets.get(item.topic, {}).get(0, 0)
        for item in report.groups_with_exact_offsets
        if item.group in GROUPS
    }


def get_partition(report, topic):
    return next(item for item in report.partitions if item.topic == topic)


# -- filling -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(every=20)
@pytest.mark.parametrize("seed", range(200))
def test_damage_that_the_backup_covers_loses_nothing(ledger, logs, seed):
    rng = random.Random(seed)
    covered = [it for it in sorted((ledger.root / "backup").rglob("*.log")) if it.stat().st_size]
    for path in rng.sample(covered, 2):
        size = min(rng.choice([300, 512, 1024]), path.stat().st_size)
        start = rng.randrange(max(path.stat().st_size - size - 300, 1))
        zero(logs / path.relative_to(ledger.root / "backup"), start, size)
    report, values = save(logs, ledger.root / "backup")
    assert values == ledger.values
    assert get_positions(report) == ledger.read
    assert [item for item in report.partitions if not item.complete] == []
    assert report.has_all_positions


@pytest.mark.slow
def test_each_range_names_its_origin_and_the_rest_stays_lost(ledger, logs, capsys):
    first = shutil.copytree(ledger.root / "backup", logs.parent / "first")
    destroy(first / RIDES, 6)
    with tarfile.open(second := logs.parent / "second.tar.gz", "w:gz", compresslevel=1) as archive:
        archive.add(
            ledger.root / "backup/rides", "rides", filter=lambda it: None if it.size > 1e6 else it
        )
    destroy(logs / RIDES, 5, 6, 7, *range(22, 27))
    report, values = save(logs, first, second)
    assert [(it.first, it.last, it.origin) for it in get_partition(report, "rides").filled] == [
        (5, 5, str(first)),
        (6, 6, f"{second}/rides"),
        (7, 7, str(first)),
        (22, 23, str(first)),
    ]
    assert [(gap.first, gap.last) for gap in get_partition(report, "rides").lost] == [(24, 26)]
    assert values["rides"] == ledger.values["rides"][:24] + ledger.values["rides"][27:]
    assert run(["salvage", str(logs), "-o", f"{logs}-out", "--fill-from", str(first)]) == 3
    assert f"filled offsets 22 to 23 from {first}" in capsys.readouterr().err


def test_markers_are_not_counted_as_filled_records(ledger, logs):
    destroy(logs / PAYMENTS, *range(3, 9))
    report, values = save(logs, ledger.root / "backup")
    assert [(it.first, it.last, it.records) for it in get_partition(report, "payments").filled] == [
        (3, 8, 3)
    ]
    assert (values, report.complete) == (ledger.values, True)


@pytest.mark.slow
@pytest.mark.parametrize("accident", ["cut", "zeros", "zeros without a checkpoint"])
def test_the_end_of_a_log_is_filled(ledger, logs, accident):
    path = logs / RIDES
    size = path.stat().st_size
    if accident == "cut":
        path.write_bytes(path.read_bytes()[: size - 700])
    else:
        zero(path, size - 700, 700)
    if "checkpoint" in accident:
        (logs / "rides" / layout.hwm_file_name(0)).write_text("3")
    report, values = save(logs, ledger.root / "logs")
    assert (values, report.losses) == (ledger.values, ())


@pytest.mark.slow
def test_a_copy_that_goes_further_adds_nothing_but_is_named(ledger, tmp_path):
    older = shutil.copytree(ledger.root / "backup", tmp_path / "logs")
    report, values = save(older, ledger.root / "logs")
    assert values["rides"] == ledger.values["rides"][:24]
    assert f"{ledger.root / 'logs'} implies 33" in get_partition(report, "rides").problems[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "reason"),
    [("truncated", "lifecycle epoch 1, not 2"), ("created again", "another record at offset")],
)
def test_an_earlier_life_of_the_topic_fills_nothing(ledger, logs, change, reason):
    with RunningBroker(logs) as broker, sync.Client(f"127.0.0.1:{broker.port}") as client:
        if change == "truncated":
            client.truncate_topic("gps", client.topic("gps").revision)
        else:
            client.delete_topic("gps")
            client.create_topic("gps", 1)
        with sync.Producer(client) as producer:
            for number, value in enumerate(ledger.values["gps"][:10]):
                producer.put("gps", value, key=f"k{number}")
    destroy(logs / "gps" / layout.segment_log(0, 0), 4, 5)
    remove_checksums(logs)
    report, values = save(logs, ledger.root / "backup")
    assert (len(values["gps"]), get_partition(report, "gps").filled) == (8, ())
    assert reason in get_partition(report, "gps").fill_refusals[0]


def test_without_a_neighbour_another_partition_or_the_definition_shows_the_same_log(tmp_path):
    with BlockingRuntime.start(str(logs := tmp_path / "logs")) as runtime:
        for topic, count in (("one", 1), ("two", 2)):
            runtime.storage.create_topic(topic, {"partitions": count})
            for partition in range(count):
                runtime.storage.publish(topic, partition, [Record(payload=b"v%d" % partition)])
    history.put(history.copy_of(logs), tmp_path / "backup")
    for topic in ("one", "two"):
        (logs / topic / layout.segment_log(0, 0)).unlink()
    report, values = save(logs, tmp_path / "backup")
    assert (values, report.losses) == ({"one": ["v0"], "two": ["v0", "v1"]}, ())


def read_remaining_values(live, ledger):
    """The acknowledged values of each topic that the undamaged directory ``live`` still has."""
    with BlockingRuntime.start(str(live)):
        pass  # a start completes the commits that the workload has left unfinished
    acknowledged = {value for _topic, _partition, _key, value, _version in ledger}
    return {
        topic: [
            record.payload.decode()
            for path in sorted(live.glob(f"{topic}/*.log"))
            for _, _, record in read_frames(path)
            if record.payload in acknowledged
        ]
        for topic in history.TOPICS
    }


@pytest.mark.slow
@pytest.mark.sample(every=20)
@pytest.mark.parametrize("seed", range(40))
def test_nothing_expired_or_compacted_comes_back(tmp_path, seed):
    lived, rng = history.run_workload(seed, tmp_path / "live"), random.Random(seed)
    copies = [tmp_path / f"copy{number}" for number in range(len(lived.copies) + 1)]
    for files, path in zip([*lived.copies, lived.files], copies, strict=True):
        history.put(files, path)
    history.put(lived.files, logs := tmp_path / "logs")
    for topic in ("clicks", "prices", "orders", "carts"):
        paths = [it for it in sorted(logs.glob(f"{topic}/*.log")) if it.stat().st_size]
        if not paths:
            continue
        path = rng.choice(paths)
        if len(list(logs.glob(f"{topic}/{path.name[:12]}*.log"))) > 1 and rng.random() < 0.3:
            path.unlink()
        else:
            start, end, _ = rng.choice(list(read_frames(path)))
            zero(path, start, end - start + 40)
    report, values = save(logs, *copies[1:])
    assert values == read_remaining_values(tmp_path / "live", lived.ledger)
    # In a compacted log, the damage can make a gap that compaction has left look like a loss.
    incomplete = {
        it.topic
        for it in report.partitions
        if it.has_certain_loss or it.doubtful or it.unresolved_differences or it.skipped
    }
    assert incomplete <= {"prices"}


def test_a_topic_keeps_the_partitions_that_an_older_manifest_lacks(logs):
    manifest = (logs / layout.MANIFEST).read_bytes()
    with RunningBroker(logs) as broker, sync.Client(f"127.0.0.1:{broker.port}") as client:
        client.alter_topic("gps", 3)
    (logs / layout.MANIFEST).write_bytes(manifest)
    assert {it.topic: it.definition.partitions for it in save(logs)[0].topics}["gps"] == 3
    expected = bootstrap.plan(str(logs)).expectations
    assert {it.topic: it.partitions for it in expected.topics}["gps"] == 3


# -- positions ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(every=15)
@pytest.mark.parametrize("seed", range(300))
def test_a_saved_position_is_the_true_one(ledger, logs, seed):
    rng = random.Random(seed)
    files = [*sorted(logs.glob(f"{layout.INTERNAL_TOPIC}/*.log")), logs / layout.JOURNAL]
    path = rng.choice([path for path in files if path.stat().st_size])
    start = rng.choice([rng.randrange, lambda size: max(size - 400, 0)])(path.stat().st_size)
    if seed % 4:
        zero(path, start, 512)
    else:
        path.write_bytes(path.read_bytes()[:start])
    report, _ = save(logs)
    assert get_positions(report).items() <= ledger.read.items()
    assert all(
        bool(item.inexact_reason) != (item in report.groups_with_exact_offsets)
        for item in report.groups
    )
    assert not any(item.offsets for item in report.groups if item.inexact_reason)
    for group, topic in GROUPS.items():
        own = {find_offsets_log(logs, key) for key in (group_key(group), offset_key(group, topic))}
        assert group in get_positions(report) or path in {*own, logs / layout.JOURNAL}


def test_later_commits_prove_all_positions(ledger, logs, capsys):
    path, offsets = find_commits(logs, "map")
    destroy(path, offsets[5], offsets[6])
    report, _ = save(logs)
    assert (get_positions(report), report.offsets_replayed) == (ledger.read, False)
    assert run(["salvage", str(logs), "-o", f"{logs}-out"]) == 0
    assert capsys.readouterr().err.splitlines()[-1].startswith("SAVED COMPLETELY")


@pytest.mark.slow
def test_a_group_without_its_last_commit_is_named(ledger, logs, capsys):
    path, offsets = find_commits(logs, "map")
    destroy(path, offsets[-1])
    assert run(["salvage", str(logs), "-o", f"{logs}-out"]) == 0
    *said, last = capsys.readouterr().err.splitlines()
    assert "COMPLETELY" not in last
    assert "not the consumer offsets of" in last
    assert any("no consumer offsets are saved" in line and "map" in line for line in said)
    report, _ = save(logs)
    assert (get_positions(report).get("map"), get_positions(report)["billing"]) == (None, 31)
    assert get_positions(save(logs, ledger.root / "logs")[0]) == ledger.read


def test_offsets_from_an_older_backup_are_never_exact(ledger, logs):
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    shutil.copytree(ledger.root / "backup" / layout.INTERNAL_TOPIC, logs / layout.INTERNAL_TOPIC)
    report, _ = save(logs)
    assert get_positions(report) == {}
    assert {item.inexact_reason for item in report.groups} == {
        "__consumer_offsets is older than the journal"
    }


def test_the_unfinished_write_of_a_crash_changes_no_position(ledger, logs):
    path, _ = find_commits(logs, "notify")
    *_, (_, _, last) = read_frames(path)
    path.write_bytes(path.read_bytes() + encode_frame(replace(last, offset=last.offset + 1))[:150])
    report, _ = save(logs)
    assert (get_positions(report), report.has_all_positions) == (ledger.read, True)


def test_damage_early_in_the_journal_changes_no_position(ledger, logs):
    zero(logs / layout.JOURNAL, 1000, 512)
    assert get_positions(save(logs)[0]) == ledger.read


# -- renames -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("damaged", [None, 0, 9])
@pytest.mark.parametrize("rename", ["folder", "rotated", "compressed"])
def test_renamed_records_are_saved_under_their_topic(ledger, logs, rename, damaged):
    path, wanted = logs / RIDES, dict(ledger.values)
    if damaged is not None:
        destroy(path, damaged)
        wanted["rides"] = [it for at, it in enumerate(wanted["rides"]) if at != damaged]
    if rename == "folder":
        path.parent.rename(logs / "rides.old")
    elif rename == "rotated":
        path.rename(f"{path}.1")
        path.touch()
    else:
        Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()
    report, values = save(logs)
    assert (values, report.complete) == (wanted, damaged is None)
    assert any(" was read as rides" in text for text in report.notes)
    assert save(logs, ledger.root / "backup")[1] == ledger.values
