"""`build --history` adds what compaction has removed, and nothing of another history."""

import os
import random
import resource
import shutil
import sqlite3
import tarfile
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from support.open_files import list_open_files

import inspect_db
from cursus import layout
from cursus.backup import restore_line
from cursus.backup.replace import replacement
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import records as consumer
from cursus.formats.record import Record
from cursus.formats.recovery.series_names import BEING_DELETED, format_time
from cursus.replay.finding_limits import MAX_FINDINGS
from cursus.replay.rows.snapshot_runs import compress_batch
from inspect_db.cli.program import run
from inspect_db.load import BuildError, BuildOptions
from inspect_db.load.backup_history import reading
from inspect_db.load.watch import watch
from inspect_db.salvage import open_backups
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.copies import open_and_check
from inspect_db.schema import schema_objects
from inspect_db.sources import extract
from inspect_db.sql.backup_history import summarize_history

INTERNAL = layout.INTERNAL_TOPIC
COMMITS = "select group_name, epoch, committed_offset from offset_revisions"
BILLING = f"{COMMITS} where group_name = 'billing'"
OUTCOMES = "select backup, outcome from history_backups"


class Site:
    """A log directory, and the folder of its nightly backups."""

    def __init__(self, folder):
        self.folder, self.log_dir, self.series = folder, folder / "data", folder / "nightly"
        self.database = folder / "a.db"
        #: How far the clock is ahead. The span of a restore begins with a whole second.
        self.hours = 0

    def read_clock(self):
        return time.time_ns() + self.hours * 3600 * 10**9

    def act(self, *actions, compact=False):
        """An action is a group with its commits, or with `register` or `delete`."""
        machine = replace(this_machine(), now_ns=self.read_clock)
        with BlockingRuntime.start(str(self.log_dir), machine=machine) as runtime:
            storage = runtime.storage
            if "orders" not in storage.topics:
                storage.create_topic("orders", {"partitions": 1})
                storage.publish("orders", 0, [Record(payload=bytes(3000)) for _ in range(100)])
            for group, action in actions:
                if action == "register":
                    storage.register_group(group, "orders", 1)
                elif action == "delete":
                    storage.delete_group(group)
                else:
                    for offset in action:
                        storage.commit_offsets(group, "orders", {0: offset})
            for partition in range(storage.topics[INTERNAL].partitions if compact else 0):
                storage.partition(INTERNAL, partition).roll()
                storage.compact(INTERNAL, partition)

    def act_later(self, *actions, compact=False):
        self.hours += 1
        self.act(*actions, compact=compact)
        os.utime(max(self.log_dir.glob("orders/*.log")), ns=(self.read_clock(),) * 2)

    def restore(self, source):
        """Run `cursus replace`, and return its archive."""
        self.hours += 1
        archive = self.folder / f"archive-{self.hours}"
        now = datetime.fromtimestamp(self.read_clock() / 1e9, UTC)
        with (
            patch.object(restore_line, "read_clock", return_value=now),
            replacement(str(self.log_dir), str(source), str(archive)) as it,
        ):
            it.execute()
        return archive

    def night(self, number):
        return self.series / format_time(1_800_000_000 + 86_400 * number)

    def back_up(self, number):
        self.series.mkdir(exist_ok=True)
        back_up(str(self.log_dir), str(self.night(number)))

    def roll_back(self, number):
        shutil.rmtree(self.log_dir)
        shutil.copytree(self.night(number), self.log_dir)
        (self.log_dir / layout.CHECKSUM_LIST).unlink()

    def build(self, history=None, **options):
        history = self.series if history is None else history
        return inspect_db.build(self.log_dir, self.database, history=history, **options)

    def rows(self, sql):
        with closing(sqlite3.connect(self.database)) as connection:
            return sorted(connection.execute(sql), key=lambda row: [(it is None, it) for it in row])

    def outcomes(self):
        return [outcome for _, outcome in self.rows(OUTCOMES)]

    def segment_with_commits(self, number):
        return max((self.night(number) / INTERNAL).glob("*.log"), key=os.path.getsize)


def commits(group, epoch, offsets):
    return [(group, epoch, offset) for offset in offsets]


