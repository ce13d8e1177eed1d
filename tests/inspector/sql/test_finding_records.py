"""What a broker has accepted is found again, in every form that we print and in every front end."""

import csv
import html
import io
import json
import random
import re
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from itertools import cycle, islice

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner
from support import database_help as help_
from support.browse_help import Site

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from cursus.formats.recovery import jsonl
from inspect_db.cli.program import cli
from inspect_db.datasette.filters import format_time
from inspect_db.failure import Failure
from inspect_db.files import dump
from inspect_db.schema import schema_objects
from inspect_db.sql.catalogue import named_queries

PIECES = [
    *(it.encode() for it in "a7=+-@'\",\\%&#;ü日😀\u202e\x85 \n\t\0\x7f"),
    *(b"  ", b"00", b"\\n", b"\xff", b"\xc3"),
]
FIXED = [b"007", b"=1+1", b"a b=c", b'"q"', (4711).to_bytes(8, "big")]


def generate_values(seed, count):
    """Values of which none is another one, or a part of it, in any spelling."""
    rng = random.Random(seed)
    return [
        b"".join([*rng.choices(PIECES, k=2), b"<%d>" % n, *rng.choices(PIECES, k=2)])
        for n in range(count)
    ]


class FrontEnds:
    """A log directory, its database, and the four front ends. Each returns rows and notes."""

    def __init__(self, folder, records, groups=(), payload_bytes=100_000):
        self.log_dir, self.path, self.groups = folder / "log", folder / "a.db", []
        with BlockingRuntime.start(str(self.log_dir)) as runtime:
            runtime.storage.create_topic("t", {"partitions": 1})
            runtime.storage.publish("t", 0, [Record(key=k, payload=p) for k, p in records])
            for group in groups:
                runtime.storage.register_group(group, "t", 1)
                self.groups.append(group)
                runtime.storage.commit_offsets(group, "t", {0: len(self.groups)})
        inspect_db.build(self.log_dir, self.path, payload_bytes=payload_bytes)
        self.site = Site({"a": self.path})

    def run(self, command, *words, stdin=None, on=None):
        words = [command, str(on or self.path), *words]
        done = CliRunner().invoke(cli, words, input=stdin, standalone_mode=False)
        if done.exception:
            raise done.exception
        return done

    def command(self, question, **parameters):
        asked = ["--sql", question] if " " in question else [question]
        done = self.run("query", *asked, "--json", *(f"-p{k}={v}" for k, v in parameters.items()))
        return json.loads(done.stdout), done.stderr

    def shell(self, question, **parameters):
        pairs = " ".join(f"{key}={value}" for key, value in parameters.items())
        done = self.run(
            "shell", stdin=question if " " in question else f".query {question} {pairs}"
        )
        assert not done.return_value, done.stderr
        header, rule, *lines = done.stdout.splitlines()
        spans = [slice(*it.span()) for it in re.finditer("-+", rule)]
        if "group_name" in header:  # the name comes first, and its width is not its length
            return [{"committed_offset": line.split()[-2]} for line in lines], done.stderr
        return [
            {header[it].strip(): line[it].strip() for it in spans} for line in lines
        ], done.stderr

    def python(self, question, **parameters):
        with inspect_db.open(self.path) as database:
            answer = (database.sql if " " in question else database.query)(question, **parameters)
        return answer.dicts(), " ".join(answer.notes)

    def browser(self, question, **parameters):
        path, more = ("/a", {"sql": question}) if " " in question else (f"/a/query-{question}", {})
        document = self.site.get(
            f"{path}.json", params=parameters | more | {"_shape": "objects"}
        ).json()
        assert document["ok"], document
        return document["rows"], " ".join(document.get("notes", ()))

    def printed(self, sql):
        """Every text in which a front end hands out the only value of a statement."""
        cell = self.run("query", "--sql", sql, "--csv").stdout.splitlines()[1]
        as_json = self.run("query", "--sql", sql, "--jsonl").stdout.partition(": ")[2][:-2]
        ((value,),) = self.site.rows("a", sql)
        return {
            self.run("query", "--sql", sql).stdout.splitlines()[2].strip(),
            *(cell, *next(csv.reader([cell]))),
            *(as_json, as_json[1:-1], json.loads(as_json)),
            value if isinstance(value, str) else json.dumps(value),
        }

    def carrying(self, value, question):
        """The front ends that can take a value at all."""
        yield self.python
        if isinstance(value, str) and "\0" not in value:
            yield self.command
        if isinstance(value, str) and not re.search("[\ud800-\udfff]", value):
            yield self.browser
            if " " not in question and value.isprintable() and value == value.strip():
                yield self.shell


