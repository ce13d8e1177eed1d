"""The command, the shell, Python and Datasette give the same rows, notes and errors."""

import html
import io
import json
from datetime import UTC, datetime
from functools import cache
from typing import NamedTuple

import pytest
from click.testing import CliRunner
from support import database_help as help_
from support.browse_help import Site

import inspect_db
from inspect_db.cli.output import write_rows
from inspect_db.cli.program import cli
from inspect_db.failure import Failure
from inspect_db.sql.catalogue import named_queries

RIGHT = {
    "group": "mailer",
    "topic": "orders",
    "partition": "0",
    "limit": "3",
    "key": "quote-0001",
    "text": "quote",
    "moment": "2026-09-07T09:00:00Z",
}


class Response(NamedTuple):
    rows: object = None
    notes: tuple = ()
    error: str | None = None


@cache
def database(kind):
    """In `small-healthy`, compaction has removed the first commits of the group `mailer`."""
    if kind == "compacted":
        return help_.database_of("small-healthy")
    target = help_.temporary_folder("cursus-front-ends-") / "a.db"
    if kind == "partial":
        inspect_db.build(help_.log_dir("small-healthy") / "orders", target)
    else:
        inspect_db.build(help_.log_dir("written-by-0.2.0"), target, payload_bytes=1 << 20)
    return target


@cache
def site(kind):
    return Site({"a": database(kind)}, settings={"max_returned_rows": 100_000})


def table(columns, rows):
    """The shell prints only tables, so all answers are compared in that form."""
    out = io.StringIO()
    write_rows(columns, rows, "wide", out)
    return out.getvalue()


def run_cli(words, stdin=None):
    done = CliRunner().invoke(cli, list(map(str, words)), input=stdin, standalone_mode=False)
    if isinstance(done.exception, Failure):
        return Response(error=str(done.exception))
    assert done.exception is None
    lines = done.stderr.splitlines()
    if errors := [line.removeprefix("error: ") for line in lines if line.startswith("error: ")]:
        return Response(error=errors[0])
    return Response(done.stdout, tuple(line[6:] for line in lines if line.startswith("note: ")))


def command(kind, question, parameters):
    asked = ["--sql", question] if " " in question else [question]
    return run_cli(
        ["query", database(kind), *asked, *(f"-p{k}={v}" for k, v in parameters.items())]
    )


def shell(kind, question, parameters):
    pairs = " ".join(f"{key}={value}" for key, value in parameters.items())
    line = question if " " in question else f".query {question} {pairs}"
    return run_cli(["shell", database(kind)], line)


def python(kind, question, parameters):
    with inspect_db.open(database(kind)) as opened:
        try:
            answer = (opened.sql if " " in question else opened.query)(question, **parameters)
        except Failure as error:
            return Response(error=str(error))
    return Response(table(answer.columns, answer.rows), answer.notes)


def datasette(kind, question, parameters):
    path, more = ("/a", {"sql": question}) if " " in question else (f"/a/query-{question}", {})
    document = site(kind).get(f"{path}.json", params=parameters | more).json()
    if not document["ok"]:
        return Response(error=document["error"])
    return Response(table(document["columns"], document["rows"]), tuple(document.get("notes", ())))


def variants(kind, query):
    """Yield parameters, and a part of the error that they cause in a database with all data."""
    right = RIGHT | ({"group": "readers", "topic": "parcels"} if kind == "whole" else {})
    right |= {"transaction": "pay"} if kind == "whole" else {}
    right["backup"] = str(database(kind))
    parameters = {it.name: right[it.name] for it in query.parameters if it.name in right}
    yield parameters, None
    for item in query.parameters:
        others = {key: value for key, value in parameters.items() if key != item.name}
        yield parameters | {item.name + "e": "1"}, "has no parameter"
        if item.required:
            yield others, f"needs -p {item.name}="
        if item.kind in {"integer", "time"}:
            yield parameters | {item.name: "many"}, f"parameter {item.name} needs a"
        elif item.name in {"group", "topic", "transaction"} and not query.databases:
            yield parameters | {item.name: "mailr"}, "the database has no"


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("kind", ["whole", "partial", "compacted"])
@pytest.mark.parametrize("name", named_queries())
def test_every_named_query_has_the_same_answer_everywhere(kind, name):
    query = named_queries()[name]
    others = [shell, python] if query.databases else [shell, python, datasette]
    for parameters, error in variants(kind, query):
        response = command(kind, name, parameters)
        if kind == "whole":
            assert error in response.error if error else response.error is None, parameters
        for front_end in others:
            assert front_end(kind, name, parameters) == response, (front_end.__name__, parameters)