ALL_COMMITS = [
    *commits("billing", 1, range(1, 31)),
    *commits("shipping", 1, range(1, 9)),
    *commits("shipping", 3, range(1, 4)),
]


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """Night 1 has the beginning of the segments of night 2. Night 3 follows their compaction."""
    site = Site(tmp_path_factory.mktemp("history"))
    site.act(("billing", "register"), ("shipping", "register"), ("billing", range(1, 6)))
    site.back_up(1)
    site.act(
        *(("billing", range(6, 11)), ("shipping", range(1, 9))),
        *(("shipping", "delete"), ("shipping", "register"), ("shipping", range(1, 4))),
    )
    site.back_up(2)
    site.act(compact=True)
    site.act(("billing", range(11, 21)))
    site.back_up(3)
    site.act(compact=True)
    site.act(("billing", range(21, 31)))
    return site.folder


@pytest.fixture
def site(template, tmp_path):
    for name in ("data", "nightly"):
        assert os.spawnlp(os.P_WAIT, "cp", "cp", "-a", template / name, tmp_path) == 0  # is sparse
    return Site(tmp_path)


@pytest.fixture
def decoded(monkeypatch):
    """The paths of the backups' segments that are decoded."""
    paths, scan = [], reading.scan_segment

    def spy(evidence, files, visit):
        if visit is not None and files.ref.size:
            paths.append(f"{evidence.log_dir}/{files.ref.path}")
        return scan(evidence, files, visit)

    monkeypatch.setattr(reading, "scan_segment", spy)
    return paths


def test_each_commit_and_epoch_appears_once_with_its_backup(site, capsys):
    words = ["build", str(site.log_dir), "-o", str(site.database), "--history", str(site.series)]
    assert run(words) == 0
    said = " ".join(capsys.readouterr().err.split())
    assert "Added 31 records of __consumer_offsets from 3 backups. The history is complete" in said
    assert "warning" not in said
    assert site.rows(COMMITS) == ALL_COMMITS
    nights = {None: range(20, 31), 2: range(1, 10), 3: range(10, 20)}
    for number, offsets in nights.items():
        backup = "null" if number is None else f"'{site.night(number)}'"
        where = f"where group_name = 'billing' and backup is {backup}"
        assert site.rows(f"select committed_offset from offset_revisions {where}") == [
            (offset,) for offset in offsets
        ]
    second = str(site.night(2))
    assert site.rows(
        "select epoch, type, backup from lifecycle_epochs where group_name = 'shipping'"
    ) == [
        (1, "group_registration", second),
        (2, "group_tombstone", second),
        (3, "group_registration", None),
    ]
    assert site.rows("select group_name, epoch, state, commits from group_lives") == [
        ("billing", 1, "current", 30),
        ("shipping", 1, "over", 8),
        ("shipping", 3, "current", 3),
    ]
    assert site.rows("select group_name, offset_before, cause from offset_losses") == [
        ("shipping", 8, "group_deleted")
    ]
    assert site.rows("select count(*), count(backup), count(actor) from events") == [(47, 31, 2)]
    assert site.rows("select * from history_gaps") == []
    for path, position, length in site.rows("select path, position, length from offset_revisions"):
        frame = (site.log_dir / path).read_bytes()[position : position + length]
        assert int.from_bytes(frame[:4], "big") == length - 4


