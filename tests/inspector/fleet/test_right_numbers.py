"""A query over exports gives the right result or fails, and has only the notes that concern it."""

import hashlib
import re
from pathlib import Path

import pytest
from support.archives import unpack_tar
from support.troubled_store import build_troubled_store

from inspect_db.failure import Failure
from inspect_db.fleet.exports import export
from inspect_db.fleet.query import run_query
from inspect_db.load import BuildOptions

pytestmark = pytest.mark.slow

ORDERS = "from records where topic = 'orders' and broker = 'whole'"
EARLY = "appended_at < '2020-09-13T12:40:00Z'"


@pytest.fixture(scope="module")
def exports(tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("exports"))
    log_dir, database = build_troubled_store()
    export(str(database), folder, BuildOptions(0), "whole")
    export(str(log_dir), folder, BuildOptions(0, payload_bytes=200), "cut")
    return folder


def ask(folder, sql):
    with run_query(folder, sql) as result:
        return list(result.rows)


def test_times_compare_rightly_or_are_refused(exports):
    ((last,),) = ask(exports, f"select max(appended_at) {ORDERS}")
    second = last[:19]
    conditions = [
        f"appended_at >= '{second}Z'",
        f"appended_at = '{second.replace('T', ' ')}'",
        f"appended_at between '{second}+00:00' and '{second}Z'",
        "appended_at >= '2020-09-14' and appended_at::timestamptz > '2021-01-01'",
        f"appended_at::timestamp >= '{second}+02:00' and date(appended_at) > '2021-01-01'",
        f"exists (from (values ('{second}Z')) p (t) where appended_at >= t)",
        f"exists (from (select appended_at, 1) x (t) where t = '{second}Z')",
    ]
    counts = ", ".join(f"count(*) filter ({it})" for it in conditions)
    assert ask(exports, f"select {counts} {ORDERS}") == [[1] * 7]
    with run_query(exports, f"select appended_at >= '{second}Z' from records") as result:
        assert result.columns == [f"(appended_at >= '{second}Z')"]
    for condition, cause in {
        "appended_at > '2020-09-13'": "the beginning or the end",
        "appended_at > strftime(now(), '%Y-%m-%d %H:%M')": "as timestamptz",
        "appended_at ilike '2020-09-13 12:%'": "no time can match",
        "appended_at::timestamp > timestamp '2020-09-13 12:00:00+02:00'": "write timestamptz",
        "exists (from (select t: appended_at) where t > '2020-09-13 12:00')": "unknown in which",
        "appended_at > now()": "an explicit cast is required",
    }.items():
        with pytest.raises(Failure, match=cause):
            ask(exports, f"from records where {condition}")


def test_a_payload_is_whole_or_the_statement_fails(exports):
    search = "select count(*) from records where decode(payload) like '%zz' and topic = 'orders'"
    assert ask(exports, f"{search} and broker = 'whole'") == [[1]]
    assert ask(exports, f"{search} and record_offset < 12") == [[0]]
    assert len(ask(exports, "select * from records where topic = 'orders'")) == 26
    with pytest.raises(Failure) as refusal:
        ask(exports, search)
    assert str(refusal.value) == (
        "the statement reads the column payload, but the export of the broker cut lacks the end of "
        "a payload of 70,000 bytes in the topic orders. Export its log directory again with "
        "--payload-bytes 1048576."
    )


def test_a_search_for_what_a_cast_would_escape_is_refused(exports):
    count = f"select count(*) {ORDERS} and "
    for condition, column in {
        """payload::varchar like '%"zz"%'""": "payload",
        "contains(lower(cast(records.payload as text)), 'zoë')": "records.payload",
        "key::text = 'O''Brien'": "key",
    }.items():
        with pytest.raises(Failure, match=rf"Write decode\({column}, 'replace'"):
            ask(exports, count + condition)
    for condition in (
        "payload::varchar like '%zz' and topic <> 'ë'",
        "decode(payload, 'replace') like '%zz' or decode(key, 'replace') = 'ë'",
    ):
        assert ask(exports, f"{count}({condition})") == [[1]]


@pytest.mark.parametrize(
    "condition",
    [
        "appended_at >= $$2027-01-05T16:39:53Z$$",
        "appended_at >= $t$2027-01-05 16:39$t$",
        "appended_at in ['2027-01-05T16:39:53Z']",
        "list_contains(['x', '2027-01-05'], appended_at)",
    ],
)
def test_a_time_in_a_literal_that_only_duckdb_has_is_refused(exports, condition):
    with pytest.raises(Failure, match="Write it in single quotes, and a list in round brackets"):
        ask(exports, f"select count(*) {ORDERS} and {condition}")


def test_the_advice_of_an_error_works_in_duckdb_too(exports):
    with pytest.raises(Failure, match=r"compare unixepoch\(TIME\)"):
        ask(exports, f"select count(*) {ORDERS} and appended_at > 1789473600")
    assert ask(exports, "select unixepoch('2026-09-15T12:00:00.900000000Z')") == [[1789473600]]
    for expression, advice in {
        "payload like '%a%'": "For the text of a key or a payload, write decode",
        "max(appended_at) - min(appended_at)": "To calculate with a time, write TIME::timestamptz",
    }.items():
        with pytest.raises(Failure, match=advice) as raised:
            ask(exports, f"select {expression} {ORDERS}")
        assert "Candidate" not in str(raised.value)


def test_a_pattern_of_columns_gets_whole_payloads_or_fails(exports):
    with pytest.raises(Failure, match="the broker cut lacks the"):
        ask(exports, "select count(columns('payload$')) from records where broker = 'cut'")


def test_a_time_inside_a_string_is_no_such_literal(exports):
    assert ask(exports, "select '$$2027-01-05$$ [''2027-01-05'']' <> $$x$$, ['a'][1]") == [[1, "a"]]


def test_an_older_export_has_digests_as_text_and_no_silent_payloads(tmp_path):
    unpack_tar(Path(__file__).parents[2] / "stored/0.19.0/exports.tar.xz", tmp_path)
    folder = str(tmp_path / "exports")
    with pytest.raises(Failure, match="the broker node1 lacks the"):
        ask(folder, "select count(*) from records where contains(decode(payload), 'x')")
    sql = "select content, sha256 from files where path = '__consumer_offsets/partition_0.hwm'"
    old = ["e3bfbc0961547f3f793523d9c1c319e6", None]
    assert ask(folder, sql) == [old]
    log_dir, _ = build_troubled_store()
    export(str(log_dir), folder, BuildOptions(0, hashes=True), "z")
    new = hashlib.sha256((log_dir / "__consumer_offsets/partition_0.hwm").read_bytes()).hexdigest()
    first, second = ask(folder, f"{sql} order by broker")
    assert (first, second[1]) == (old, new)
    with pytest.raises(Failure, match="without hex"):
        ask(folder, "select hex(sha256) from files")


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        (f"select count(*) from records where topic = 'orders' and {EARLY}", ""),
        ("select count(*) from records where topic = 'orders'", "undone undone"),
        (f"select 1 from records where topic in ('orders', 'audit') and {EARLY}", "incomplete"),
        (f"select 1 from records where topic like 'pay%' and {EARLY}", "corrupt without"),
        ("from records limit 1", "incomplete corrupt undone undone"),
        ("select records from segments where topic = 'orders'", ""),
    ],
)
def test_the_notes_are_about_what_a_statement_reads(exports, sql, expected):
    with run_query(exports, sql) as result:
        kinds = re.findall("undone|incomplete|corrupt|without", " ".join(result.notes))
    assert " ".join(kinds) == expected, result.notes
