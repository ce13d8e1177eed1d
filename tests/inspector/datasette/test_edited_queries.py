"""The page of a named query, the statement behind "Edit SQL" and the command give the same rows.

A new query fails here until ``STORES`` names a store in which it has rows.
"""

import html
import json
import re
import shutil
import sqlite3
from contextlib import closing
from functools import cache
from urllib.parse import parse_qsl, urlencode

import pytest
from click.testing import CliRunner
from support import database_help as help_
from support import question_help
from support.browse_help import Site
from support.timed_stores import TimedStore

import inspect_db
from cursus.formats.record import Record
from inspect_db.cli.program import cli
from inspect_db.failure import Failure
from inspect_db.sql.catalogue import named_queries

pytestmark = pytest.mark.slow

SMALL, ALTERED = "small-healthy", "altered"
STORES = {
    SMALL: """age_of_parts files_to_back_up findings_by_code forward_steps group_lives
        ignored_commits journal_records keys_with_most_versions largest_records never_received
        offset_history offset_losses offsets_at open_transactions orphan_consumer_records
        other_files payload_search records_of_key recovery_steps space stalled_partitions timeline
        topic_history transaction_history transaction_outcomes unread""",
    "bakery-corrupt": "damage producer_gaps producers_only_in_checkpoint written_between",
    "shop-killed": "checkpoints missing_markers recovery_actions staged_offsets",
    "case-colliding-topics": "topic_drift",
    "damaged-missing-segment": "segment_seams",
    "damaged-older-offsets": "groups_of_missing_topics",
    "group-deleted-and-registered-at-one-epoch": "rejected_records",
    "legacy-august": "historical_offsets",
    "orphan-with-a-checkpoint": "orphan_contents orphan_directories",
    "recreated-group-wrong-order": "late_commits",
    "bad-restore": "copies disputed_offsets",
    ALTERED: "aggregate_gaps aggregate_snapshots_ahead changed_files",
}
ALTERATIONS = """
update files set changed = 1 where path like '%.json';
update aggregate_snapshots set version = version + 1000;
insert into aggregate_gaps (topic, partition, key, expected, found) values ('quotes', 0, 'a', 1, 2);
"""
#: The transaction "batch-2" was aborted, so only the journal has this key with this text.
ARGUMENTS = {
    **{"topic": "orders", "partition": "0", "group": "packing", "who": "packing"},
    **{"transaction": "batch-2", "key": "order-00390", "text": "slate"},
    **{"moment": "8 Sep 2026, 11:00", "since": "2026-09-08", "until": "2026-09-08"},
    **{"limit": "5", "min_step": "2", "kind": "commit", "order": "oldest"},
}
OF_BILLING = "ignored_commits never_received offset_losses orphan_consumer_records"
OTHER_ARGUMENTS = {
    **{name: {"group": "billing"} for name in OF_BILLING.split()},
    "keys_with_most_versions": {"topic": "quotes"},
    "records_of_key": {"key": "quote-0010", "topic": "quotes"},
    "written_between": {"since": "2027-01-05", "until": "2027-01-05"},
}
#: A query that attaches a backup has the comparison as its page.
RUNS = [
    pytest.param(query, fills_all, id=f"{query.name}-{'all' if fills_all else 'required'}")
    for query in named_queries().values()
    for fills_all in (False, True)
    if not query.databases and not (fills_all and all(it.required for it in query.parameters))
]