PAST = {
    "passed_records",
    *("build", "consumer_records", "lifecycle_records", "snapshots", "snapshot_offsets", "events"),
    *("snapshot_runs", "group_lives", "offset_losses", "offset_history", "lifecycle_epochs"),
    *("offset_revisions", "history_backups", "history_gaps"),
}
PRESENT_QUERIES = (
    *("unread", "files_to_back_up", "other_files", "age_of_parts", "ignored_commits", "space"),
    *("orphan_consumer_records", "rejected_records", "disputed_offsets", "findings_by_code"),
)


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_present_state_is_that_of_the_directory_alone(site, capsys, is_damaged):
    if is_damaged:  # the backups still have the registration that this destroys
        logs = (site.log_dir / INTERNAL).glob("*.log")
        log = next(it for it in logs if b'registration","group":"billing' in it.read_bytes())
        log.write_bytes(log.read_bytes().replace(b"CDM2", b"XXXX", 1))
    files = {it: it.stat().st_ctime_ns for it in site.folder.glob("*/**/*")}
    outputs = []
    for history in ([], [site.series]):
        site.build(history, as_of=timestamps.from_unix_ns(10**18 * 2), force=True)
        database = str(site.database)
        output = {it: site.rows(f"select * from {it}") for it in schema_objects() if it not in PAST}
        output["current"] = site.rows(
            "select group_name, epoch from group_lives where state = 'current'"
        )
        for words in (
            *(["query", database, name, "--csv"] for name in PRESENT_QUERIES),
            *([name, database, "--json"] for name in ("verdict", "findings", "inventory")),
            ["diff", database, str(site.night(1))],
        ):
            capsys.readouterr()
            output[" ".join(words)] = run(words), capsys.readouterr().out
        outputs.append(output)
    assert site.rows("select sum(records) >= 30 from history_backups") == [(1,)]
    assert outputs[1] == outputs[0]
    assert {it: it.stat().st_ctime_ns for it in site.folder.glob("*/**/*")} == files
    run(["build", str(site.log_dir), "-o", str(site.database), "--history", str(site.series)])
    assert ("complete since" in " ".join(capsys.readouterr().err.split())) is not is_damaged


def test_a_missed_night_leaves_a_gap_and_the_commits_before_it_count(site):
    shutil.rmtree(site.night(2))
    assert site.build().notes == ()
    assert site.rows(BILLING) == commits("billing", 1, [*range(1, 6), *range(10, 31)])
    assert site.rows("select commits from group_lives where group_name = 'billing'") == [(26,)]
    assert site.rows("select sum(records) from history_gaps") == [(15,)]
    ((gap_end,),) = site.rows("select max(not_after) from history_gaps")
    with closing(sqlite3.connect(site.database)) as connection:
        assert summarize_history(connection).complete_since[:19] > gap_end
    ((moment,),) = site.rows("select committed_at from snapshots where revision = 4")
    with inspect_db.open(site.database) as database:
        (row,) = database.query("offsets_at", moment=moment, group="billing").dicts()
        assert not database.query("offsets_at", moment="2100-01-01", group="billing").notes
    assert (row["committed_offset"], row["backup"]) == (4, str(site.night(1)))


def test_a_gap_at_the_end_of_an_epoch_gives_no_bound_for_its_loss(tmp_path):
    site = Site(tmp_path)
    idle = [(f"idle-{it}", action) for it in range(2) for action in ("register", [1])]
    site.act(("billing", "register"), ("billing", range(1, 11)), *idle)
    site.back_up(1)
    site.act(("billing", range(11, 31)), ("billing", "delete"), ("billing", "register"))
    site.act(("billing", [1]), compact=True)
    site.build()
    assert site.rows("select offset_before, repeated_at_most from offset_losses") == [(10, None)]
    with inspect_db.open(site.database) as database:
        told = {
            it: str(database.query("offset_losses", group=it).notes) for it in ("billing", "idle-1")
        }
    assert 'the last commits before a deletion of group "billing" may be' in told["billing"]
    assert told["idle-1"] == "()"


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [True, False])
def test_undone_commits_are_left_out_and_the_summary_says_so(site, is_recorded):
    site.act_later(("billing", [31, 32]))
    site.back_up(4)
    site.restore(site.night(3)) if is_recorded else site.roll_back(3)
    kept = commits("billing", 1, range(1, 21))
    (warning,) = site.build().notes
    assert f"has left out {site.night(4)}" in warning
    assert ("the restore at" in warning, "damaged" in warning) == (is_recorded, not is_recorded)
    assert site.rows(BILLING) == kept
    # The log grows beyond the end of that backup.
    site.act_later(("billing", range(41, 61)))
    site.build()
    assert site.outcomes() == ["used", "used", "used", "diverged"]
    assert site.rows(BILLING) == kept + commits("billing", 1, range(41, 61))
    with closing(sqlite3.connect(site.database)) as connection:
        summary = summarize_history(connection).describe()
    assert ("However, a restore has undone" if is_recorded else "rolled back") in summary


def hide_undone_commits(site):
    """Commit beyond them, and compact before a backup can have what would disprove them."""
    site.act_later(("billing", range(81, 91)), compact=True)


