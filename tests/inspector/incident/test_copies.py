"""What a verdict and a salvage do with a copy if something whole is gone."""

import gzip
import json
import os
import shutil
import time

import pytest
from click.testing import CliRunner
from support.rides import (
    ACTIVE,
    CARTS,
    FIRST,
    ONE_COMMAND,
    SECOND,
    copy,
    expire,
    figures,
    follow,
    list_programs,
    verdict_document,
    work,
    zero,
)
from support.unchecked_stores import remove_checksums

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main as cursus
from cursus.formats.record import Record
from inspect_db import bootstrap, sources
from inspect_db.cli.program import run
from inspect_db.incident import verdict
from inspect_db.salvage import salvage_with_report

RIDES = [f"ride-{number}" for number in range(30)]
START_RECORD = "rides/partition_0.start"


@pytest.fixture
def backup(history, tmp_path):
    """It has the first 20 rides."""
    return copy(history / "old", tmp_path / "backup")


def save(logs, *copies):
    """The report, and the saved rides."""
    folder = logs.parent / "saved"
    shutil.rmtree(folder, ignore_errors=True)
    names = list(map(str, copies))
    report = salvage_with_report(str(logs), str(folder), fill_from=names)
    return report, read_values(folder)


def read_values(folder):
    lines = (line for path in folder.glob("rides-0.jsonl") for line in path.open("rb"))
    return [json.loads(line)["value"] for line in lines]


def list_offers(document):
    return [(it["kind"], it["topic"] or it["group"], it["records"]) for it in document["offers"]]


def make_older(folder, days):
    for path in folder.rglob("*"):
        os.utime(path, (time.time() - days * 86_400,) * 2)


def remove(logs, *segments):
    for path in segments:
        (logs / path).unlink()
        (logs / path).with_suffix(".index").unlink()


def test_a_good_backup_of_a_healthy_directory_has_nothing_to_offer(logs, backup):
    assert verdict_document(logs, backup)["offers"] == []
    assert save(logs, backup)[0].complete


def accept_loss(logs):
    words = ["repair", "--log-dir", str(logs), "--accept-loss", "--execute"]
    assert CliRunner().invoke(cursus, words, catch_exceptions=False).exit_code == 0


EVENTS = {
    "lose 0": lambda logs: remove(logs, FIRST),
    "lose 10": lambda logs: remove(logs, SECOND),
    "expire 0": lambda logs: expire(logs, FIRST),
    "expire 10": lambda logs: expire(logs, SECOND),
    "accept": accept_loss,
    "lose record": lambda logs: (logs / START_RECORD).unlink(),
}
#: For each history: the gaps of ten offsets each, the first ride that a salvage with the backup
#: has, and why ten rides are left in the backup.
HISTORIES = {
    "lose 0": (["missing"], 0, None),
    "expire 0": (["expired"], 10, None),
    "expire 0, lose 10": (["expired", "missing"], 10, None),
    "lose 0, expire 10": (["missing", "expired"], 20, "retention has removed later records"),
    "lose 10, expire 0": (["expired", "missing"], 10, None),
    "lose 0, expire 10, accept": (["accepted_loss", "expired"], 20, None),
    "lose 0, lose record": (["unknown"], 10, "No broker has recorded why"),
}


@pytest.mark.parametrize("history_name", HISTORIES)
def test_only_lost_first_records_come_back(logs, backup, history_name):
    reasons, first, explanation = HISTORIES[history_name]
    for event in history_name.split(", "):
        EVENTS[event](logs)
    make_older(backup, 30)  # no age of a file decides anything

    alone, _ = save(logs)
    (gaps,) = (it.gaps for it in alone.partitions if it.topic == "rides")
    expected = [(10 * n, 10 * n + 9, reason) for n, reason in enumerate(reasons)]
    assert [(it.first, it.last, it.reason) for it in gaps] == expected
    is_lost = "missing" in reasons
    assert alone.complete != is_lost
    assert verdict_document(logs)["data_may_be_missing"] == is_lost

    report, saved = save(logs, backup)
    stays_lost = history_name == "lose 0, expire 10"
    assert (saved, report.complete) == (RIDES[first:], not stays_lost)
    document = verdict_document(logs, backup)
    assert document["data_may_be_missing"] == is_lost
    comes_back = is_lost and not stays_lost
    assert figures(document).get(("rides", "recoverable")) == (
        ("exact", 10) if comes_back else None
    )
    offers = [it for it in document["offers"] if it["kind"] == "more_records"]
    assert [(it["records"], explanation in it["text"]) for it in offers] == (
        [(10, True)] if explanation else []
    )


