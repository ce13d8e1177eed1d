"""Building a database: equality of content, faults on the way, memory and size."""

import csv
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import apsw
import pytest
from support import database_help as help_
from support.build_progress import on_first_progress
from support.topic_epochs import World

import inspect_db
from cursus.formats.record import Record, decode, encode_frame
from inspect_db import fixtures, load, models, values
from inspect_db.cli import program as cli
from inspect_db.db import digest
from inspect_db.db.database import DatabaseFileError, is_database_file, open_database
from inspect_db.sql import catalogue, session

NAME = "small-healthy"


@pytest.fixture
def evidence(tmp_path: Path) -> Path:
    return fixtures.materialise(help_.FIXTURES[NAME], tmp_path / "evidence")


def options(**changes: object) -> load.BuildOptions:
    settings = {"as_of": help_.FIXTURES[NAME].as_of} | changes
    return load.BuildOptions(**settings)  # type: ignore[arg-type]


def digest_of(path: Path) -> str:
    connection = open_database(str(path))
    try:
        return digest.digest(connection)
    finally:
        connection.close()


# -- equality ----------------------------------------------------------------------------


@pytest.mark.slow
def test_same_evidence_same_digest_wherever_and_whenever(evidence: Path, tmp_path: Path) -> None:
    load.build(str(evidence), str(tmp_path / "a.db"), options())
    copy = tmp_path / "elsewhere" / "copied"
    shutil.copytree(evidence, copy)
    for path in copy.rglob("*"):
        os.utime(path, (1_700_000_000, 1_700_000_000))
        path.chmod(0o755 if path.is_dir() else 0o600)
    later = help_.FIXTURES[NAME].as_of + 400 * 86_400 * 10**9
    load.build(str(copy), str(tmp_path / "b.db"), options(as_of=later))
    assert digest_of(tmp_path / "a.db") == digest_of(tmp_path / "b.db")


@pytest.mark.slow
def test_jobs_do_not_change_the_digest(evidence: Path, tmp_path: Path) -> None:
    for jobs in ("1", "4"):
        arguments = ["build", str(evidence), "-o", str(tmp_path / f"{jobs}.db"), "--jobs", jobs]
        assert cli.run(arguments) == 0
    assert digest_of(tmp_path / "1.db") == digest_of(tmp_path / "4.db")