@pytest.mark.slow
def test_only_a_recorded_restore_shows_undone_commits_within_a_gap(site):
    site.back_up(4)
    site.act_later(("billing", [31, 32]))
    site.back_up(5)
    archive = site.restore(site.night(4))
    hide_undone_commits(site)
    site.build([site.series, archive])
    assert site.outcomes() == ["diverged", *["used"] * 4, "diverged"]
    assert site.rows(BILLING) == commits("billing", 1, [*range(1, 31), 90])
    (site.log_dir / layout.RESTORE_HISTORY).unlink()
    site.build(update=True)
    assert site.rows(BILLING) == commits("billing", 1, [*range(1, 33), 90])


@pytest.mark.slow
def test_a_commit_from_the_very_moment_of_a_restore_is_undone(site):
    site.back_up(4)
    with patch.object(site, "read_clock", return_value=(int(time.time()) + 60) * 10**9):
        site.act(("billing", [31]))
        site.back_up(5)
        site.restore(site.night(4))
    hide_undone_commits(site)
    site.build()
    assert site.rows(BILLING) == commits("billing", 1, [*range(1, 31), 90])


@pytest.mark.slow
@pytest.mark.parametrize(("night", "kept"), [(5, [31]), (6, [41])], ids=["undone", "later"])
def test_no_commit_that_one_of_several_restores_has_undone_is_loaded(site, night, kept):
    site.back_up(4)
    site.act_later(("billing", [31]))
    site.back_up(5)
    site.act_later(("billing", [32]))
    first = site.restore(site.night(4))
    site.act_later(("billing", [41]))
    site.back_up(6)
    site.act_later(("billing", [42]))
    site.back_up(7)
    site.build(update=True)
    second = site.restore(site.night(night))
    hide_undone_commits(site)
    # Somebody has started a broker on an archive, which therefore ends after every span.
    old_host = Site(site.folder)
    old_host.log_dir, old_host.hours = first, site.hours
    old_host.act_later(("billing", [33]))
    notes = site.build(paths := [site.series, first, second], update=True).notes
    assert all("the restore at" in it for it in notes if "left out" in it)
    assert site.rows(BILLING) == commits("billing", 1, [*range(1, 31), *kept, 90])
    updated = read_past(site)
    site.build(paths, force=True)
    assert updated == read_past(site)


@pytest.mark.slow
def test_a_backup_from_before_the_first_group_is_used_and_can_be_restored(tmp_path):
    site = Site(tmp_path)
    site.act()
    site.back_up(1)
    site.act_later(("billing", "register"), ("billing", [1]))
    site.back_up(2)
    assert (site.build().notes, site.outcomes()) == ((), ["used", "used"])
    site.restore(site.night(1))
    assert "the restore at" in site.build().notes[0]
    assert site.outcomes() == ["used", "diverged"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "abandoned",
    [
        [("billing", [90])],  # higher than a later commit
        [("billing", [31]), ("promo", "register")],  # the only record of its key
    ],
)
def test_a_later_record_can_disprove_commits_that_compaction_has_removed(site, abandoned):
    site.back_up(4)
    site.act(*abandoned)
    site.back_up(5)
    site.roll_back(4)
    # These fill every partition beyond the end of the abandoned backup.
    others = [(f"group-{it}", what) for it in range(12) for what in ("register", "delete")]
    site.act(("billing", [41, 42, 43]), *others, compact=True)
    site.build()
    assert site.outcomes() == ["used"] * 4 + ["diverged"]


def test_a_backup_of_another_directory_is_left_out(site, tmp_path):
    other = Site(tmp_path / "other")
    other.folder.mkdir()
    other.act(("billing", "register"), ("shipping", "register"), ("billing", range(1, 6)))
    (warning,) = site.build([site.series, other.log_dir]).notes
    assert f"left out {other.log_dir}" in warning
    assert "another directory, or from before a recovery" in warning
    assert site.rows(COMMITS) == ALL_COMMITS


def edit_own_log(site, old, new):
    """Replace the first ``old`` in the commits of the directory. ``None`` deletes that segment."""
    log = next(
        it for it in sorted(site.log_dir.glob(f"{INTERNAL}/*.log")) if old in it.read_bytes()
    )
    log.unlink() if new is None else log.write_bytes(log.read_bytes().replace(old, new, 1))