FRONT_ENDS = ["command", "shell", "python", "browser"]


def column(answer, name="record_offset"):
    return [int(row[name]) for row in answer[0]]


SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.full_size) for seed in range(2, 12))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_every_form_of_a_key_or_payload_finds_its_record(seed, tmp_path, size):
    values = [*(FIXED if seed == 1 else ()), *generate_values(seed, 5)]
    front_ends = FrontEnds(tmp_path, [(value, value) for value in values])
    mine = "from records where topic = 't' and"
    statement = f"select record_offset {mine} key = coalesce(:k, key)"
    questions = cycle([("records_of_key", "key"), ("payload_search", "text"), (statement, "k")])
    for offset, value in enumerate(values):
        forms = front_ends.printed(f"select key {mine} record_offset = {offset}")
        consumed = json.loads(jsonl.encode(jsonl.RecordLine(jsonl.to_json_data(value))))
        forms |= {json.dumps(consumed["value"]), json.dumps(dump.to_json_value(value))}
        for form in (*sorted(forms), value, repr(value), consumed["value"]):
            for question, parameter in islice(questions, size(1, 3)):
                for front_end in front_ends.carrying(form, question):
                    offsets = column(front_end(question, **{parameter: form}))
                    assert offsets == [offset], (front_end.__name__, question, form, value)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_every_form_of_a_name_or_time_finds_its_commit(seed, tmp_path):
    names = [it.decode(errors="ignore").replace("\0", "") for it in generate_values(seed, 4)]
    front_ends = FrontEnds(tmp_path, [(b"k", b"p")] * 20, ["4711", "-Müller", *names])
    for number, group in enumerate(front_ends.groups, 1):
        start = f"from committed_offsets where committed_offset = {number}"
        times = front_ends.printed(f"select committed_at {start}") - {""}
        times = {it for it in times if '"' not in it}
        asked = [(it, min(times)) for it in front_ends.printed(f"select group_name {start}")]
        asked += [(group.encode(), min(times))]
        stamp = pd.Timestamp(min(times)).tz_convert(timezone(timedelta(hours=number - 6)))
        asked += [(group, it) for it in (stamp, str(stamp), stamp.to_datetime64())]
        for name, time in asked:
            usable = {*front_ends.carrying(name, "")} & {*front_ends.carrying(time, "")}
            for front_end in usable:
                result = front_end("offsets_at", group=name, moment=time)
                assert column(result, "committed_offset") == [number], (front_end, name, time)


@pytest.fixture(scope="module")
def front_ends(tmp_path_factory):
    name = {"name": "Müller 😀", "note": 'a "b"\n<c>/d'}
    records = [
        (b"4711", json.dumps(name).encode()),
        (b"a\\n", json.dumps(name, ensure_ascii=False, indent=1).encode()),
        (b"a\n", b'{"name": "M\\u00FCller", "note": "\\u003cc\\u003e\\/d"}'),
        (b"cut", b'"M\\u00fcller' + b"x" * 185 + b'\\u00fc late"'),
        (b"\xff", b"C:\\Users " + b"x" * 70_000 + b"late"),
        *[(b"many", b"1")] * 1200,
    ]
    return FrontEnds(tmp_path_factory.mktemp("finding"), records, ["g"])


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_search_resolves_json_escapes(front_ends, front_end):
    ask = getattr(front_ends, front_end)
    for text, offsets in {
        "Müller": [0, 1, 2, 3],
        '"name": "Müller 😀"': [0, 1],
        'a "b"': [0, 1],
        "<c>/d": [0, 1, 2],
        "C:\\Users": [4],
        "Möller": [],
        "late": [3, 4],
    }.items():
        assert column(ask("payload_search", text=text)) == offsets, text


def test_a_search_fails_if_it_has_only_the_beginning_of_a_payload(front_ends, tmp_path):
    inspect_db.build(front_ends.log_dir, tmp_path / "a.db", payload_bytes=200)
    message = "2 payloads could not be searched in full"
    with inspect_db.open(tmp_path / "a.db") as database, pytest.raises(Failure, match=message):
        database.query("payload_search", text="late")
    site = Site({"a": tmp_path / "a.db"})
    assert message in site.get("/a/query-payload_search.json?text=late").json()["error"]
    # The search page also finds keys, so it lists what it has not searched.
    found = site.json("/-/cursus/a/search.json?q=Müller")
    assert (found["complete"], message in " ".join(found["notes"])) == (False, True)