@pytest.mark.slow
@pytest.mark.parametrize("history_name", ["expire 0, lose 10", "lose 0, expire 10"])
def test_the_steps_end_the_alarm_and_bring_back_no_expired_record(logs, backup, history_name):
    for event in history_name.split(", "):
        EVENTS[event](logs)
    follow(verdict_document(logs, backup))
    assert save(logs)[1] == RIDES[HISTORIES[history_name][1] :]
    assert verdict_document(logs)["verdict"] == "starts_clean"


@pytest.mark.parametrize("lost", ["", "*.log", "*_segment_*", "*.start"])
def test_a_copy_or_the_record_still_shows_what_had_expired(logs, backup, lost):
    """The older backup has the expired rides, and the newer one the record of their removal."""
    expire(logs, FIRST)
    newer = copy(logs, logs.parent / "newer")
    for path in logs.glob(f"rides/{lost}") if lost else ():
        path.unlink()
    if not lost:
        shutil.rmtree(logs / "rides")
    report, saved = save(logs, backup, newer)
    (gaps,) = (it.gaps for it in report.partitions if it.topic == "rides")
    assert (saved, [(it.last, it.reason) for it in gaps]) == (RIDES[10:], [(9, "expired")])
    document = verdict_document(logs, backup, newer)
    assert ("rides", "destroyed") not in figures(document)
    assert "more_records" not in [it["kind"] for it in document["offers"]]


def test_a_removed_topic_comes_back_from_an_old_backup(logs, backup):
    shutil.rmtree(logs / "rides")
    make_older(backup, 30)
    report, saved = save(logs, backup)
    assert (saved, report.complete) == (RIDES[:20], False)


def test_a_spare_copy_of_an_expired_segment_stays_out_beside_a_loss(logs):
    shutil.copy(logs / FIRST, logs / f"{FIRST}.bak")
    expire(logs, FIRST)
    remove(logs, SECOND)
    assert save(logs)[1] == RIDES[20:]


def test_a_removed_topic_that_was_created_again_does_not_get_its_old_records(logs, backup):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.delete_topic("rides")
        runtime.storage.create_topic("rides", {"partitions": 1})
        runtime.storage.register_group("notify", "rides", 1)
    shutil.rmtree(logs / "rides")
    assert save(logs, backup)[1] == []
    assert ("other_history", "rides", 20) in list_offers(verdict_document(logs, backup))


def test_a_removed_topic_comes_back_although_it_was_once_truncated(logs, tmp_path):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.truncate_topic("rides", runtime.storage.topics["rides"].revision)
        runtime.storage.publish("rides", 0, [Record(payload=b"second life")])
    backup = copy(logs, tmp_path / "after")
    shutil.rmtree(logs / "rides")
    assert save(logs, backup)[1] == ["second life"]


def test_an_event_from_a_copy_that_cannot_be_sent_is_not_called_recovered(logs, backup):
    zero(backup / CARTS, 2, 2)  # version 2 of a
    zero(logs / CARTS, 2, 5)  # and also versions 2 and 3 of b, and version 3 of a
    assert figures(verdict_document(logs, backup))["carts", "recoverable"] == ("exact", 2)