def change_many_commits(site):
    """Findings name only the first changed records of a segment."""
    site.act(("billing", [30] * (MAX_FINDINGS + 5)))
    shutil.rmtree(site.night(4))
    site.back_up(4)
    log = max(site.log_dir.glob(f"{INTERNAL}/*.log"), key=os.path.getsize)
    log.write_bytes(log.read_bytes().replace(b'"offset":30}', b'"offset":20}'))


def roll_back_and_go_on(site):
    site.roll_back(3)
    site.act(("billing", range(41, 61)))


def start_anew(site):
    shutil.rmtree(site.log_dir)
    site.act(("billing", "register"), ("shipping", "register"), ("billing", range(1, 6)))


def lose_partition(site):
    for path in site.log_dir.glob(f"{INTERNAL}/partition_3*"):
        path.unlink()


ALL_USED = ["used"] * 4
ACCIDENTS = {
    "none": (lambda site: None, ALL_USED),
    "bit in a registration": (lambda it: edit_own_log(it, b'_count":1', b'_count":0'), ALL_USED),
    "bit in a commit": (lambda it: edit_own_log(it, b'"offset":20}', b'"offset":21}'), ALL_USED),
    "bit in a key": (lambda it: edit_own_log(it, b'"offset":20}', b'"offsdt":20}'), ALL_USED),
    "bit in an offset": (
        lambda it: edit_own_log(it, b"sets\0\0\0\1\0", b"sets\0\0\0\1\1"),
        ALL_USED,
    ),
    "many bits": (change_many_commits, ALL_USED),
    "invalid frame": (lambda it: edit_own_log(it, b"CDM2", b"XXXX"), ALL_USED),
    "lost first segment": (lambda it: edit_own_log(it, b"registration", None), ALL_USED),
    "lost last segment": (lambda it: edit_own_log(it, b'"offset":30}', None), ALL_USED),
    "lost partition": (lose_partition, ALL_USED),
    "rollback": (roll_back_and_go_on, ["used", "used", "used", "diverged"]),
    "another directory": (start_anew, ["unrelated"] * 4),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ACCIDENTS)
def test_the_history_and_a_salvage_agree_on_which_backups_are_of_this_log(site, name):
    accident, outcomes = ACCIDENTS[name]
    site.back_up(4)
    accident(site)
    site.build()
    paths = [str(site.night(it)) for it in range(1, 5)]
    with (
        open_and_check(str(site.log_dir)) as (evidence, plan),
        open_backups(paths, evidence, plan) as backups,
    ):
        relations = [Comparison(evidence, plan, it).find_relation(INTERNAL) for it in backups]
    meanings = {"same": "used", "diverged": "diverged", "other": "unrelated"}
    assert site.outcomes() == [meanings[it] for it in relations] == outcomes
    if outcomes == ALL_USED:
        revisions = site.rows("select group_name, epoch, revision from offset_revisions")
        assert len(revisions) == len(set(revisions))
        assert set(revisions) >= set(ALL_COMMITS)  # whose revisions equal their offsets


def change_digit(site, number):
    log = site.segment_with_commits(number)
    log.write_bytes(log.read_bytes().replace(b'"offset":2}', b'"offset":3}'))


def change_digit_without_list(site, number):
    change_digit(site, number)
    (site.night(number) / layout.CHECKSUM_LIST).unlink()


def destroy_without_list(site, number):
    log = site.segment_with_commits(number)
    log.write_bytes(log.read_bytes().replace(b"CDM2", b"XXXX", 1))
    (site.night(number) / layout.CHECKSUM_LIST).unlink()


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])  # a file that is only compared, and one that is decoded
@pytest.mark.parametrize(
    "damage",
    [
        *(change_digit, change_digit_without_list, destroy_without_list),
        lambda site, number: site.segment_with_commits(number).write_bytes(b""),
        lambda site, number: site.segment_with_commits(number).unlink(),
        lambda site, number: (site.night(number) / layout.CHECKSUM_LIST).write_bytes(bytes(99)),
        lambda site, number: site.night(number).rename(f"{site.night(number)}.damaged"),
    ],
)
def test_a_damaged_backup_is_named_and_left_out(site, damage, number):
    damage(site, number)
    assert str(site.night(number)) in site.build().notes[0]
    assert site.outcomes() == ["damaged" if it == number else "used" for it in (1, 2, 3)]
    assert set(site.rows(COMMITS)) <= set(ALL_COMMITS)