@pytest.mark.parametrize("front_end", ["command", "python", "browser"])
@pytest.mark.parametrize(
    ("condition", "note"),
    [
        ("key = 4711", "Write '4711'"),
        ("key in (4711)", "Write '4711'"),
        ("payload like '%Jürgen%'", "payload_search finds both"),
    ],
)
def test_a_comparison_that_cannot_match_has_a_note(front_ends, front_end, condition, note):
    rows, notes = getattr(front_ends, front_end)(
        f"select record_offset from records where {condition}"
    )
    assert (rows, note in notes) == ([], True)


@pytest.mark.parametrize("pasted", ["4711", "b'4711'", '"4711"', '{"hex":"34373131"}'])
def test_the_page_of_records_finds_a_pasted_key(front_ends, pasted):
    document = front_ends.site.get(
        "/-/cursus/a/topic/t/0/records.json", params={"key": pasted}
    ).json()
    assert [item["record_offset"] for item in document["items"]] == [0]


def test_the_search_runs_in_plain_sqlite(front_ends):
    sql = named_queries()["payload_search"].sql.replace(":text", "?1")
    assert [row[2] for row in help_.rows(front_ends.path, sql, "Müller")] == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_text_with_two_meanings_names_the_other(front_ends, front_end):
    ask = getattr(front_ends, front_end)
    first = ask("records_of_key", key="a\\n")
    assert column(first) == [2 if front_end == "browser" else 1]
    other = ask("records_of_key", key=first[1].split()[-1])
    assert sorted(column(first) + column(other)) == [1, 2]
    assert "looks shortened" in ask("records_of_key", key="47…1")[1]
    rows, notes = ask("select record_offset from records where key = '\\xff'")
    assert (rows, notes.split()[-1]) == ([], "x'ff'")


@pytest.mark.slow
@pytest.mark.parametrize(
    "condition",
    [
        "key = :k",
        ":k = key",
        "key is :k",
        "key in ('x', :k)",
        "key = (:k)",
        "key = (select :k)",
        "key = coalesce(:k, key)",
        "ifnull(:k, r.key) = r.key",
        "key = coalesce(nullif(:k, ''), key)",
        "key = iif(:k is null, key, :k)",
        "key = case when :k is null then key else :k end",
        "(topic, key) = ('t', :k)",
        "exists (select 1 from (select :k as wanted) as p where key = p.wanted)",
    ],
)
def test_a_key_of_digits_is_found_in_any_expression(front_ends, condition):
    sql = f"select record_offset from records as r where {condition}"
    for front_end in (front_ends.command, front_ends.browser):
        assert column(front_end(sql, k="4711")) == [0]
    for value in ("4711", b"4711", 4711, np.int64(4711), 4711.0):
        assert column(front_ends.python(sql, k=value)) == [0], value


def test_values_of_a_dataframe_are_plain_values(front_ends):
    frame = pd.DataFrame({"n": [3], "x": [0.5]})
    numbers = [frame.n[0], frame.iloc[0].n, np.uint8(3), np.float32(3), np.array(3), Decimal(3)]
    sql = "select record_offset from records where topic = 't' and record_offset {} :n"
    for number in numbers:
        assert column(front_ends.python(sql.format("="), n=number)) == [3]
        assert column(front_ends.python(sql.format("<"), n=number)) == [0, 1, 2]
        assert len(front_ends.python("largest_records", limit=number)[0]) == 3
    for value, plain in [
        *((it, None) for it in (pd.NA, pd.NaT, np.nan, np.datetime64("NaT"))),
        (np.True_, 1),
        (np.uint64(2**64 - 1), str(2**64 - 1)),
        (np.datetime64("2026-09-15"), "2026-09-15T00:00:00.000000000Z"),
        (pd.Timestamp("2026-09-15 02:00:00.000000001+02:00"), "2026-09-15T00:00:00.000000001Z"),
    ]:
        assert front_ends.python("select :v as v", v=value)[0] == [{"v": plain}]
    with pytest.raises(Failure, match="one value"):
        front_ends.python("select :v", v=frame.n.to_numpy())


