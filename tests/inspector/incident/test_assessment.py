"""The incident, the impact and the way out, against directories whose content the test wrote."""

import gzip
import json
import lzma
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from support.browse_help import Site
from support.rides import (
    ACTIVE,
    CARTS,
    FIRST,
    ONE_COMMAND,
    PAYMENTS,
    SECOND,
    bill,
    copy,
    expire,
    figures,
    files,
    follow,
    kinds,
    list_programs,
    swap,
    verdict_document,
    work,
    zero,
)

import inspect_db
from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats.consumer_offsets import keys as consumer_keys
from cursus.formats.metadata.journal import Message, StagedRecord
from inspect_db import fixtures
from inspect_db.check.judgement import judge
from inspect_db.cli.program import run
from inspect_db.incident import verdict
from inspect_db.salvage import salvage_with_report


def test_nothing_has_happened_to_a_healthy_directory(logs, capsys):
    document = verdict_document(logs)
    assert (document["incidents"], document["impact"], document["way_out"]) == ([], [], [])
    assert document["remedy"] == "none"
    assert run(["verdict", str(logs)]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 5
    assert run(["verdict", str(logs), "--fill-from", "nowhere"]) == 1


def test_a_crash_needs_only_a_start(logs):
    data = (logs / ACTIVE).read_bytes()
    (logs / ACTIVE).write_bytes(data + data[:20])
    document = verdict_document(logs)
    assert (kinds(document), document["impact"]) == (["crash"], [])
    assert (document["remedy"], list_programs(document)) == ("none", ["systemctl start"])


def test_a_log_that_was_cut_below_its_checkpoint_is_no_crash(logs):
    data = (logs / ACTIVE).read_bytes()
    (logs / ACTIVE).write_bytes(data[: len(data) * 3 // 4])
    document = verdict_document(logs)
    assert kinds(document) == ["missing"]
    assert figures(document)["rides", "destroyed"] == ("at_least", 3)
    assert figures(document)["notify", "never_read"] == ("at_least", 3)


# -- renames -----------------------------------------------------------------------------


def rotate(logs, ending, pack=bytes):
    data = (logs / ACTIVE).read_bytes()
    (logs / (ACTIVE + ending)).write_bytes(pack(data))
    (logs / ACTIVE).write_bytes(b"")


def exchange(logs):
    for one, other in ((FIRST, "x"), (SECOND, FIRST), ("x", SECOND)):
        (logs / one).rename(logs / other)


def rename_folder_after(accident, name):
    return lambda logs: (accident(logs), (logs / "rides").rename(logs / name))


def compress(*names):
    return lambda logs: subprocess.run(["gzip", *names], cwd=logs, check=True)


RENAMES = {
    "folder": (lambda logs: (logs / "rides").rename(logs / "rides.old"), 30),
    "odd folder": (lambda logs: (logs / "rides").rename(logs / "-rides $(id)\n"), 30),
    "offsets": (lambda logs: (logs / layout.INTERNAL_TOPIC).rename(logs / "offsets"), None),
    "first log": (lambda logs: (logs / FIRST).rename(logs / f"{FIRST}.1"), 10),
    "any name": (lambda logs: (logs / SECOND).rename(logs / "rides/what"), 10),
    "rotated": (lambda logs: rotate(logs, ".1"), 10),
    "gzip": (lambda logs: rotate(logs, ".1.gz", gzip.compress), 10),
    "xz": (lambda logs: rotate(logs, ".xz", lzma.compress), 10),
    "exchanged": (exchange, 20),
    "rotated in a folder": (rename_folder_after(lambda logs: rotate(logs, ".1"), "rides.old"), 30),
    "gzip in an odd folder": (rename_folder_after(compress(SECOND), "rides (old)"), 30),
    "only gzip in a folder": (rename_folder_after(compress(FIRST, SECOND, ACTIVE), "old"), 30),
    "manifest": (lambda logs: (logs / layout.MANIFEST).rename(f"{logs / layout.MANIFEST}~"), None),
    "journal": (lambda logs: (logs / layout.JOURNAL).rename(f"{logs / layout.JOURNAL}.1"), None),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RENAMES)
def test_undoing_a_rename_gives_the_same_files(name, logs, history):
    accident, records = RENAMES[name]
    accident(logs)
    before = files(logs)
    document = verdict_document(logs)
    assert files(logs) == before
    assert kinds(document) == ["renamed"]
    expected = {("rides", "recoverable"): ("exact", records)} if records else {}
    if name == "first log":  # no commit shows that the groups have read up to its end, at 10
        expected[("billing", "never_read")] = ("at_most", 10 - 9)
        expected[("notify", "never_read")] = ("at_most", 10 - 8)
    assert figures(document) == expected
    assert "cursus repair" not in list_programs(document)
    follow(document)
    assert files(logs) == files(history / "new")


@pytest.mark.slow
def test_a_compressed_segment_is_not_lost_beside_a_running_broker(logs, history):
    with BlockingRuntime.start(str(logs)):
        subprocess.run(["gzip", logs / SECOND], check=True)
        document = verdict_document(logs)
    assert kinds(document) == ["renamed"]
    assert figures(document) == {("rides", "recoverable"): ("exact", 10)}
    assert list_programs(document) == ONE_COMMAND
    follow(document)
    assert (logs / SECOND).read_bytes() == (history / "new" / SECOND).read_bytes()


def retire(logs):
    (logs / SECOND).rename(logs / f"{SECOND}.deleted.1")


def rivals(logs):
    (logs / SECOND).rename(logs / f"{SECOND}.1")
    shutil.copy(logs / f"{SECOND}.1", logs / f"{SECOND}.2")


def impostor(logs):
    (logs / SECOND).unlink()
    shutil.copy(logs / PAYMENTS, logs / f"{SECOND}.1")


def broken_archive(logs):
    rotate(logs, ".gz", lambda data: gzip.compress(data)[:-12])


def other_topic(logs):
    shutil.rmtree(logs / "rides")
    copy(logs / "payments", logs / "rides.old")


def spare_of_an_expired_segment(logs):
    shutil.copy(logs / FIRST, logs / f"{FIRST}.bak")
    expire(logs, FIRST)
    (logs / SECOND).write_bytes(b"")


def flipped_offset(logs):
    data = bytearray((logs / ACTIVE).read_bytes())
    data[data.index((20).to_bytes(8)) + 7] ^= 0x40
    (logs / ACTIVE).write_bytes(data)


@pytest.mark.slow
@pytest.mark.parametrize(
    "accident",
    [
        flipped_offset,
        retire,
        rivals,
        impostor,
        broken_archive,
        other_topic,
        spare_of_an_expired_segment,
    ],
)
def test_no_rename_is_named_without_proof(accident, logs):
    accident(logs)
    assert "renamed" not in kinds(verdict_document(logs))


def test_a_renamed_log_is_recognised_after_its_first_records_are_lost(logs):
    zero(logs / SECOND, 0, 1)
    (logs / SECOND).rename(logs / f"{SECOND}.1")
    document = verdict_document(logs)
    assert kinds(document) == ["renamed", "damaged_bytes"]
    assert figures(document)["rides", "destroyed"] == ("exact", 2)


def test_a_renamed_folder_is_recognised_without_a_manifest(logs):
    (logs / layout.MANIFEST).unlink()
    (logs / "rides").rename(logs / "rides.old")
    assert kinds(verdict_document(logs)) == ["renamed", "missing"]


def test_an_empty_log_gets_its_name_back_only_if_it_was_empty(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.partition("rides", 0).roll()
    newest = logs / "rides" / layout.segment_log(0, 30)
    newest.rename(f"{newest}.1")
    assert kinds(verdict_document(logs)) == ["renamed"]
    (logs / "rides" / layout.hwm_file_name(0)).write_text("35")
    assert kinds(verdict_document(logs)) == ["missing"]


def test_a_rename_is_not_undone_if_the_broker_would_still_refuse(logs):
    zero(logs / SECOND, 2, 3)
    (logs / "rides").rename(logs / "rides.old")
    document = verdict_document(logs)
    assert kinds(document) == ["renamed", "damaged_bytes"]
    assert not any("rides.old" in (step["command"] or "") for step in document["way_out"])
    assert figures(document)["rides", "destroyed"] == ("exact", 2)


# -- losses ------------------------------------------------------------------------------


def test_damage_is_counted_for_the_partition_and_for_each_group(logs):
    zero(logs / SECOND, 2, 6)  # offsets 12 to 16; notify is at 13, and billing at 15
    document = verdict_document(logs)
    assert kinds(document) == ["damaged_bytes"]
    assert figures(document) == {
        ("rides", "destroyed"): ("exact", 5),
        ("notify", "never_read"): ("exact", 4),
        ("billing", "never_read"): ("exact", 2),
    }
    assert "--fill-from" in document["way_out"][1]["text"]
    assert (document["remedy"], list_programs(document)) == ("rebuild", ONE_COMMAND)
    stop, _, repair, *_ = document["way_out"]
    assert "applications that retry can keep running" in stop["text"]
    assert repair["command"] == f"cursus repair --log-dir {shlex.quote(str(logs))} --execute"
    assert "changes nothing, lists the loss" in repair["text"]


def test_a_backup_fills_what_it_has(logs, history):
    zero(logs / SECOND, 2, 6)
    zero(logs / ACTIVE, 1, 2)
    document = verdict_document(logs, history / "old")
    assert figures(document)["rides", "recoverable"] == ("exact", 5)
    assert figures(document)["rides", "destroyed"] == ("exact", 2)
    assert any(f"--from {history}/old" in (it["command"] or "") for it in document["way_out"])


def test_markers_are_not_records(logs):
    zero(logs / PAYMENTS, 4, 9)
    assert figures(verdict_document(logs)) == {("payments", "recoverable"): ("exact", 3)}
    (logs / layout.JOURNAL).unlink()
    assert figures(verdict_document(logs))["payments", "destroyed"] == ("at_most", 6)


def test_aggregates_are_named_with_the_events_that_cannot_follow(logs):
    zero(logs / CARTS, 4, 6)  # a3, b3 and a4; then b4, a5 and b5 are intact
    assert figures(verdict_document(logs)) == {
        ("carts", "destroyed"): ("exact", 3),
        ("carts", "left_out"): ("exact", 3),
        ("a", "missing_versions"): ("exact", 2),
        ("b", "missing_versions"): ("exact", 1),
    }


def test_aggregates_are_named_if_their_whole_log_is_gone(logs):
    (logs / CARTS).unlink()
    found = figures(verdict_document(logs))
    assert found["a", "missing_versions"] == found["b", "missing_versions"] == ("at_least", 5)


def test_a_gap_is_rebuilt_unless_a_backup_has_its_records(logs, history):
    (logs / SECOND).unlink()
    document = verdict_document(logs)
    assert (kinds(document), figures(document)["rides", "destroyed"]) == (
        ["missing"],
        ("exact", 10),
    )
    assert (document["remedy"], list_programs(document)) == ("rebuild", ONE_COMMAND)
    filled = verdict_document(logs, history / "old")
    assert figures(filled) == {("rides", "recoverable"): ("exact", 10)}
    assert (filled["remedy"], list_programs(filled)) == ("in_place", ONE_COMMAND)


def read_offsets(logs):
    """Return where the two groups continue, in a directory whose verdict must be clean."""
    assert verdict_document(logs)["verdict"] == "starts_clean"
    with BlockingRuntime.start(str(logs)) as runtime:
        groups = runtime.storage.groups
        return {it: groups[it].offsets.get("rides", {}).get(0, 0) for it in ("billing", "notify")}


def test_older_offsets_concern_every_group(logs, history):
    swap(logs, history, layout.INTERNAL_TOPIC)
    document = verdict_document(logs)
    assert kinds(document) == ["different_times"]
    assert figures(document)["notify", "read_again"] == ("at_most", 30 - 8)
    assert figures(document)["billing", "read_again"] == ("at_most", 30 - 15)
    assert list_programs(document) == ONE_COMMAND
    follow(document)
    assert read_offsets(logs) == {"billing": 15, "notify": 8}


def test_a_group_that_is_ahead_of_its_log_skips_no_new_record(logs, history):
    swap(logs, history, layout.INTERNAL_TOPIC)
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.commit_offsets("notify", "rides", {0: 25})
    swap(logs, history, "rides")
    follow(verdict_document(logs))
    offset = read_offsets(logs)["notify"]
    with BlockingRuntime.start(str(logs)) as runtime:
        assert runtime.storage.partition("rides", 0).hwm > 25 >= offset


def test_a_last_segment_of_which_only_the_index_is_left_may_have_had_records(logs, history):
    for path in (history / "old" / "rides").glob("partition_0.*"):  # checkpoints lag behind
        shutil.copy(path, logs / "rides")
    (logs / ACTIVE).unlink()
    (logs / ACTIVE).with_suffix(".index").write_bytes(b"")
    found = figures(verdict_document(logs))
    assert found["rides", "possibly_missing"] == ("unknown", None)
    assert found["notify", "never_read"] == ("unknown", None)


def test_the_records_of_an_unfinished_commit_are_not_counted_as_missing(logs):
    """A copy has the payments from before a commit, and the offsets from after it."""
    before = copy(logs / "payments", logs.with_name("payments"))
    with BlockingRuntime.start(str(logs)) as runtime:
        finish, runtime.storage.finish_transaction = runtime.storage.finish_transaction, str
        bill(runtime.storage, 15)
        journal = (logs / layout.JOURNAL).read_bytes()
        finish("bill")
        runtime.storage.register_group("audit", "payments", 1)
        runtime.storage.commit_offsets("audit", "payments", {0: 32})
    shutil.rmtree(logs / "payments")
    copy(before, logs / "payments")
    (logs / layout.JOURNAL).write_bytes(journal)
    assert figures(verdict_document(logs))["payments", "possibly_missing"] == ("unknown", None)


def test_the_journal_puts_no_lost_record_after_a_later_one(logs, tmp_path):
    """An unfinished commit has written three payments, and damage has destroyed the first."""
    with BlockingRuntime.start(str(logs)) as runtime:
        storage, now = runtime.storage, this_machine().moment()
        epoch = storage.next_transaction_epoch("bill")
        state = {"id": "bill", "producer": "txn-bill", "epoch": epoch}
        state |= {"created_at": now, "updated_at": now}
        sent = (
            Message(producer_id="txn-bill", epoch=epoch, sequence=n, payload=f"last-{n}")
            for n in (1, 2, 3)
        )
        state["messages"] = [StagedRecord("payments", 0, message) for message in sent]
        for number, name in enumerate(("open", "committing"), 1):
            storage.journal_append(state | {"state": name, "revision": 3 * epoch + number})
        journal = (logs / layout.JOURNAL).read_bytes()
        storage.finish_transaction("bill")
    (logs / layout.JOURNAL).write_bytes(journal)
    zero(logs / PAYMENTS, 30, 30)
    salvage_with_report(str(logs), str(tmp_path / "saved"))
    lines = (tmp_path / "saved/payments-0.jsonl").read_text().splitlines()
    values = [json.loads(line)["value"] for line in lines]
    assert values[-4:] == ["pay-14", "last-1", "last-2", "last-3"]


def test_an_older_topic_lacks_what_the_journal_has(logs, history):
    swap(logs, history, "payments")
    document = verdict_document(logs)
    assert kinds(document) == ["different_times"]
    assert figures(document)["payments", "possibly_missing"] == ("at_least", 5)


def lose_first_commits(logs, group, *, more_rides):
    """Remove the first segment of the partition with a group's commits. Returns a backup."""
    place = consumer_keys.partition_of(consumer_keys.offset_key(group, "rides"), 4)
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.partition(layout.INTERNAL_TOPIC, place).roll()
        if more_rides:
            work(runtime.storage, 30, 30 + more_rides)
        for name in "abcdefgh":  # some of them write into the new segment
            runtime.storage.register_group(name, "rides", 1)
    backup = copy(logs, logs.with_name("backup"))
    for path in logs.glob(f"{layout.INTERNAL_TOPIC}/partition_{place}_segment_{0:020}.*"):
        path.unlink()
    return backup


@pytest.mark.slow
def test_a_group_that_was_lost_with_a_first_segment_comes_back_from_a_backup(logs):
    backup = lose_first_commits(logs, "notify", more_rides=0)
    assert next(verdict.format_page(judge(str(logs)))).startswith("STARTS, BUT DATA MAY BE MISSING")
    document = verdict_document(logs)
    assert kinds(document) == ["missing"]
    assert "--fill-from BACKUP" in document["way_out"][1]["text"]
    document = verdict_document(logs, backup)
    assert document["impact"] == []
    follow(document)
    assert read_offsets(logs) == {"billing": 15, "notify": 13}


def test_the_groups_that_lose_their_offsets_are_named(logs):
    backup = lose_first_commits(logs, "notify", more_rides=0)
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.commit_offsets("billing", "rides", {0: 16})
    assert ("billing", "read_again") not in figures(verdict_document(logs))
    for path in backup.glob(f"{layout.INTERNAL_TOPIC}/partition_2_segment_{0:020}.log"):
        zero(path, 2, 2)
    assert figures(verdict_document(logs, backup))["notify", "read_again"] == ("at_most", 30 - 8)


@pytest.mark.slow
def test_a_changed_offset_in_a_backup_is_never_a_position(logs, tmp_path):
    backup = Path(back_up(str(lose_first_commits(logs, "notify", more_rides=0)), "changed").path)
    for path in backup.glob(f"{layout.INTERNAL_TOPIC}/*.log"):
        path.write_bytes(path.read_bytes().replace(b'"offset":13', b'"offset":29'))
    assert any(b'"offset":29' in path.read_bytes() for path in backup.glob("*/*.log"))
    for number, (source, copies) in enumerate(((backup, []), (logs, [str(backup)]))):
        report = salvage_with_report(str(source), str(tmp_path / str(number)), fill_from=copies)
        assert "notify" not in [group.group for group in report.groups_with_exact_offsets]
        assert not report.has_all_positions


def test_nothing_is_lost_if_a_backup_shows_that_the_lost_commits_were_old(logs):
    document = verdict_document(logs, lose_first_commits(logs, "billing", more_rides=2))
    assert (kinds(document), document["impact"]) == (["missing"], [])
    follow(document)
    assert read_offsets(logs) == {"billing": 16, "notify": 14}


def test_if_several_topics_are_older_any_log_may_be(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.commit_offsets("notify", "rides", {0: 25})
    swap(logs, history, "payments")
    assert (None, "possibly_missing") not in figures(verdict_document(logs))
    swap(logs, history, "rides")
    assert figures(verdict_document(logs))[None, "possibly_missing"] == ("unknown", None)


def test_an_archive_of_a_running_broker_proves_no_loss(logs, history, tmp_path):
    """The log is from before ten rides, and its checkpoint from after them."""
    shutil.copy(history / "old" / SECOND, logs / SECOND)
    for path in logs.glob("rides/*_00000000000000000020.*"):
        path.unlink()
    assert figures(verdict_document(logs))["rides", "destroyed"][1] == 10
    for path in (logs / "rides", *logs.glob("rides/*")):
        os.utime(path, (1_700_000_000 + path.is_file(),) * 2)
    subprocess.run(["tar", "-cSzf", "a.tgz", logs.name], check=True)
    document = verdict_document(tmp_path / "a.tgz")
    assert kinds(document) == ["different_times"]
    assert ("rides", "destroyed") not in figures(document)
    assert figures(document)["rides", "possibly_missing"] == ("at_least", 10)
    assert figures(document)[None, "possibly_missing"] == ("unknown", None)


def test_an_unfinished_commit_is_named_with_its_code(logs):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.finish_transaction = lambda name: None
        bill(runtime.storage, 15)
    (incident,) = verdict_document(logs)["incidents"]
    assert incident["kind"] == "crash"
    assert "txn_recovery_pending" in str(incident)


def test_a_lost_manifest_needs_a_restore_and_a_look_at_the_settings(logs):
    (logs / layout.MANIFEST).unlink()
    document = verdict_document(logs)
    assert kinds(document) == ["missing"]
    assert any("admits nobody" in step["text"] for step in document["way_out"])
    assert (document["remedy"], "new offsets" in str(document["way_out"])) == ("recover", True)
    assert any("inspect-db recover" in (step["command"] or "") for step in document["way_out"])


def test_an_orphan_is_saved_and_moved_away(logs, tmp_path):
    manifest = json.loads((logs / layout.MANIFEST).read_text())
    manifest["topics"] = [item for item in manifest["topics"] if item["name"] != "carts"]
    (logs / layout.MANIFEST).write_text(json.dumps(manifest))
    document = verdict_document(logs)
    assert (kinds(document), document["remedy"]) == (["orphan"], "by_hand")
    assert figures(document) == {("carts", "possibly_missing"): ("at_most", 10)}
    follow(document)
    assert judge(str(logs)).verdict == "starts_clean"
    assert len(next(tmp_path.glob("*/carts-0.jsonl")).read_bytes().splitlines()) == 10


def test_the_empty_log_of_an_undeclared_partition_is_removed(logs, history):
    (logs / "rides" / layout.segment_log(1, 0)).touch()
    document = verdict_document(logs)
    assert (kinds(document), document["impact"]) == (["crash"], [])
    follow(document)
    assert files(logs) == files(history / "new")


# -- where the answers are shown -----------------------------------------------------------


@pytest.mark.slow
def test_the_database_and_the_overview_have_the_same_answers(logs, tmp_path):
    (logs / SECOND).unlink()
    inspect_db.build(logs, tmp_path / "a.db")
    direct, stored = verdict_document(logs), verdict_document(tmp_path / "a.db")
    for member in ("incidents", "impact", "way_out"):
        assert stored[member] == direct[member] != []
    site = Site({"a": tmp_path / "a.db"})
    page = site.page("/-/cursus/a") + site.page("/-/cursus/a/findings")
    order = [
        "part of a file is missing",
        "records known to be lost",
        "systemctl",
        "lets a broker start",
    ]
    assert sorted(order, key=page.index) == order


def test_an_archive_gets_figures_but_no_commands(logs, tmp_path):
    (logs / "rides").rename(logs / "rides.old")
    subprocess.run(["tar", "-cSzf", "a.tgz", logs.name], check=True)
    document = verdict_document(tmp_path / "a.tgz")
    assert figures(document) == {("rides", "recoverable"): ("exact", 30)}
    assert [step["command"] for step in document["way_out"]] == [None]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["folder", "rotated"])
def test_a_reduced_case_keeps_the_incident(name, logs, tmp_path):
    RENAMES[name][0](logs)
    options = ["--into", "cases", "--reduce", "--no-redact"]
    assert run(["fixture", "new", str(logs), "case", *options]) == 0
    (tmp_path / "again").mkdir()
    case = fixtures.load(tmp_path / "cases" / "case")
    assert kinds(verdict_document(fixtures.materialise(case, tmp_path / "again"))) == ["renamed"]


def test_a_rename_and_a_backup_give_one_figure_for_a_partition(logs, history):
    (logs / SECOND).unlink()
    (logs / "rides").rename(logs / "rides-old")
    rows = verdict_document(logs, history / "new")["impact"]
    assert [it["records"] for it in rows if it["measure"] == "recoverable"] == [30]
