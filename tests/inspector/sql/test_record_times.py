"""The time of each record in SQL, after an update, in a dump and in an export."""

import json
import os
import random
import shutil

import pytest
from support.timed_stores import TimedStore, stored_time

import inspect_db
from inspect_db.cli.program import run

TIMES = "select topic, partition, record_offset, appended_at from {} where topic = 'orders'"
FIRST = "orders/partition_0_segment_00000000000000000000"
UNTIMED = 'a filter on the time leaves out 2 records without a time, in topic "orders".'
UNCOUNTED = 'the times in this result leave out 2 records without a time, in topic "orders".'


def open_built(store, **options):
    path = store.log_dir.with_suffix(".db")
    inspect_db.build(store.log_dir, path, **options)
    return inspect_db.open(path)


def read_times(database, view="records"):
    return {row[:3]: row[3] for row in database.sql(TIMES.format(view)).rows}


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Offsets 3 and 4 of ``orders`` have no time, and the clock goes back before offset 205."""
    store = TimedStore(tmp_path_factory.mktemp("times") / "logs")
    with store.running():
        store.write(10, 3)
        store.write(10, topic="timed")
    with store.running(times=False):
        store.write(15, 2)
        store.write(15, topic="untimed")
    with store.running() as storage:
        store.write(20, 200)
        storage.partition("orders", 0).roll()
        store.write(5)
        store.write(30, 2)
        store.write(12, partition=1)
    store.ledger = {key: time for key, time in store.ledger.items() if key[0] == "orders"}
    return store


@pytest.fixture(scope="module")
def database(store):
    with open_built(store) as database:
        yield database


def test_each_record_has_the_time_of_the_ledger(store, database):
    assert read_times(database) == read_times(database, "committed_records") == store.ledger
    sql = "select * from appends where topic = 'orders' and partition = 0 order by first_offset"
    assert [row[2:] for row in database.sql(sql).rows] == [
        (stored_time(10), 0, 2, 3),
        (stored_time(20), 5, 204, 200),
        (stored_time(5), 205, 205, 1),
        (stored_time(30), 206, 207, 2),
    ]


def test_a_changed_record_has_no_time(store, tmp_path):
    copy = TimedStore(shutil.copytree(store.log_dir, tmp_path / "logs"))
    log = copy.log_dir / f"{FIRST}.log"
    log.chmod(0o600)
    log.write_bytes(log.read_bytes().replace(b"10-1", b"10-9"))
    with open_built(copy) as database:
        assert read_times(database) == store.ledger | {("orders", 0, 1): None}
        sql = f"select checksum_state from records where path = '{FIRST}.log' order by position"
        states = [state for (state,) in database.sql(sql).rows[:6]]
    assert states == ["intact", "changed", "intact", "unchecked", "unchecked", "intact"]


@pytest.mark.parametrize(
    ("since", "until", "expected"),
    [
        ("00", "59", [(206, 0, 0, 207), (1, 0, 0, 0)]),
        ("20.7", "20.8", [(200, 3, 5, 204), (0, 1, None, None)]),
        ("05", "05", [(1, 0, 205, 205), (0, 0, None, None)]),
        ("21", "30", [(2, 206, 206, 207), (0, 1, None, None)]),
        ("31", "59", [(0, 208, None, None), (0, 1, None, None)]),
    ],
)
def test_a_span_has_its_records_and_a_safe_start(database, since, until, expected):
    span = {"since": f"2026-09-08T08:00:{since}Z", "until": f"2026-09-08T08:00:{until}Z"}
    answer = database.query("written_between", topic="orders", **span)
    assert [row[2:6] for row in answer.rows] == expected
    assert list(answer.notes) == [UNTIMED]


def test_the_name_of_a_backup_ends_a_span_with_its_second(database):
    name = "2026-09-08T080005Z"
    answer = database.query("written_between", topic="orders", since=name, until=name)
    assert [row[2:6] for row in answer.rows] == [(1, 0, 205, 205), (0, 0, None, None)]


@pytest.mark.parametrize(
    ("sql", "note"),
    [
        ("select 1 from records where topic = 'orders' and appended_at >= '2026'", UNTIMED),
        ("select date(appended_at) as day from records where topic = 'orders' and day", UNTIMED),
        ("select max(appended_at) from committed_records where topic = 'orders'", UNCOUNTED),
        ("select 1 from records where topic = 'orders' order by appended_at limit 1", UNCOUNTED),
        ("select * from appends where topic = 'orders'", UNCOUNTED),
        ("select 1 from records where topic = 'timed' and appended_at >= '2026'", None),
        ("select appended_at, * from records where checksum_state = 'intact'", None),
        ("select appended_at as at, key from records order by at", None),
        ("select date(appended_at), count(*) from records group by date(appended_at)", None),
        ("select 1 from records where appended_at >= '2026' or appended_at is null", None),
    ],
)
def test_only_a_statement_that_drops_records_gets_a_note(database, sql, note):
    assert list(database.sql(sql).notes) == ([note] if note else [])


@pytest.mark.parametrize("until", ["2026-09-08", "2026-09-08T10:00+02:00"])
def test_a_span_includes_its_last_day_or_minute(database, until):
    assert database.query("written_between", topic="timed", until=until).rows[0][2] == 1
    backwards = database.query("written_between", topic="timed", since="2027-01-01", until=until)
    assert "since is later than until" in backwards.notes[0]


@pytest.mark.parametrize(
    ("condition", "count"),
    [
        ("= {}", 1),
        ("<= {}", 1),
        ("> {}", 0),
        ("between '2026' and {}", 1),
        (">= {}", 1),
        ("< {}", 0),
    ],
)
def test_a_comparison_with_the_very_second_is_right_or_has_a_note(database, condition, count):
    sql = f"select count(*) from records where topic = 'timed' and appended_at {condition}"
    for time in ("'2026-09-08T08:00:10'", "'2026-09-08T08:00:10+00:00'"):
        answer = database.sql(sql.format(time))
        assert bool(answer.notes) == (answer.rows != [(count,)])
    for time in (f"'{stored_time(10)}'", ":time"):
        answer = database.sql(sql.format(time), time="2026-09-08 08:00:10")
        assert (answer.rows, list(answer.notes)) == ([(count,)], [])


def test_a_diff_ignores_times_and_checksum_states(store, tmp_path, capsys):
    copy = TimedStore(shutil.copytree(store.log_dir, tmp_path / "logs"))
    (copy.log_dir / f"{FIRST}.crc").unlink()
    (log := copy.log_dir / f"{FIRST}.log").chmod(0o600)
    log.write_bytes(log.read_bytes().replace(b"10-1", b"10-9"))
    for name, side in (("a.db", store), ("b.db", copy)):
        inspect_db.build(side.log_dir, tmp_path / name, payload_bytes=100)
    run(["diff", str(tmp_path / "a.db"), str(tmp_path / "b.db")])
    assert "other content in 1 record" in " ".join(capsys.readouterr().out.split())


def test_absent_times_have_their_reason(store, database, tmp_path):
    assert "offsets_at" in database.query("written_between", topic="untimed").notes[0]
    inspect_db.build(store.log_dir, tmp_path / "none.db", records="none")
    with inspect_db.open(tmp_path / "none.db") as without_records:
        (note,) = without_records.sql("select * from appends").notes
    assert "--records none" in note


@pytest.mark.slow
def test_an_update_follows_the_checksum_file(tmp_path):
    """Each round hides the last slots, as if the broker had not yet written them."""
    store, rng = TimedStore(tmp_path / "logs"), random.Random(1)
    checksums = store.log_dir / f"{FIRST}.crc"
    with store.running():
        store.write(0, 2000, partition=1)  # with less old data, an update builds anew
    for second, count in enumerate((40, 3, 0, 70, 1, 0, 2, 50)):
        with store.running():
            for _ in range(2 * bool(count)):
                store.write(second + rng.randrange(2), count)
        whole = checksums.read_bytes()
        os.truncate(checksums, len(whole) - rng.choice((5, 12, 60)) * bool(count))
        late = range(checksums.stat().st_size // 12, len(whole) // 12)
        with open_built(store, update=True) as database:
            assert read_times(database) == store.ledger | {("orders", 0, it): None for it in late}
            total = database.sql("select sum(records) from appends").rows
            assert total == [(len(store.ledger) - len(late),)]
        checksums.write_bytes(whole)
    checksums.unlink()
    store.ledger |= {key: None for key in store.ledger if key[1] == 0}
    with store.running():
        store.write(99)
    with open_built(store, update=True) as database:
        assert read_times(database) == store.ledger


def test_no_untimed_record_is_skipped_where_the_clock_went_back(tmp_path):
    store = TimedStore(tmp_path / "logs")
    for seconds in ((2, 4), (7,), (1, 6)):
        with store.running(times=seconds != (7,)) as storage:
            for second in seconds:
                store.write(second)
            storage.partition("orders", 0).roll()
    with open_built(store) as database:
        assert database.query("written_between", since=stored_time(5)).rows[0][2:5] == (1, 2, 4)


@pytest.mark.slow
def test_an_export_has_the_times(store, tmp_path, capsys):
    assert run(["export", str(store.log_dir), "-o", str(tmp_path / "all"), "--broker", "a"]) == 0
    capsys.readouterr()
    run(["fleet", "query", str(tmp_path / "all"), "--sql", TIMES.format("records"), "--json"])
    rows = [tuple(row.values()) for row in json.loads(capsys.readouterr().out)]
    assert {row[:3]: row[3] for row in rows} == store.ledger
    sql = f"{TIMES.format('records')} and appended_at >= '2026-09-08 08:00'"
    run(["fleet", "query", str(tmp_path / "all"), "--sql", sql])
    notes = " ".join(capsys.readouterr().err.split())
    assert "leaves out 2 records without a time" in notes


def test_a_dump_has_the_times(store, capsys):
    assert run(["dump", str(store.log_dir / f"{FIRST}.log"), "--jsonl"]) == 0
    rows = map(json.loads, capsys.readouterr().out.splitlines())
    assert [it["appended_at"] for it in rows] == [store.ledger["orders", 0, n] for n in range(205)]


@pytest.mark.slow
def test_a_reduced_case_keeps_no_time(store, tmp_path, capsys):
    new = ["fixture", "new", str(store.log_dir), "case", "-o", str(tmp_path), "--reduce"]
    sql = "select appended_at from records where topic = 'timed'"
    assert run([*new, "--time-limit", "1", "--keep-sql", sql]) != 0
    assert "remove the times" in " ".join(capsys.readouterr().err.split())