class Store:
    """A database, in the browser and on the command line."""

    def __init__(self, database, log_dir=None):
        self.words = [str(database), *(["--evidence", str(log_dir)] if log_dir else [])]
        evidence = {"a": log_dir} if log_dir else None
        self.site = Site({"a": database}, evidence, settings={"max_returned_rows": 100_000})

    def run(self, *words, parameters):
        pairs = [f"--parameter={name}={value}" for name, value in parameters.items()]
        done = CliRunner().invoke(cli, ["query", *self.words, *words, *pairs, "--json"])
        assert done.exit_code == 0, (done.stderr, done.exception)
        return json.loads(done.stdout)

    def compare(self, name, parameters):
        """Return the rows on which all ways to run a query agree."""
        page = self.site.page(f"/a/query-{name}?{urlencode(parameters)}&_show_sql=1")
        link = html.unescape(re.search(r'href="([^"]+)"[^>]*>Edit SQL', page)[1])
        edited = dict(parse_qsl(link.partition("?")[2]))["sql"]
        assert html.unescape(re.search(r'(?s)id="sql-query">(.*?)</pre>', page)[1]) == edited
        on_page = self.site.json(f"/a/query-{name}.json?{urlencode(parameters)}&_shape=array")
        assert self.site.json(link.replace("?", ".json?_shape=array&", 1)) == on_page
        by_command = self.run(name, parameters=parameters)
        assert self.run("--sql", edited, parameters=parameters) == by_command
        # The two write binary values in different ways.
        assert without_bytes(on_page) == without_bytes(by_command)
        return by_command


def without_bytes(rows):
    return [{key: it for key, it in row.items() if not isinstance(it, dict)} for row in rows]


@cache
def store(name):
    if name == "bad-restore":
        return Store(question_help.database(name))
    if name != ALTERED:
        return Store(help_.database_of(name), help_.log_dir(name))
    path = shutil.copy(help_.database_of(SMALL), help_.temporary_folder("cursus-altered-"))
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(ALTERATIONS)
    return Store(path)


def choose(query, fills_all):
    (name,) = (name for name, queries in STORES.items() if query.name in queries.split())
    values = ARGUMENTS | OTHER_ARGUMENTS.get(query.name, {})
    filled = (it.name for it in query.parameters if fills_all or it.required)
    return store(name), {key: values[key] for key in filled}


@pytest.mark.parametrize(("query", "fills_all"), RUNS)
def test_the_page_the_edited_statement_and_the_command_agree(query, fills_all):
    chosen, parameters = choose(query, fills_all)
    rows = chosen.compare(query.name, parameters)
    assert rows
    if query.name == "written_between":
        assert rows[0]["records"] == 97


@pytest.mark.parametrize("name", ["written_between", "timeline", "forward_steps", "unread"])
@pytest.mark.parametrize("fills_all", [False, True])
def test_the_statement_that_the_list_of_queries_prints_takes_the_same_parameters(name, fills_all):
    query = named_queries()[name]
    chosen, parameters = choose(query, fills_all)
    (listed,) = json.loads(CliRunner().invoke(cli, ["queries", name, "--json"]).stdout)
    blank = {it.name: "" for it in query.parameters}
    rows = chosen.run(name, parameters=parameters)
    assert chosen.run("--sql", listed["sql"], parameters=blank | parameters) == rows
    if "until" in blank:
        refused = pytest.raises(Failure, match="until needs a time like")
        with inspect_db.open(chosen.words[0]) as database, refused:
            database.sql(listed["sql"], **blank | {"until": "8 Sep"})


@pytest.mark.parametrize("payload_bytes", [0, 10, 65_535])
def test_an_edited_search_finds_escapes_and_bytes_wherever_the_payloads_are(
    tmp_path, payload_bytes
):
    payloads = [rb'{"to": "Z\u00fcrich"}', "Zürich".encode(), b"\xff\0 42", b"x" * 70_000 + b"42"]
    payloads += [b"it's a pragma, :text /*"]
    with TimedStore(tmp_path / "data").running() as storage:
        storage.create_topic("t", {"partitions": 1})
        storage.publish("t", 0, [Record(payload=it) for it in payloads])
    inspect_db.build(tmp_path / "data", tmp_path / "a.db", payload_bytes=payload_bytes, jobs=1)
    searched = Store(tmp_path / "a.db", tmp_path / "data")
    expected = {
        "Zürich": [0, 1],
        "42": [2, 3],
        r"\xff": [2],
        "'s a pragma, :text /*": [4],
        "'": [4],
    }
    for text, offsets in expected.items():
        rows = searched.compare("payload_search", {"text": text})
        assert [row["record_offset"] for row in rows] == offsets


def test_a_query_that_has_not_run_has_no_statement_to_edit():
    site = store(SMALL).site
    assert "Edit SQL" not in site.page("/a/query-offset_history")
    assert "Edit SQL" not in site.get("/a/query-timeline?until=tomorrow").text