def test_what_programs_compare_as_blobs_and_numbers_stays(front_ends):
    for sql, value in [
        ("select 1 from records where cast(key as blob) = :v", b"4711"),
        ("select 1 from json_each('[5, 6]') where :v = key", 1),
        ("select 1 from (select 10 as producer) where producer > :v", 9),
    ]:
        assert len(front_ends.python(sql, v=value)[0]) == 1, sql
    sql = "select coalesce(ended, :t) as t, ifnull(nullif(topic, 't'), :n) as n from group_lives"
    assert front_ends.python(sql, t="never", n=0) == ([{"t": "never", "n": 0}], "")


@pytest.mark.parametrize(
    "text",
    [
        "2026-09-15T12:00:00+0200",
        "2026-09-15T12:00+02:00",
        "2026-09-15 12:00:00 +0200",
        "2026-09-15 12:00:00+02",
        "2026-09-15T12:00:00 02:00",
        "2026-09-15 04:30-0530",
        "2026-09-15 10:00 UTC",
        html.unescape(re.sub("<.*?>", "", format_time("2026-09-15T10:00:00.000000000Z"))),
    ],
)
def test_times_as_people_write_them(front_ends, text):
    stored = f"{datetime(2026, 9, 15, 10, tzinfo=UTC):%Y-%m-%dT%H:%M:%S}.000000000Z"
    sql = (
        f"with t(committed_at) as (select '{stored}') select 1 as n from t where committed_at = :t"
    )
    assert front_ends.command(sql, t=text) == ([{"n": 1}], "")
    assert front_ends.shell("offsets_at", moment=text)[0] == []


def test_columns_with_one_name_are_all_kept(front_ends):
    sql = 'select 1 as a, 2 as "a:1", 3 as a, 4 as a'
    for front_end in (front_ends.command, front_ends.python, front_ends.browser):
        assert front_end(sql)[0] == [{"a:2": 1, "a:1": 2, "a:3": 3, "a": 4}]
    response = front_ends.site.get(
        "/a.json", params={"sql": "select 1 = :p, 2 = :p, 3 a, 4 a", "p": "1"}
    )
    assert response.json()["rows"] == [[1, 0, 3, 4]]


@pytest.mark.slow
def test_a_download_is_whole_or_visibly_cut(front_ends):
    response = front_ends.site.get("/a/query-records_of_key.csv?key=many")
    assert (len(response.text.splitlines()), response.headers.get("cursus-note")) == (1201, None)
    sql = "select printf('%8000d', record_offset) from records where topic = 't'"
    response = front_ends.site.get("/a.csv", params={"sql": sql})
    rows = len(list(csv.reader(io.StringIO(response.text)))) - 1
    assert 1000 <= rows < 1200
    assert f"only the first {rows:,} rows" in response.headers["cursus-note"]
    assert f"incomplete-first-{rows}-rows.csv" in response.headers["content-disposition"]
    response = front_ends.site.get("/a/query-records_of_key.json?key=many&_shape=array")
    assert "only the first 1,000 rows" in response.headers["cursus-note"]


def test_a_log_directory_is_asked_without_a_build(front_ends, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    done = front_ends.run("query", "payload_search", "-ptext=late", "--json", on=front_ends.log_dir)
    assert ([row["record_offset"] for row in json.loads(done.stdout)], done.stderr) == ([3, 4], "")
    lines = (
        "select length(payload(file_id, position, 5)) as n from records where key = 'cut';\n"
        ".query payload_search text=late\n"
    )
    shown = front_ends.run("shell", stdin=lines, on=front_ends.log_dir).stdout.splitlines()
    assert (shown[2], len(shown)) == ("5", 7)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("front_end", FRONT_ENDS[:3])
def test_a_table_is_asked_like_a_query(front_ends, front_end):
    ask = getattr(front_ends, front_end)
    assert column(ask("records", topic="t", key="4711")) == [0]
    assert len(ask("committed_records", topic="t", partition="0")[0]) == 1205


def test_a_query_wins_over_a_table_and_a_wrong_column_is_refused(front_ends):
    with inspect_db.open(front_ends.path) as database:
        assert "position" not in database.query("staged_offsets").columns
        with pytest.raises(Failure, match="has no column 'topik'"):
            database.query("files", topik="t")


def test_a_program_gets_every_column_of_a_table(front_ends):
    assert list(front_ends.command("topics")[0][0]) == list(schema_objects()["topics"].columns)