def protect(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        policy = {"auth_policy": "acl", "read_acl": ["hr"], "write_acl": ["hr"]}
        runtime.storage.alter_topic("rides", policy)


def get_access(report):
    (found,) = (item.definition for item in report.topics if item.topic == "rides")
    return found and found.policy.read_acl


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_manifest_in_another_encoding_keeps_its_settings(logs, encoding):
    protect(logs)
    path = logs / layout.MANIFEST
    path.write_text(path.read_text(), encoding)
    report, _ = save(logs)
    assert (get_access(report), report.complete) == (("hr",), True)


def test_lost_settings_come_from_the_newest_copy_with_its_date(logs, backup, tmp_path):
    protect(logs)
    newer = copy(logs, tmp_path / "newer")
    for path in newer.rglob("*"):
        os.utime(path, (1_797_000_000,) * 2)
    make_older(backup, 400)
    (logs / layout.MANIFEST).unlink()
    report, _ = save(logs, backup, newer)
    assert get_access(report) == ("hr",)
    (note,) = (it for it in report.notes if "so they may be outdated" in it)
    assert f"{newer} (20" in note
    assert "2026-12-11" not in note  # its records and commits date it, and not its files
    said = " ".join(step["text"] for step in verdict_document(logs, backup, newer)["way_out"])
    assert "may be outdated" in said
    assert "everyone" not in said
    planned = bootstrap.plan(str(logs), fill_from=[str(newer)]).expectations.topics
    assert [item.read_acl for item in planned if item.topic == "rides"] == [("hr",)]


@pytest.mark.slow
def test_lost_groups_come_back_with_their_old_offsets(logs, backup):
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    document = verdict_document(logs, backup)
    assert figures(document)["notify", "read_again"] == ("at_most", 30 - 8)
    follow(document)
    with BlockingRuntime.start(str(logs)) as runtime:
        found = {it: runtime.storage.groups[it].offsets["rides"][0] for it in ("billing", "notify")}
    assert found == {"billing": 15, "notify": 8}  # the journal has the later commits of billing


@pytest.mark.parametrize("reverse", [False, True])
def test_the_newest_copy_is_not_the_one_that_was_copied_last(logs, backup, tmp_path, reverse):
    newer = copy(logs, tmp_path / "newer")
    make_older(newer, 3)
    make_older(backup, 1)
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    document = verdict_document(logs, *sorted([backup, newer], reverse=reverse))
    assert figures(document)["notify", "read_again"] == ("at_most", 30 - 13)


@pytest.mark.slow
@pytest.mark.parametrize("packed", [False, True])
def test_a_copy_that_has_everything_and_more_is_offered_whole(logs, backup, packed, capsys):
    assert not save(backup, logs)[0].complete
    newer = shutil.make_archive("newer", "gztar", logs.parent, logs.name) if packed else logs
    assert run(["verdict", str(backup), "--fill-from", str(newer)]) == 4
    assert "Optional steps" in capsys.readouterr().out
    document = verdict_document(backup, newer)
    assert (document["way_out"], [it["kind"] for it in document["offers"]]) == ([], ["newer_copy"])
    follow({"way_out": document["offers"]})
    assert save(backup)[1] == RIDES


@pytest.mark.slow
@pytest.mark.parametrize("form", ["folder", "tar", "tar of the contents", "zip"])
def test_an_empty_directory_gets_the_backup_in_numbered_steps(logs, form):
    if form == "zip" and not shutil.which("unzip"):
        pytest.skip("needs unzip")
    (empty := logs.parent / "new disk").mkdir()
    inside = (logs, ".") if "contents" in form else (logs.parent, logs.name)
    if form != "folder":
        logs = shutil.make_archive("last night", "zip" if form == "zip" else "gztar", *inside)
    document = verdict_document(empty, logs)
    assert (document["offers"], document["data_may_be_missing"]) == ([], True)
    follow(document)
    assert save(empty)[1] == RIDES


@pytest.mark.slow
def test_deleted_segments_are_a_loss_although_no_shared_record_is_left(logs, backup):
    remove(logs, FIRST, SECOND)
    # The checksum files that are left prove that the backup has the same records.
    report, rides = save(logs, backup)
    assert (report.complete, len(rides)) == (True, 30)
    remove_checksums(logs)
    with sources.open_source(str(logs)) as source:
        judged = verdict.check_and_assess(source, fill_from=[str(backup)])
    assert (judged.data_may_be_missing, bool(judged.assessment.way_out)) == (True, True)
    # Now the groups prove it, because they have kept their epochs.
    assert (judged.offers, save(logs, backup)[1]) == ((), RIDES)


def test_a_group_that_retention_has_overtaken_is_told_exactly(logs):
    expire(logs, FIRST)
    assert verdict_document(logs)["offers"] == []
    expire(logs, SECOND)  # notify is at 13, billing at 15, and the log begins at 20
    document = verdict_document(logs)
    assert (document["verdict"], document["way_out"]) == ("starts_clean", [])
    (offer,) = document["offers"]
    missed = 'Groups "billing", "notify" will miss offsets 13 to 19 of "rides/0", '
    assert f"{missed}which retention had deleted under retention_hours=24 by 20" in offer["text"]
    (logs / START_RECORD).unlink()
    (offer,) = verdict_document(logs)["offers"]
    assert (missed in offer["text"], "retention" in offer["text"]) == (True, False)


@pytest.mark.parametrize("command", ["verdict", "recover -o new", "salvage -o new"])
def test_a_pattern_after_fill_from_gets_the_right_form(logs, backup, command, capsys):
    assert run([*command.split(), str(logs), "--fill-from", str(backup), str(backup)]) in {1, 2}
    assert "the directory of the backups, or repeat" in " ".join(capsys.readouterr().err.split())


def make_newer_and_empty(logs):
    words = ["backup", "--log-dir", str(logs), "-o", str(newer := logs.parent / "newer")]
    assert CliRunner().invoke(cursus, words, catch_exceptions=False).exit_code == 0
    (empty := logs.parent / "new disk").mkdir()
    return newer, empty


def test_a_changed_backup_is_not_offered_whole(logs):
    newer, empty = make_newer_and_empty(logs)
    (newer / FIRST).write_bytes((newer / FIRST).read_bytes().replace(b"ride-3", b"ride-x"))
    document = verdict_document(empty, newer)
    found = list_offers(document)
    doubted = [it for it in document["offers"] if "differs from its checksum list" in it["text"]]
    assert [item["topic"] for item in doubted] == ["rides"]
    words = ["--log-dir", empty, "--with", newer, "--archive", logs.parent / "archive"]
    refusal = CliRunner().invoke(cursus, ["replace", *map(str, words)]).output
    assert ("No broker has run on it" in refusal, "delete" in refusal) == (True, False)
    assert ("absent", "rides", 30) in found
    assert "newer_copy" not in [kind for kind, _, _ in found]


@pytest.mark.slow
def test_a_backup_on_which_a_broker_has_run_must_first_lose_its_checksum_list(logs):
    newer, empty = make_newer_and_empty(logs)
    with BlockingRuntime.start(str(newer)) as runtime:
        runtime.storage.publish("rides", 0, [Record(payload=b"other")])
    (offer,) = verdict_document(empty, newer)["offers"]
    assert offer["command"] is None
    assert f"delete {layout.CHECKSUM_LIST} there" in offer["text"]
    (newer / layout.CHECKSUM_LIST).unlink()
    follow(verdict_document(empty, newer))
    assert save(empty)[1] == [*RIDES, "other"]


@pytest.mark.slow
def test_histories_that_have_diverged_are_never_merged(logs, backup, tmp_path):
    with BlockingRuntime.start(str(backup)) as runtime:
        runtime.storage.publish("rides", 0, [Record(payload=b"other")])
    report, saved = save(backup, logs)
    assert (saved, report.complete) == ([*RIDES[:20], "other"], False)
    document = verdict_document(backup, logs)
    assert ("other_history", "rides", 30) in list_offers(document)
    follow({"way_out": document["offers"]})
    assert read_values(next(tmp_path.glob("*-rides-from-copy-1"))) == RIDES


def test_the_lost_end_of_a_log_is_not_filled_from_a_history_that_has_diverged(logs, backup):
    with BlockingRuntime.start(str(backup)) as runtime:
        runtime.storage.publish("payments", 0, [Record(payload=b"other")])
    before = (backup / SECOND).read_bytes()
    with BlockingRuntime.start(str(backup)) as runtime:
        runtime.storage.publish("rides", 0, [Record(payload=b"other")])
    (backup / SECOND).write_bytes(before)
    report, saved = save(backup, logs)
    assert (saved, report.complete) == (RIDES[:20], False)
    assert ("more_records", "rides", 10) in list_offers(verdict_document(backup, logs))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["absent", "truncated", "other_history"])