def pack(backup, archive):
    with tarfile.open(archive, "w:gz", compresslevel=1) as tar:
        tar.add(backup, "monday", filter=lambda it: None if "index" in it.name else it)


def test_each_backup_beside_a_series_is_read_or_named(site):
    single = site.night(2).rename(site.series / "monday")
    pack(site.night(3), archive := site.series / "tuesday.tar.gz")
    site.night(3).rename(site.series / BEING_DELETED)
    (unknown := site.series / "wednesday.7z").write_bytes(b"7z\xbc\xaf")
    (site.series / "latest").symlink_to(site.night(1))
    (site.series / "dangling").symlink_to(site.night(9))
    (site.series / ".cursus-backup-1" / INTERNAL).mkdir(parents=True)
    (site.series / "notes.txt").write_text("no backup")
    (warning,) = site.build().notes
    assert f"left out {unknown}" in warning
    assert dict(site.rows(OUTCOMES)) == {
        **{str(it): "used" for it in (site.night(1), single, archive)},
        str(unknown): "unreadable",
    }
    assert site.rows(COMMITS) == ALL_COMMITS


def test_a_backup_with_an_archive_in_it_is_no_folder_of_backups(site):
    single = site.night(2).rename(site.folder / "monday")
    (single / "notes.7z").write_bytes(b"7z\xbc\xaf")
    site.build(single)
    assert site.rows(OUTCOMES) == [(str(single), "used")]


def test_a_running_log_directory_beside_its_series_is_no_backup(site):
    with BlockingRuntime.start(str(site.log_dir)):
        site.build(site.folder)
    assert site.rows(OUTCOMES) == [(str(site.night(it)), "used") for it in (1, 2, 3)]


@contextmanager
def leave_open_files(count):
    """Let this process open only so many more files."""
    limits, taken = resource.getrlimit(resource.RLIMIT_NOFILE), []
    highest = max(map(int, os.listdir("/proc/self/fd")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + count + 1, limits[1]))
    try:
        with suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(count):
            os.close(taken.pop())
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for fd in taken:
            os.close(fd)


@pytest.mark.slow
@pytest.mark.parametrize("is_packed", [False, True])
def test_a_lack_of_open_files_fails_the_build_and_blames_no_backup(site, monkeypatch, is_packed):
    if is_packed:
        pack(site.night(2), site.series / "monday.tar.gz")
        shutil.rmtree(site.night(2))
    site.build()  # imports need files too
    read = reading.BackupReader.read

    def read_with_few_files(reader, backup):
        with leave_open_files(count):
            return read(reader, backup)

    monkeypatch.setattr(reading.BackupReader, "read", read_with_few_files)
    for count in range(20):  # noqa: B007
        with suppress(BuildError):
            assert site.build().notes == ()
            break
    assert 0 < count < 19
    assert site.rows(COMMITS) == ALL_COMMITS


def test_a_lack_of_temporary_space_fails_the_build(site, monkeypatch):
    pack(site.night(2), site.series / "monday.tar.gz")
    monkeypatch.setattr(extract, "RESERVE_BYTES", 4)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with pytest.raises(BuildError, match=r"monday\.tar\.gz.*Set TMPDIR"):
        site.build()
    assert not site.database.exists()


@pytest.mark.slow
def test_more_backups_need_no_more_open_files(site, monkeypatch):
    for night in range(4, 10):
        site.act(("billing", [30 + night] * 2))
        site.back_up(night)
        site.act(compact=True)
    held, read = {}, reading.BackupReader.read

    def read_and_list_open_files(reader, backup):
        copy = read(reader, backup)
        held[copy.path] = Counter(map(os.path.basename, list_open_files(site.series)))
        return copy

    monkeypatch.setattr(reading.BackupReader, "read", read_and_list_open_files)
    assert site.build().notes == ()
    assert (len(held), any(held.values())) == (9, True)
    # The clock decides which segments a compaction leaves, so no fixed number is the limit.
    for backup, names in held.items():
        assert names <= Counter(os.listdir(f"{backup}/{INTERNAL}")), backup