@pytest.mark.slow
@pytest.mark.parametrize("front_end", [command, shell, python, datasette])
def test_each_front_end_warns_and_refuses(front_end):
    response = front_end("compacted", "offsets_at", {"group": "mailer", "moment": RIGHT["moment"]})
    assert ["no longer on disk" in note for note in response.notes] == [True, False]
    assert 'no commit on disk at that time, for group "mailer" (all of orders)' in response.notes[1]
    response = front_end("compacted", "unread", {"group": "mailr"})
    assert response.error == "the database has no group 'mailr'; did you mean 'mailer'?"
    for question in ("segment_seams", "select count(*) from segments"):
        (note,) = front_end("partial", question, {}).notes
        assert "the directory of one topic" in note


@pytest.mark.slow
@pytest.mark.parametrize("front_end", [command, python, datasette])
@pytest.mark.parametrize(
    ("condition", "value", "literal"),
    [
        ("committed_offset > :p", "5", "5"),
        ("partition = :p", "1", "1"),
        ("committed_at >= :p", "2030", "'2030'"),
        ("committed_at < :p", "2030", "'2030'"),
        (":p <= c.committed_at", "2030", "'2030'"),
        ("committed_at between :p and '9'", "2020", "'2020'"),
        ("coalesce(committed_at, '') >= :p", "2030", "'2030'"),
        ("substr(committed_at, 1, 4) >= :p", "2030", "'2030'"),
        ("t >= :p", "2030", "'2030'"),
        ("committed_at >= :p", "2026-09-07 10", "'2026-09-07T10'"),
        ("committed_at > :p", "2026-09-07T12:30:00+02:00", "'2026-09-07T10:30:00.000000000Z'"),
        ("length(committed_at) > :p", "5", "5"),
    ],
)
def test_a_parameter_means_what_its_column_holds(front_end, condition, value, literal):
    if front_end is python and condition.startswith("length"):
        value = int(value)  # no column says that this text is a number
    sql = (
        "select count(*) as n from (select *, committed_at as t from snapshots "
        f"join snapshot_offsets using (file_id, position)) as c where {condition}"
    )
    expected = help_.rows(database("compacted"), sql.replace(":p", literal))
    assert front_end("compacted", sql, {"p": value}).rows == table(["n"], expected)


@pytest.mark.slow
@pytest.mark.parametrize("front_end", [command, python, datasette])
@pytest.mark.parametrize(
    ("condition", "value"),
    [
        ("committed_at >= :p", 0),
        (":p = 'all' or committed_at > :p", "all"),
        ("committed_at = :p or committed_at <> '7 Sep 2026, 10:00'", "2026-09-07 10:00"),
    ],
)
def test_a_condition_on_times_that_leaves_out_nothing_finds_all(front_end, condition, value):
    sql = "select count(*) as n from snapshots"
    response = front_end("compacted", f"{sql} where {condition}", {"p": value})
    assert response.rows == table(["n"], help_.rows(database("compacted"), sql))


@pytest.mark.parametrize("year", [2030, datetime(2030, 1, 1, tzinfo=UTC)])
def test_python_compares_a_year_and_a_datetime_as_times(year):
    sql = "select count(*) filter (where committed_at >= :y) as n, :t as t from snapshots"
    with inspect_db.open(database("compacted")) as opened:
        assert opened.sql(sql, y=year, t="5").rows == [(0, "5")]