def test_a_deliberate_removal_is_offered_and_leaves_the_salvage_complete(logs, backup, kind):
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        if kind == "truncated":
            storage.truncate_topic("rides", storage.topics["rides"].revision)
        else:
            storage.delete_topic("rides")
        if kind == "other_history":
            storage.create_topic("rides", {"partitions": 1})
            storage.publish("rides", 0, [Record(payload=b"other")])
    report, saved = save(logs, backup)
    assert (set(saved) & set(RIDES), report.complete) == (set(), True)
    document = verdict_document(logs, backup)
    assert (document["way_out"], list_offers(document)) == ([], [(kind, "rides", 20)])


@pytest.mark.slow
@pytest.mark.parametrize(("group", "used"), [(True, False), (False, False), (False, True)])
def test_only_a_group_shows_that_a_truncated_topic_was_deleted(logs, tmp_path, group, used):
    """A topic that is created again has the epoch that it had before its truncation."""
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        storage.truncate_topic("rides", storage.topics["rides"].revision)
        storage.publish("rides", 0, [Record(payload=b"second life")])
        if group:
            storage.register_group("notify", "rides", 1)
    backup = copy(logs, tmp_path / "truncated")
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.delete_topic("rides")
        runtime.storage.create_topic("rides", {"partitions": 1})
        if used:
            runtime.storage.publish("rides", 0, [Record(payload=b"third life")])
    document = verdict_document(logs, backup)
    (offer,) = document["offers"]
    assert (offer["records"], "--execute" in offer["command"]) == (1, False)
    unknown = "it is unknown whether" in offer["text"]
    assert (document["data_may_be_missing"], unknown) == (not group, not group)