def test_archives_and_earlier_series_serve_too_and_a_broken_archive_is_named(site, decoded):
    (archives := site.folder / "archives").mkdir()
    archive, broken = archives / "night.tar.gz", site.folder / "broken.tar.gz"
    pack(site.night(3), archive)
    broken.write_bytes(archive.read_bytes()[:-200])
    shutil.rmtree(site.night(3))
    (earlier := site.series / f"series-{site.night(3).name}").mkdir()
    site.night(2).rename(earlier / site.night(2).name)
    paths = [site.series, archives, broken, site.night(1)]
    (warning,) = site.build(paths).notes
    assert f"left out {broken}" in warning
    assert site.rows(COMMITS) == ALL_COMMITS
    decoded.clear()
    assert not site.build(paths, update=True).full
    assert (decoded, site.rows(COMMITS)) == ([], ALL_COMMITS)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["read_listed_digests", "hash_files", "scan_segment"])
def test_a_nightly_run_may_rename_and_delete_backups_meanwhile(site, monkeypatch, moment):
    original = getattr(reading, moment)
    renamed = site.series / f"{site.night(2).name}.suspect"

    def interfere(evidence, *arguments):
        if evidence.log_dir == str(site.night(2)) and not renamed.exists():
            site.night(2).rename(renamed)
        if evidence.log_dir == str(site.night(1)) and site.night(1).exists():
            shutil.rmtree(site.night(1).rename(site.series / "being-deleted"))
        return original(evidence, *arguments)

    monkeypatch.setattr(reading, moment, interfere)
    assert site.build().notes == ()
    assert site.rows(OUTCOMES) == [(str(renamed), "used"), (str(site.night(3)), "used")]
    assert site.rows(COMMITS) == ALL_COMMITS


def read_past(site):
    tables = PAST - {"build", "snapshot_runs", "snapshot_offsets"}
    columns = {it: schema_objects()[it].columns.keys() - {"file_id"} for it in tables}
    return {it: site.rows(f"select {', '.join(sorted(columns[it]))} from {it}") for it in tables}


@pytest.mark.slow
def test_an_update_decodes_each_segment_once_and_equals_a_build(site, decoded):
    def check_update():
        assert not site.build(update=True).full
        updated, before = read_past(site), decoded[:]
        fresh = Site(site.folder)
        fresh.database = site.folder / "fresh.db"
        fresh.build(force=True)
        decoded[:] = before
        assert updated == read_past(fresh)

    site.build()
    assert not [path for path in decoded if path.startswith(str(site.night(1)))]
    decoded.clear()
    site.act(("billing", [31]))
    site.back_up(4)
    check_update()
    site.night(2).rename(f"{site.night(2)}.suspect")
    check_update()
    assert decoded == []
    site.act(compact=True)
    check_update()
    assert {os.path.dirname(os.path.dirname(path)) for path in decoded} <= {
        str(site.night(4)),
        str(site.night(3)),
        f"{site.night(2)}.suspect",
    }
    assert site.rows(COMMITS) == sorted(ALL_COMMITS + commits("billing", 1, [31]))
    assert not list(site.folder.glob("a.db.*"))
    shutil.rmtree(f"{site.night(2)}.suspect")
    check_update()
    assert (site.folder / "a.db.history").exists()  # it has the commits of the deleted backup


def test_an_update_without_the_option_removes_the_history_and_says_so(site):
    site.build()
    result = site.build([], update=True)
    assert "run `inspect-db build` with --history" in result.notes[-1]
    assert result.kept == f"{site.database}.history"
    for table in ("_consumer_records", "_base_offsets", "_batches", "_backup_files"):
        assert site.rows(f"select * from {table} where file_id < 0") == []
    assert site.rows(OUTCOMES) == site.rows("select * from _backup_scans") == []


def test_watch_takes_up_a_new_backup_and_warns_once(site):
    site.night(1).rename(f"{site.night(1)}.damaged")
    held_back = site.night(2).rename(site.folder / "elsewhere")
    lines, rounds = [], [lambda: held_back.rename(site.night(2)), lambda: site.act(("billing", []))]
    options = BuildOptions(0, history=(str(site.series),))

    def wait():
        if len(rounds) == 1:
            assert site.rows(COMMITS) == ALL_COMMITS
        rounds.pop(0)()

    with pytest.raises(IndexError):
        watch(str(site.log_dir), str(site.database), options, lines.append, wait)
    assert sum("has left out" in line for line in lines) == 1
    assert sum("The history is complete since" in line for line in lines) == 1