@pytest.mark.slow
@pytest.mark.parametrize("records", ["all", "none"])
def test_one_byte_of_a_payload_changes_the_digest(
    evidence: Path, tmp_path: Path, records: str
) -> None:
    load.build(str(evidence), str(tmp_path / "a.db"), options(records=records))
    ((path, position, length),) = help_.rows(
        help_.database_of(NAME),
        "select path, position, length from records where topic = 'orders' "
        "order by payload_bytes desc limit 1",
    )
    assert isinstance(position, int)
    assert isinstance(length, int)
    log = evidence / str(path)
    data = bytearray(log.read_bytes())
    payload = decode(bytes(data[position + 4 : position + length])).payload
    data[data.index(payload, position) + len(payload) // 2] ^= 1
    log.write_bytes(data)
    load.build(str(evidence), str(tmp_path / "b.db"), options(records=records))
    assert digest_of(tmp_path / "a.db") != digest_of(tmp_path / "b.db")


# -- faults ------------------------------------------------------------------------------


@pytest.fixture
def old(evidence: Path, tmp_path: Path) -> tuple[Path, bytes]:
    """An older database and its bytes, alone in a directory."""
    folder = tmp_path / "out"
    folder.mkdir()
    target = folder / "broker.db"
    load.build(str(evidence), str(target), options(records="none"))
    return target, target.read_bytes()


def assert_unchanged(old: tuple[Path, bytes]) -> None:
    target, data = old
    assert target.read_bytes() == data
    assert [path.name for path in target.parent.iterdir()] == ["broker.db"]


@pytest.mark.slow
def test_full_disk(evidence: Path, old: tuple[Path, bytes]) -> None:
    target, _ = old
    program = (
        "import resource, sys\n"
        "resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, 200_000))\n"
        "from inspect_db.cli import program as cli\n"
        "sys.exit(cli.run(sys.argv[1:]))\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, "build", str(evidence), "-o", str(target)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert done.stderr.startswith("error: ")
    assert "Traceback" not in done.stderr
    assert_unchanged(old)


@pytest.mark.slow
def test_destination_that_cannot_be_written(evidence: Path) -> None:
    # The folders of pytest are private, and their parents are not ours to open to another user.
    place = help_.temporary_folder("cursus-unwritable-")
    evidence = shutil.copytree(evidence, place / "log_dir")
    target = place / "out" / "broker.db"
    target.parent.mkdir()
    load.build(str(evidence), str(target), options(records="none"))
    old = (target, target.read_bytes())
    target.chmod(0o644)
    for folder in (place, evidence):
        folder.chmod(0o755)
    child = os.fork()
    if child == 0:
        target.parent.chmod(0o555)
        if os.geteuid() == 0:
            os.setuid(65534)
        try:
            load.build(str(evidence), str(target), options())
        except load.BuildError as error:
            os._exit(0 if "ermission" in str(error) else 2)
        except BaseException:
            os._exit(3)
        os._exit(4)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    target.parent.chmod(0o755)
    assert_unchanged(old)


def interrupt() -> None:
    raise KeyboardInterrupt


@pytest.mark.slow
def test_a_keyboard_interrupt_keeps_the_old_database(
    evidence: Path, old: tuple[Path, bytes]
) -> None:
    with pytest.raises(KeyboardInterrupt):
        load.build(str(evidence), str(old[0]), options(), on_first_progress(interrupt))
    assert_unchanged(old)


@pytest.mark.slow
def test_killed_worker_leaves_the_old_database_and_the_next_build_cleans_up(
    evidence: Path, old: tuple[Path, bytes]
) -> None:
    target, data = old
    child = os.fork()
    if child == 0:
        kill = on_first_progress(lambda: os.kill(os.getpid(), signal.SIGKILL))
        load.build(str(evidence), str(target), options(), kill)
        os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    assert target.read_bytes() == data
    assert len(list(target.parent.iterdir())) == 2
    load.build(str(evidence), str(target), options())
    assert [path.name for path in target.parent.iterdir()] == ["broker.db"]


@pytest.mark.slow
def test_leftovers_of_an_older_database_go(evidence: Path, old: tuple[Path, bytes]) -> None:
    target, _ = old
    for suffix in ("-wal", "-shm", "-journal"):
        Path(f"{target}{suffix}").write_bytes(b"old")
    load.build(str(evidence), str(target), options())
    assert [path.name for path in target.parent.iterdir()] == ["broker.db"]


def last_orders_segment(evidence: Path) -> Path:
    return sorted((evidence / "orders").glob("partition_1_segment_*.log"))[-1]


def grow(path: Path) -> None:
    with path.open("ab") as file:
        file.write(path.read_bytes()[:100])


def shrink(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def replace(path: Path) -> None:
    other = path.with_suffix(".other")
    other.write_bytes(path.read_bytes())
    other.rename(path)


@pytest.mark.slow
@pytest.mark.sample(every=4)
@pytest.mark.parametrize("change", [grow, shrink, replace, Path.unlink])
def test_a_segment_that_changes_during_the_build_is_reported(
    evidence: Path, tmp_path: Path, change: Callable[[Path], None]
) -> None:
    target = tmp_path / "broker.db"
    log = last_orders_segment(evidence)
    result = load.build(
        str(evidence), str(target), options(), on_first_progress(lambda: change(log))
    )
    path = log.relative_to(evidence).as_posix()
    if not result.changed:  # what it found was grave, so it looked again
        again = tmp_path / "again.db"
        load.build(str(evidence), str(again), options())
        assert digest_of(target) == digest_of(again)
        return
    assert result.changed == (path,)
    assert help_.rows(target, "select path from files where changed = 1") == [(path,)]
    counts = help_.rows(
        target, "select count(*) from findings where code = 'file_changed_while_reading'"
    )
    assert counts == [(1,)]
    assert help_.rows(target, "select changed_files from build") == [(1,)]


@pytest.mark.slow
def test_evidence_that_goes_away(evidence: Path, old: tuple[Path, bytes]) -> None:
    with pytest.raises(load.BuildError):
        load.build(
            str(evidence),
            str(old[0]),
            options(),
            on_first_progress(lambda: shutil.rmtree(evidence)),
        )
    assert_unchanged(old)


def test_nothing_is_written_into_the_log_directory(evidence: Path, tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to(evidence)
    for place in (evidence / "x.db", evidence / "orders" / "x.db", link / "x.db"):
        with pytest.raises(load.BuildError, match="inside the log directory"):
            load.build(str(evidence), str(place), options())


def test_what_is_not_a_database_is_not_overwritten(evidence: Path, tmp_path: Path) -> None:
    target = tmp_path / "thesis.txt"
    target.write_text("years of work")
    with pytest.raises(load.BuildError, match="not overwritten"):
        load.build(str(evidence), str(target), options())
    assert target.read_text() == "years of work"


@pytest.mark.slow
def test_a_database_of_another_version_names_the_command(evidence: Path, tmp_path: Path) -> None:
    target = tmp_path / "broker.db"
    load.build(str(evidence), str(target), options(records="none"))
    connection = sqlite3.connect(target)
    connection.execute("pragma user_version = 99")
    connection.close()
    assert is_database_file(str(target))
    with pytest.raises(DatabaseFileError, match=f"inspect-db build {evidence}"):
        open_database(str(target))


# -- options, functions, models ----------------------------------------------------------


@pytest.mark.slow
def test_payloads_and_hashes(evidence: Path, tmp_path: Path) -> None:
    target = tmp_path / "broker.db"
    load.build(str(evidence), str(target), options(payload_bytes=5, hashes=True))
    lengths = help_.rows(target, "select max(length(payload)) from records")
    assert lengths == [(5,)]
    path = last_orders_segment(evidence)
    sha = subprocess.run(["sha256sum", path], capture_output=True, text=True, check=True)
    hashes = help_.rows(
        target,
        "select sha256 from files where path = ?",
        path.relative_to(evidence).as_posix(),
    )
    assert hashes == [(sha.stdout.split()[0],)]


def test_a_time_out_of_range_is_null_and_keeps_its_text() -> None:
    connection = open_database(str(help_.database_of("journal-year-out-of-range")))
    rows = [
        *connection.execute("select updated_at, updated_at_written from journal_frames"),
        *connection.execute("select began_at, began_at_written from transactions"),
        *connection.execute("select changed_at, changed_at_written from transactions"),
    ]
    assert rows == [(None, "9999-12-31T23:59:59.9-12:00")] * 3


@pytest.mark.slow
def test_records_internal(evidence: Path, tmp_path: Path) -> None:
    target = tmp_path / "broker.db"
    load.build(str(evidence), str(target), options(records="internal"))
    assert help_.rows(target, "select distinct topic from records") == [("__consumer_offsets",)]


@pytest.mark.slow
def test_payload_functions_need_the_evidence_option(
    evidence: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    target = tmp_path / "broker.db"
    load.build(str(evidence), str(target), options())
    sql = (
        "select json_extract(record_json(file_id, position), '$.offset') as found, "
        "record_offset, length(payload(file_id, position)) = payload_bytes as same "
        "from records limit 3"
    )
    arguments = ["query", str(target), "--sql", sql, "--json"]
    assert cli.run([*arguments, "--evidence", str(evidence)]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert all(row["found"] == row["record_offset"] and row["same"] for row in rows)
    assert cli.run(arguments) == 1
    assert "--evidence" in capsys.readouterr().err


@pytest.mark.parametrize(
    "sql", ["create table x (a)", "delete from files", "attach 'x.db' as x", "select", "pragma x"]
)
def test_queries_only_read(sql: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = help_.database_of(NAME)
    before = path.read_bytes()
    cli.run(["query", str(path), "--sql", sql])
    assert "Traceback" not in capsys.readouterr().err
    assert path.read_bytes() == before


@pytest.mark.slow
def test_the_unread_example_lists_the_groups_with_most_lag() -> None:
    example = Path(__file__).resolve().parents[3] / "docs" / "examples" / "unread.py"
    done = subprocess.run(
        [sys.executable, str(example), str(help_.database_of(NAME))],
        capture_output=True,
        text=True,
        check=True,
    )
    expected = help_.rows(
        help_.database_of(NAME),
        "select group_name, sum(unread) as total from consumer_lag where place = 'in_log' "
        "group by 1 order by 2 desc, 1 limit 5",
    )
    assert [line.split()[1] for line in done.stdout.splitlines()] == [row[0] for row in expected]
    assert set(models.tables) >= {"records", "consumer_groups", "findings"}


@pytest.mark.parametrize("number", [0, 1, 2**63 - 1, 2**63, 2**64 - 1])
def test_64_bit_numbers_survive_conversion_to_sql(number: int) -> None:
    assert values.from_number(values.to_sql_number(number)) == number
    assert values.from_number(values.to_sql_difference(0, number)) == -number


def test_numbers_sort_and_names_survive() -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("create table t (a any, n any) strict")
    numbers = [2**64 - 1, 0, 2**63, 2**63 - 1, 5]
    names = [b"a\0b", b"\xff\xfe", "ü".encode(), b"plain", b"\xed\xb2\x80"]
    for number, text in zip(numbers, names, strict=True):
        connection.execute(
            "insert into t values (?, ?)", (values.to_sql_number(number), values.to_sql_name(text))
        )
    stored = [
        values.from_number(row[0]) for row in connection.execute("select a from t order by a")
    ]  # type: ignore[arg-type]
    assert stored == [0, 5, 2**63 - 1, 2**63, 2**64 - 1]
    for text in names:
        ((back,),) = connection.execute("select n from t where n = ?", (values.to_sql_name(text),))
        assert values.from_name(back).encode("utf-8", "surrogateescape") == text  # type: ignore[arg-type]


# -- known answers -----------------------------------------------------------------------

#: Questions that a healthy or spotless place answers with nothing. (What each
#: query answers where there is something: tests/inspector/sql/test_named_queries.py.)
EMPTY = [
    ("segment_seams", "small-healthy"),
    ("offset_losses", "values-at-the-edge"),
    ("changed_files", "small-healthy"),
]


@pytest.mark.parametrize(("name", "fixture"), EMPTY)
def test_named_queries_that_return_no_rows(name: str, fixture: str) -> None:
    assert run_named_query(name, fixture) == []


def run_named_query(query: str, fixture: str, **parameters: str) -> list[dict[str, object]]:
    connection = open_database(str(help_.database_of(fixture)))
    try:
        columns, rows = session.run(connection, catalogue.get(query), parameters)
        return [dict(zip(columns, row, strict=True)) for row in rows]
    finally:
        connection.close()


@pytest.mark.slow
def test_counts_of_offsets_and_journal_frames_match_the_ground_truth() -> None:
    name = "shop-healthy"
    truth = json.loads((help_.ROOT / name / "expected.json").read_text("utf-8"))
    replayed = truth["consumer_metadata"]["replay"]
    committed = [
        row for row in run_named_query("unread", name) if row["committed_offset"] is not None
    ]
    assert len(committed) == replayed["restored_offsets"]
    assert len(run_named_query("transaction_history", name)) == truth["journal"]["frames"]


def test_damage_queries_return_no_rows_for_a_healthy_directory() -> None:
    for query in (
        "aggregate_gaps",
        "aggregate_snapshots_ahead",
        "changed_files",
        "damage",
        "disputed_offsets",
        "historical_offsets",
        "orphan_directories",
        "producer_gaps",
        "rejected_records",
        "segment_seams",
        "topic_drift",
    ):
        assert run_named_query(query, "shop-healthy") == [], query
    outcomes = {row["outcome"] for row in run_named_query("recovery_steps", "shop-healthy")}
    assert outcomes <= {"passed", "recovers"}


def test_records_of_key_finds_every_version_of_a_key() -> None:
    top = run_named_query("keys_with_most_versions", "shop-healthy", topic="prices", limit="1")[0]
    rows = run_named_query("records_of_key", "shop-healthy", key=str(top["key"]))
    assert len([row for row in rows if row["topic"] == "prices"]) >= int(str(top["records"]))


def test_every_query_answers_a_question_and_says_how_to_read_it() -> None:
    queries = catalogue.named_queries()
    assert len(queries) >= 30
    for query in queries.values():
        assert query.question, query.name
        assert query.how_to_read, query.name
        for parameter in query.parameters:
            mark = f"{parameter.name}." if parameter.kind == "database" else f":{parameter.name}"
            assert mark in query.sql, query.name


@pytest.mark.parametrize(
    ("form", "parse"),
    [
        ("--json", json.loads),
        ("--jsonl", lambda text: map(json.loads, text.splitlines())),
        ("--csv", lambda text: csv.DictReader(text.splitlines())),
    ],
    ids=["json", "jsonl", "csv"],
)
def test_query_prints_json_jsonl_and_csv(form, parse, capsys) -> None:
    assert cli.run(["query", str(help_.database_of(NAME)), "unread", form]) == 0
    rows = list(parse(capsys.readouterr().out))
    assert next(iter(rows[0])) == "group_name"
    assert {"billing", "counter"} <= {row["group_name"] for row in rows}


# -- size and memory ---------------------------------------------------------------------


@pytest.mark.slow
def test_bytes_and_memory_of_many_records(tmp_path: Path) -> None:
    records = 200_000
    log_dir = tmp_path / "logs"
    (log_dir / "events").mkdir(parents=True)
    shutil.copy(help_.log_dir(NAME) / "__topic_metadata.json", log_dir / "__topic_metadata.json")
    with (log_dir / "events" / f"partition_0_segment_{0:020d}.log").open("wb") as log:
        for offset in range(records):
            record = Record(
                b"events",
                0,
                offset,
                b"producer-1",
                offset + 1,
                payload=b'{"order":%d,"total":12.50}' % offset,
                event_type=b"order",
                key=b"order-%07d" % (offset % 50_000),
            )
            log.write(encode_frame(record))
    target = tmp_path / "broker.db"
    program = (
        "import sys\n"
        "from inspect_db.cli import program as cli\n"
        "code = cli.run(sys.argv[1:])\n"
        # Not ru_maxrss, which begins with the size of the process that started this one.
        "with open('/proc/self/status') as status:\n"
        "    print(next(line.split()[1] for line in status if line.startswith('VmHWM:')))\n"
        "sys.exit(code)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, "build", str(log_dir), "-o", str(target)],
        capture_output=True,
        text=True,
        check=True,
    )
    assert help_.rows(target, "select count(*) from _record_rows") == [(records,)]
    assert target.stat().st_size / records <= 85
    assert int(done.stdout) * 1024 < 300 << 20


def test_a_pipe_is_no_database_and_nobody_waits_for_it(tmp_path: Path) -> None:
    pipe = tmp_path / "broker.db"
    os.mkfifo(pipe)
    assert not is_database_file(str(pipe))
    with pytest.raises(DatabaseFileError, match="is not a database"):
        open_database(str(pipe))


def test_a_new_empty_segment_is_no_activity(tmp_path):
    world = World(tmp_path / "data")  # its clock shows 2020-09-13
    world.create("idle")
    world.send("idle", 0, 3)
    (world.close() / "idle" / f"partition_0_segment_{3:020}.log").touch()
    inspect_db.build(world.directory, tmp_path / "a.db")
    with inspect_db.open(tmp_path / "a.db") as database:
        days = database.sql("select date(last_activity) from _topic_totals where topic = 'idle'")
    assert days.rows == [("2020-09-13",)]