@pytest.mark.parametrize(
    ("lost", "is_doubted"), [("carts", True), (CARTS, True), ("rides", False), (FIRST, False)]
)
def test_a_topic_that_only_its_name_ties_to_a_backup_gets_a_warning(logs, backup, lost, is_doubted):
    """Only rides has groups, which would not have outlived its deletion."""
    (logs / CARTS).with_suffix(".crc").unlink()  # it would prove that the records are the same
    (shutil.rmtree if (logs / lost).is_dir() else os.remove)(logs / lost)
    steps = " ".join(step["text"] for step in verdict_document(logs, backup)["way_out"])
    caveats = " ".join(save(logs, backup)[0].caveats)
    assert ["deleted and created again" in text for text in (steps, caveats)] == [is_doubted] * 2


@pytest.mark.slow
def test_a_backup_without_a_recreated_topic_still_repairs_the_others(logs, tmp_path):
    backup = tmp_path / "with checksums"
    made = CliRunner().invoke(cursus, ["backup", "--log-dir", str(logs), "-o", str(backup)])
    assert made.exit_code == 0, made.output
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.delete_topic("carts")
        runtime.storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
    shutil.rmtree(logs / "carts")
    (logs / SECOND).unlink()
    steps = verdict_document(logs, backup)["way_out"]
    assert any("remove the topic's directory from the copy" in it["text"] for it in steps)
    shutil.rmtree(backup / "carts")
    follow(verdict_document(logs, backup))
    report, saved = save(logs)
    assert (saved, [it.records for it in report.partitions if it.topic == "carts"]) == (RIDES, [0])