@pytest.mark.slow
def test_watch_agrees_with_a_build_after_a_restore(site):
    site.act_later(("billing", [31]))
    site.back_up(4)
    lines, rounds = [], [lambda: site.restore(site.night(3)), lambda: hide_undone_commits(site)]
    options = BuildOptions(0, history=(str(site.series),))

    def wait():
        rounds.pop(0)()

    with pytest.raises(IndexError):
        watch(str(site.log_dir), str(site.database), options, lines.append, wait)
    assert sum("the restore at" in line for line in lines) == 1
    watched = read_past(site)
    site.build(force=True)
    assert watched == read_past(site)
    assert site.rows(BILLING) == commits("billing", 1, [*range(1, 21), 90])


def test_query_builds_with_history_but_adds_none_to_a_database(site, capsys):
    words = ["--history", str(site.series), "--csv", "--sql", "select count(*) from snapshots"]
    assert run(["query", str(site.log_dir), *words]) == 0
    assert capsys.readouterr().out.split() == ["count(*)", "41"]
    site.build([])
    for command, rest in (("query", words), ("shell", words[:2]), ("serve", words[:2])):
        assert run([command, str(site.database), *rest]) == 2
        assert "is a database already" in " ".join(capsys.readouterr().err.split())


def test_a_pattern_that_the_shell_has_expanded_gets_a_hint(site, capsys):
    pattern = ["--history", *map(str, site.series.iterdir())]
    for words in (["build", "-o", str(site.database)], ["query"], ["serve"]):
        assert run([*words, str(site.log_dir), *pattern]) == 2
        assert "the directory of the backups" in " ".join(capsys.readouterr().err.split())


def test_a_path_that_is_no_backup_is_refused(site):
    (empty := site.folder / "empty").mkdir()
    (text := site.folder / "notes.txt").write_text("no backup")
    for path in ("", empty, text, site.night(9), site.folder / "absent", site.night(1) / "orders"):
        with pytest.raises(BuildError, match="--history"):
            site.build([path])
    with pytest.raises(BuildError, match="needs a whole log directory"):
        inspect_db.build(site.log_dir / INTERNAL, site.database, history=site.series)
    with pytest.raises(BuildError, match="inside the backup"):
        inspect_db.build(site.log_dir, site.night(1) / "a.db", history=site.series)
    with pytest.raises(ValueError, match="history"):
        site.build(7)
    assert not site.database.exists()


def test_a_part_of_a_run_has_the_snapshots_that_were_written():
    rng, offsets, payloads = random.Random(5), [0, 0, 0], []
    for revision in range(1, 41):
        offsets = [offset + rng.choice((0, 1, 1000)) for offset in offsets]
        items = tuple(map(consumer.OffsetItem, (0, 2, 5), offsets))
        time = timestamps.from_unix_ns(10**18 + revision)
        record = consumer.ConsumerRecord(
            "offset_snapshot", "g", 1, "t", revision=revision, offsets=items, timestamp=time
        )
        payloads.append((revision, offsets, time, consumer.encode(record)))
    numbers = range(40)
    (whole,) = compress_batch(
        [1000 * it for it in numbers],
        [100 + it for it in numbers],
        [3 * it for it in numbers],
        [record.key().encode()] * 40,
        [it[3] for it in payloads],
    ).runs()
    for _ in range(30):
        chosen = sorted(rng.sample(numbers, rng.randrange(41)))
        parts = list(whole.select({3 * it for it in chosen}))
        singles = [single for part in parts for single in part.split_into_snapshots()]
        assert [(it.revision, it.first, it.began) for it in singles] == [
            payloads[it][:3] for it in chosen
        ]
        assert [(it.address.position, it.address.length) for it in singles] == [
            (1000 * it, 100 + it) for it in chosen
        ]
        for part in parts:
            assert (part.last, part.ended) == payloads[part.last_revision - 1][1:3]
