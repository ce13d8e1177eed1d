"""Losses that only a copy or a checksum shows, and zeros in the place of snapshots."""

import json
import shutil
import subprocess

import pytest
from click.testing import CliRunner
from support.repairs import without_child
from support.rides import (  # noqa: F401
    FIRST,
    SECOND,
    copy,
    figures,
    history,
    kinds,
    logs,
)
from support.unchecked_stores import remove_checksums

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.cli.main import main
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

RIDES = [b"ride-%d" % number for number in range(30)]


@pytest.fixture
def directory(logs):  # noqa: F811
    return logs


@pytest.fixture
def backup(history, tmp_path):  # noqa: F811
    """It has the first 20 of the 30 rides."""
    return copy(history / "old", tmp_path / "backup")


@pytest.fixture
def verdict(capsys):
    """The document, with the exit codes with and without --no-strict, and the headline."""

    def ask(*words):
        words = ["verdict", *map(str, words)]
        capsys.readouterr()
        plain = run([*words, "--no-strict"])
        headline = capsys.readouterr().out.partition(":")[0]
        strict = run([*words, "--json"])
        return json.loads(capsys.readouterr().out) | {"answer": (plain, strict, headline)}

    return ask


CLEAN, DOUBTFUL = (0, 0, "STARTS CLEAN"), (0, 4, "STARTS, BUT DATA MAY BE MISSING")
DAMAGED = 4, 4, "STARTS WITH DAMAGE"


def read_served_rides(path):
    with BlockingRuntime.start(str(path)) as runtime:
        return [record.payload for record in runtime.storage.partition("rides", 0).records()]


def list_offers(document):
    return [(item["kind"], item["topic"]) for item in document["offers"]]


def expire(path):
    """Retention removes the closed segments of the rides."""
    with BlockingRuntime.start(str(path), Settings(log=LogSettings(log_retention_bytes=1))) as it:
        it.storage.retain("rides", 0)
        assert it.storage.partition("rides", 0).log_start == 20


def remove(path, *segments):
    for name in segments:
        (path / name).unlink()
        (path / name).with_suffix(".index").unlink()


@pytest.mark.slow
def test_strict_fails_if_a_copy_is_ahead_of_the_directory(directory, backup, tmp_path, verdict):
    (empty := tmp_path / "not mounted").mkdir()
    for path in (empty, backup):
        found = verdict(path, "--fill-from", directory)
        assert (found["answer"], found["data_may_be_missing"]) == (DOUBTFUL, True)
    assert verdict(directory, "--fill-from", backup)["answer"] == CLEAN


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["delete", "again", "truncate", "group", "retention"])
def test_strict_passes_after_a_deliberate_removal(directory, backup, verdict, removal):
    with BlockingRuntime.start(str(directory)) as runtime:
        storage = runtime.storage
        if removal in {"delete", "again"}:
            storage.delete_topic("rides")
        if removal == "again":
            storage.create_topic("rides", {"partitions": 1})
            storage.publish("rides", 0, [Record(payload=b"other")])
        if removal == "truncate":
            storage.truncate_topic("rides", storage.topics["rides"].revision)
        if removal == "group":
            storage.delete_group("notify")
    if removal == "retention":
        expire(directory)
    assert verdict(directory, "--fill-from", backup)["answer"] == CLEAN


def test_strict_fails_for_a_changed_backup_until_a_broker_has_run(directory, tmp_path, verdict):
    saved = tmp_path / "saved"
    shutil.copytree(directory, saved, ignore=shutil.ignore_patterns("*.lock", "*.index", "*.crc"))
    sums = f"find . -type f -exec sha256sum {{}} + > ../sums && mv ../sums {layout.CHECKSUM_LIST}"
    subprocess.run(["sh", "-c", sums], cwd=saved, check=True)
    assert verdict(saved)["answer"] == CLEAN
    (saved / FIRST).write_bytes((saved / FIRST).read_bytes().replace(b"ride-3", b"ride-X"))
    assert verdict(saved)["answer"] == DOUBTFUL
    assert len(read_served_rides(saved)) == 30
    assert verdict(saved)["answer"] == CLEAN


@pytest.mark.slow
def test_a_copy_that_begins_later_is_not_offered_in_place_of_the_directory(
    directory, backup, verdict
):
    assert list_offers(verdict(backup, "--fill-from", directory)) == [("newer_copy", None)]
    expire(directory)
    found = verdict(backup, "--fill-from", directory)
    assert not any("cursus replace" in item["command"] for item in found["offers"])
    assert ("rides" in dict(map(reversed, list_offers(found))), found["answer"]) == (True, DOUBTFUL)


