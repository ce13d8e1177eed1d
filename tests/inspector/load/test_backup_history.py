"""`build --history` adds what compaction has removed, and nothing of another history."""

import os
import random
import shutil
import sqlite3
import tarfile
from contextlib import closing

import pytest

import inspect_db
from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main as cursus_main
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import records as consumer
from cursus.formats.record import Record
from cursus.formats.recovery.series_names import format_time
from cursus.replay.rows.snapshot_runs import compress_batch
from inspect_db.cli.program import run
from inspect_db.load import BuildError, BuildOptions
from inspect_db.load.backup_history import reading
from inspect_db.load.watch import watch
from inspect_db.schema import schema_objects
from inspect_db.sql.backup_history import summarize_history

INTERNAL = layout.INTERNAL_TOPIC
COMMITS = "select group_name, epoch, committed_offset, unconfirmed from offset_revisions"
OUTCOMES = "select backup, outcome from history_backups"


class Site:
    """A log directory, and the folder of its nightly backups."""

    def __init__(self, folder):
        self.folder, self.log_dir, self.series = folder, folder / "data", folder / "nightly"
        self.database = folder / "a.db"

    def act(self, *actions, compact=False):
        """An action is a group with its commits, or with `register` or `delete`."""
        with BlockingRuntime.start(str(self.log_dir)) as runtime:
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


def commits(group, epoch, offsets, unconfirmed=0):
    return [(group, epoch, offset, unconfirmed) for offset in offsets]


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
    assert site.rows("select count(*), count(backup) from events") == [(45, 31)]
    assert site.rows("select * from history_gaps") == []
    for path, position, length in site.rows("select path, position, length from offset_revisions"):
        frame = (site.log_dir / path).read_bytes()[position : position + length]
        assert int.from_bytes(frame[:4], "big") == length - 4


PAST = {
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


def test_a_missed_night_leaves_a_gap_and_unconfirmed_commits(site):
    shutil.rmtree(site.night(2))
    (note,) = site.build().notes
    assert f"no newer copy confirms 6 records from {site.night(1)}" in note
    assert site.rows(f"{COMMITS} where group_name = 'billing'") == [
        *commits("billing", 1, range(1, 6), unconfirmed=1),
        *commits("billing", 1, range(10, 31)),
    ]
    assert site.rows("select previous_offset from offset_revisions where revision = 10") == [
        (None,)
    ]
    assert site.rows("select commits from group_lives where group_name = 'billing'") == [(21,)]
    assert site.rows("select sum(records), sum(unconfirmed) from history_gaps") == [(15, 6)]
    assert site.rows("select * from history_gaps where records > 0 and unconfirmed > 0") == []
    ((gap_end,),) = site.rows("select max(not_after) from history_gaps")
    with closing(sqlite3.connect(site.database)) as connection:
        assert summarize_history(connection).complete_since[:19] > gap_end
    ((moment,),) = site.rows("select committed_at from snapshots where revision = 4")
    with inspect_db.open(site.database) as database:
        (row,) = database.query("offsets_at", moment=moment, group="billing").dicts()
        notes = database.query("offset_losses", group="billing").notes
        assert not database.query("offsets_at", moment="2100-01-01", group="billing").notes
        steps = database.query("forward_steps", group="billing", min_step=2).dicts()
    assert (row["committed_offset"], row["backup"], row["unconfirmed"]) == (
        4,
        str(site.night(1)),
        1,
    )
    assert any('group "billing" that no newer copy confirms' in note for note in notes)
    assert not any("--history" in note for note in notes)
    assert [(it["first_offset"], it["kind"]) for it in steps] == [(0, "several_commits")]


def test_a_gap_at_the_end_of_an_epoch_gives_no_bound_for_its_loss(tmp_path):
    site = Site(tmp_path)
    # These groups never commit again, so their commits confirm the earlier ones of billing.
    idle = [(f"idle-{it}", action) for it in range(12) for action in ("register", [1])]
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


def test_a_gap_is_apart_from_the_unconfirmed_commits_before_it(tmp_path):
    site = Site(tmp_path)
    site.act(("billing", "register"), ("billing", [1, 2, 3]))
    site.back_up(1)
    site.act(("billing", [4, 5, 6]), compact=True)
    site.build()
    first, third, sixth = (
        it for (it,) in site.rows("select committed_at from snapshots where revision in (1, 3, 6)")
    )
    assert site.rows("select * from history_gaps") == [(first, sixth, 0, 3), (third, sixth, 2, 0)]


def replace_with_night_3(site):
    words = ["replace", "--log-dir", site.log_dir, "--with", site.night(3), "--execute"]
    with pytest.raises(SystemExit, match="0"):
        cursus_main([*map(str, words), "--archive", str(site.folder / "old")])


@pytest.mark.slow
@pytest.mark.parametrize("restore", [replace_with_night_3, lambda site: site.roll_back(3)])
def test_commits_that_a_restore_has_abandoned_never_pass(site, restore):
    site.act(("billing", [31, 32]))
    site.back_up(4)
    restore(site)
    billing = f"{COMMITS} where group_name = 'billing'"
    kept = commits("billing", 1, range(1, 21))
    (warning,) = site.build().notes
    assert f"has left out {site.night(4)}" in warning
    assert site.rows(billing) == kept
    # The log grows beyond the end of that backup.
    site.act(("billing", range(41, 61)))
    site.build()
    assert site.outcomes() == ["used", "used", "used", "diverged"]
    assert site.rows(billing) == kept + commits("billing", 1, range(41, 61))


def test_abandoned_commits_that_nothing_disproves_are_marked_and_prove_no_loss(site):
    site.back_up(4)
    site.act(("billing", [31, 32]), ("billing", "delete"), ("billing", "register"))
    site.back_up(5)
    site.roll_back(4)
    again = [("billing", "delete"), ("billing", "register")]
    site.act(("billing", [41, 42, 43]), *again, *again, ("billing", [1]), compact=True)
    site.build()
    assert site.outcomes() == ["used"] * 5
    assert site.rows(f"{COMMITS} where committed_offset > 30") == commits("billing", 1, [31, 32], 1)
    assert site.rows(
        "select epoch, unconfirmed from lifecycle_epochs where group_name = 'billing' and epoch > 1"
    ) == [(2, 1), (3, 1), (5, 0)]
    assert site.rows("select offset_before from offset_losses where offset_before > 30") == []
    assert (
        site.rows("select epoch from group_lives where epoch = 3 and group_name = 'billing'") == []
    )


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
    assert {row[:3] for row in site.rows(COMMITS)} <= {row[:3] for row in ALL_COMMITS}


def test_archives_and_earlier_series_serve_too_and_a_broken_archive_is_named(site, decoded):
    (archives := site.folder / "archives").mkdir()
    archive, broken = archives / "night.tar.gz", site.folder / "broken.tar.gz"
    with tarfile.open(archive, "w:gz", compresslevel=1) as tar:
        tar.add(site.night(3), "monday", filter=lambda it: None if "index" in it.name else it)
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