@pytest.mark.slow
def test_pages_and_downloads_show_the_notes():
    asked = f"?group=mailer&moment={RIGHT['moment']}"
    compacted = site("compacted")
    page = html.unescape(compacted.page(f"/a/query-offsets_at{asked}"))
    assert 'Earlier revisions of group "mailer"' in page
    for download in (f".csv{asked}", f".json{asked}&_shape=array"):
        response = compacted.get(f"/a/query-offsets_at{download}")
        assert "no longer on disk" in response.headers["cursus-note"]
    assert "Enter moment to run the query: A time" in compacted.page("/a/query-offsets_at")
    assert "did you mean" in compacted.get("/a/query-unread?group=mailr").text
    assert "has no parameter" in compacted.json("/a/query-unread.json?v=2")["notes"][0]
    for path in ("/a/segments", "/a?sql=select+1", "/a/query-damage"):
        assert "This database was built from the directory" in site("partial").page(path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("denied", "hidden"),
    [("snapshots", ["no longer on disk"]), ("group_lives", ["no longer on disk", "did you mean"])],
)
def test_notes_and_hints_obey_permissions(denied, hidden):
    rules = {"databases": {"a": {"tables": {denied: {"allow": False}}}}}
    closed = Site({"a": database("compacted")}, metadata=rules)
    for group in ("mailer", "mailr"):
        asked = f"group={group}&moment={RIGHT['moment']}"
        for form in ("", ".json"):
            response = closed.get(f"/a/query-offsets_at{form}?{asked}")
            text = response.text + response.headers.get("cursus-note", "")
            assert [phrase for phrase in hidden if phrase in text] == []


def test_the_filters_of_a_table_compare_like_parameters():
    assert site("compacted").json("/a/snapshots.json?committed_at__gte=2030")["rows"] == []
    rows = site("compacted").json("/a/partitions.json?partition=1&_shape=array")
    assert {row["partition"] for row in rows} == {1}


def test_datasette_keeps_the_names_of_adapted_columns():
    rows = site("whole").json("/a.json?sql=select+7=:p&p=7&_shape=array")
    assert rows == [{"7=:p": 1}]


@pytest.mark.slow
def test_all_listings_have_the_same_headings():
    lines = run_cli(["queries"]).rows.splitlines()
    headings = [line for line in lines if not line.startswith(" ")]
    assert [line.split()[0] for line in lines if line not in headings] == [*named_queries()]
    assert (len(headings), headings[0]) == (5, "Will it start")
    assert run_cli(["shell", database("whole")], ".queries").rows.splitlines() == lines
    for path in ("/a", "/-/cursus/a/queries"):
        page = site("whole").page(path).rpartition("empty table")[2]  # the tables come first
        places = [page.index(f">{heading}</h") for heading in headings]
        assert places == sorted(places)
        assert places[1] < page.index("/query-unread") < places[2]
        assert page.count("/query-unread") == 1
    assert "-p moment=…" in run_cli(["queries", "offsets_at"]).rows
    assert "did you mean 'unread'" in run_cli(["queries", "unraed"]).error


# -- several statements, and numbers that JSON lacks ----------------------------------------------


def asked(sql, *options):
    return run_cli(["query", database("whole"), "--sql", sql, *options])


def test_each_result_has_its_own_columns():
    sql = "select ';' as a; -- one; two\n select 2 as b, 3 as c;;"
    assert asked(sql).rows == "a\n-\n;\n\nb  c\n-  -\n2  3\n"
    assert asked(sql, "--jsonl").rows == '{"a": ";"}\n{"b": 2, "c": 3}\n'
    for response in (asked(sql, "--json"), asked(sql, "--csv"), python("whole", sql, {})):
        assert "2 statements return rows with different columns" in response.error


@pytest.mark.parametrize(
    ("sql", "csv"),
    [
        ("pragma case_sensitive_like = 1; select 'a' like 'A' as a", "a\n0\n"),
        ("pragma busy_timeout = 5; select 1 as a; /* done */", "a\n1\n"),
        ("begin; select 1 as a; commit", "a\n1\n"),
        ("select 1 as a; select 2 as a", "a\n1\n2\n"),
        ("select 1 as b where 0; select 2 as a", "a\n2\n"),
    ],
)
def test_statements_with_one_result_work_in_every_format(sql, csv):
    assert asked(sql, "--csv").rows == csv


def test_json_has_null_for_infinity():
    sql = "select 1e999 as a, -1e999 as b, 'NaN' as c, 0.5 as d"
    row = {"a": None, "b": None, "c": "NaN", "d": 0.5}
    assert json.loads(asked(sql, "--json").rows) == [row]
    assert json.loads(asked(sql, "--jsonl").rows) == row