@pytest.mark.slow
def test_a_copy_that_was_compacted_since_is_not_offered_either(tmp_path, verdict, monkeypatch):
    monkeypatch.chdir(tmp_path)
    records = [Record(key=b"k%d" % (number % 2), payload=b"%d" % number) for number in range(9)]
    with BlockingRuntime.start("newer") as runtime:
        runtime.storage.create_topic("prices", {"partitions": 1, "cleanup_policy": "compact"})
        runtime.storage.publish("prices", 0, [Record(key=b"first", payload=b"x"), *records])
        runtime.storage.partition("prices", 0).roll()
        runtime.storage.publish("prices", 0, records[:1])
    copy("newer", "older")
    with BlockingRuntime.start("newer") as runtime:
        runtime.storage.publish("prices", 0, records[:1])
        runtime.storage.compact("prices", 0)
    assert list_offers(verdict("older", "--fill-from", "newer")) == [("more_records", "prices")]


@pytest.mark.slow
def test_a_removed_first_segment_is_filled(directory, backup, verdict):
    remove(directory, FIRST)
    found = verdict(directory, "--fill-from", backup)
    assert (found["answer"], kinds(found), found["offers"]) == (DAMAGED, ["missing"], [])
    assert figures(found) == {
        ("rides", "recoverable"): ("exact", 10),
        ("notify", "never_read"): ("at_most", 2),  # it has passed them since the backup
    }
    assert repair(directory, "--from", backup) == 0
    assert read_served_rides(directory) == RIDES


@pytest.mark.slow
def test_a_copy_without_a_shared_record_still_shows_the_loss(directory, backup, verdict):
    remove(directory, FIRST, SECOND)
    found = verdict(directory, "--fill-from", backup)
    assert (figures(found)["rides", "recoverable"], list_offers(found)) == (("exact", 20), [])
    # The checksums have proven the backup's records, and so would the groups.
    remove_checksums(directory)
    with BlockingRuntime.start(str(directory)) as runtime:
        for group in ("billing", "notify"):
            runtime.storage.delete_group(group)
    found = verdict(directory, "--fill-from", backup)
    assert (found["answer"], kinds(found)) == (DAMAGED, ["missing"])
    assert figures(found)["rides", "destroyed"] == ("exact", 20)
    assert list_offers(found) == [("other_history", "rides")]
    assert repair(directory, "--from", backup) == 3


def test_a_removed_topic_is_only_offered_from_a_copy_that_went_on(directory, backup, verdict):
    """No record of the topic is left to compare, and the copy is no earlier state."""
    shutil.rmtree(backup / "carts")
    found = verdict(backup, "--fill-from", directory)
    assert ("carts", "recoverable") not in figures(found)
    assert "carts" in {topic for _, topic in list_offers(found)}


def repair(directory, *options):
    words = map(str, ["repair", "--log-dir", directory, *options, "--execute"])
    with without_child():
        return CliRunner().invoke(main, list(words), catch_exceptions=False).exit_code


def save_snapshots(path):
    """Two snapshots of 28 bytes each."""
    with BlockingRuntime.start(str(path)) as runtime:
        for key in (b"a", b"b"):
            runtime.storage.aggregates("carts", 0).save_snapshot(key, 5, b"13 bytes long")
    (file,) = path.glob("carts/*/*snapshots.dat")
    return file


@pytest.mark.slow
@pytest.mark.parametrize(("kept", "zeros"), [(28, 28), (28, 4203), (50, 20), (32, 24), (0, 5)])
def test_zeros_are_damage_and_the_way_out_removes_them(directory, verdict, kept, zeros):
    """A power cut can leave the first of these too, but no file proves that it has."""
    file = save_snapshots(directory)
    file.write_bytes(file.read_bytes()[:kept] + bytes(zeros))
    found = verdict(directory)
    assert (found["answer"], kinds(found), found["impact"]) == (DOUBTFUL, ["damaged_bytes"], [])
    assert not salvage_with_report(str(directory), "saved").complete
    assert read_served_rides(copy(directory, directory.with_name("as it is"))) == RIDES
    assert repair(directory, "--accept-loss") == 0
    assert verdict(directory)["answer"] == CLEAN
    with BlockingRuntime.start(str(directory)) as runtime:
        snapshots = list(map(runtime.storage.aggregates("carts", 0).snapshot, (b"a", b"b")))
    assert snapshots == [None, None]


def test_a_snapshot_of_version_0_is_no_damage(directory, verdict):
    with BlockingRuntime.start(str(directory)) as runtime:
        runtime.storage.aggregates("carts", 0).save_snapshot(b"a", 0, b"empty\0")
    assert verdict(directory)["answer"] == CLEAN
    assert salvage_with_report(str(directory), "saved").complete