@pytest.mark.parametrize("deleted", ["topic", "one group"])
def test_the_end_of_all_its_groups_shows_that_a_lost_topic_was_deleted(logs, backup, deleted):
    with BlockingRuntime.start(str(logs)) as runtime:
        if deleted == "topic":
            runtime.storage.delete_topic("rides")
            runtime.storage.create_topic("rides", {"partitions": 1})
        else:
            runtime.storage.delete_group("notify")
    shutil.rmtree(logs / "rides")
    assert save(logs, backup)[1] == ([] if deleted == "topic" else RIDES[:20])
    offers = " ".join(item["text"] for item in verdict_document(logs, backup)["offers"])
    assert (", from before a deletion of the topic" in offers) == (deleted == "topic")


def test_a_directory_from_before_a_truncation_is_behind_its_copy(logs, tmp_path):
    newer = copy(logs, tmp_path / "newer")
    with BlockingRuntime.start(str(newer)) as runtime:
        storage = runtime.storage
        storage.truncate_topic("rides", storage.topics["rides"].revision)
        storage.publish("rides", 0, [Record(payload=b"second life")])
        storage.register_group("notify", "rides", 1)
    with BlockingRuntime.start(str(logs)) as runtime:
        for _ in range(2):  # the group gets a higher epoch than in the copy
            runtime.storage.delete_group("notify")
            runtime.storage.register_group("notify", "rides", 1)
    assert verdict_document(logs, newer)["data_may_be_missing"]


def test_a_group_of_which_the_directory_knows_nothing_is_offered(logs, tmp_path):
    newer = copy(logs, tmp_path / "newer")
    with BlockingRuntime.start(str(newer)) as runtime:
        runtime.storage.register_group("audit", "rides", 1)
    with BlockingRuntime.start(str(logs)) as runtime:
        work(runtime.storage, 30, 32)
    commands = [it["command"] for it in verdict_document(logs, newer)["offers"]]
    assert commands == ["cursus group register audit rides"]


def test_the_records_that_copytruncate_has_moved_are_saved(logs):
    """Two rotations, after each of which the broker has continued behind a hole."""
    data = (logs / ACTIVE).read_bytes()
    one, two = (len(data) // 10 * count for count in (3, 7))
    (logs / f"{ACTIVE}.2.gz").write_bytes(gzip.compress(data[:one]))
    (logs / f"{ACTIVE}.1").write_bytes(bytes(one) + data[one:two])
    (logs / ACTIVE).write_bytes(bytes(two) + data[two:])
    assert save(logs)[1] == RIDES
    document = verdict_document(logs)
    assert figures(document) == {("rides", "recoverable"): ("exact", 7)}
    assert list_programs(document) == ONE_COMMAND


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["rides-backup", "rides (old)"])
def test_the_steps_reach_their_end_after_copytruncate_in_a_renamed_folder(logs, folder):
    data = (logs / ACTIVE).read_bytes()
    cut = len(data) // 10 * 7
    (logs / f"{ACTIVE}.1").write_bytes(data[:cut])
    (logs / ACTIVE).write_bytes(bytes(cut) + data[cut:])
    (logs / "rides").rename(logs / folder)
    follow(verdict_document(logs))
    assert not (logs / folder).exists()
    assert save(logs)[1] == RIDES


def test_a_topic_that_only_the_journal_still_has_gets_the_settings_of_a_copy(logs, tmp_path):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.alter_topic("payments", {"auth_policy": "acl", "read_acl": ["hr"]})
    backup = copy(logs, tmp_path / "backup")
    shutil.rmtree(logs / "payments")
    (logs / layout.MANIFEST).unlink()
    (found,) = (it.definition for it in save(logs, backup)[0].topics if it.topic == "payments")
    assert (found and found.policy.read_acl) == ("hr",)
