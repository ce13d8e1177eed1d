"""Four times the data may cost a statement six times the steps of SQLite.

Steps do not depend on the machine or its load. Each statement runs in the SQLite of APSW, as in
`inspect-db query`, and in that of Python, as in Datasette.
"""

import sqlite3
from contextlib import ExitStack, closing, contextmanager
from functools import cache
from itertools import product

import apsw
import pytest
from support.database_help import temporary_folder
from support.growing_stores import SHAPES, Store

from inspect_db.pages.storage import topic_history
from inspect_db.schema import schema_objects
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.notes.single_queries import build_uncommitted_sql
from inspect_db.sql.notes.table_limits import LIMITS, MISSING_COMMITS_IN_CHART

pytestmark = pytest.mark.slow

LIBRARIES = {apsw.Connection: apsw.sqlite_lib_version(), sqlite3.connect: sqlite3.sqlite_version}
SIZE = 60
MAX_STEPS = 30_000_000
#: A value for each parameter of the named queries. Stores that lack it give an empty result.
ARGUMENTS = {
    **{"topic": "orders", "partition": "0", "group": "billing", "who": "billing"},
    **{"transaction": "writer", "key": "key-1", "text": "1", "backup": "backup"},
    **{"moment": "2030-01-01", "since": "2026-01-01", "until": "2030-01-01"},
    **{"limit": "1000000", "min_step": "1", "kind": "commit", "order": "oldest"},
}
_TRANSACTION = "transactional_id, producer_epoch, topic, partition"
_ORPHAN = "o.topic = 'orders-copy' and r.topic = 'orders'"
JOINS = {
    "commits to the last record read": """
        offset_history as c join records as r on (r.topic, r.partition) = (c.topic, c.partition)
        and r.record_offset = c.committed_offset - 1""",
    "commits to the next record, if any": """
        offset_history as c left join records as r on r.topic = c.topic
        and r.partition = c.partition and r.record_offset = c.committed_offset""",
    "commits to the records that they cover": """
        offset_revisions as c join records as r using (topic, partition)
        where r.record_offset >= c.previous_offset and r.record_offset < c.committed_offset""",
    "current offsets to the next record": """
        committed_offsets as c join records as r using (topic, partition)
        where r.record_offset = c.committed_offset""",
    "current offsets to the next committed record": """
        committed_offsets as c join committed_records as r using (topic, partition)
        where r.record_offset = c.committed_offset""",
    "commits to partitions": "offset_history join partitions using (topic, partition)",
    "commits to partitions, if any": "offset_history left join partitions using (topic, partition)",
    "revisions to partitions": "offset_revisions join partitions using (topic, partition)",
    "commits to current offsets": """
        offset_history join committed_offsets using (group_name, topic, partition)""",
    "commits to their epoch": "snapshots join group_lives using (group_name, epoch)",
    "lags to partitions": "consumer_lag join partitions using (topic, partition)",
    "partitions to lags, if any": "partitions left join consumer_lag using (topic, partition)",
    "files to partitions": "files join partitions using (topic, partition)",
    "transactions to their records by offset": """
        transaction_partitions as t join records as r using (topic, partition)
        where r.record_offset between t.first_offset and t.last_offset""",
    "transactions to their committed records by offset": """
        transaction_partitions as t join committed_records as r using (topic, partition)
        where r.record_offset between t.first_offset and t.last_offset""",
    "transactions to their markers": """
        transaction_partitions as t join records as r using (topic, partition)
        where r.record_offset = t.marker_offset""",
    "transactions to their records by ID": f"""
        transaction_partitions join records using ({_TRANSACTION})""",
    "records to their transaction": f"""
        records left join transaction_partitions using ({_TRANSACTION})""",
    "records to the last state of their ID": """
        records left join transactions using (transactional_id, producer_epoch)""",
    "records to the frames of their transaction": """
        records join journal_frames using (transactional_id, producer_epoch)""",
    "records to their staged copy": f"records join staged_records using ({_TRANSACTION}, sequence)",
    "transactions to their staged records": f"""
        transaction_partitions left join staged_records using ({_TRANSACTION})""",
    "records to their producer": "records join producers using (topic, partition, producer)",
    "records to their aggregate": "records join aggregates using (topic, partition, key)",
    "an orphan to its topic by key": f"records as o join records as r using (key) where {_ORPHAN}",
    "an orphan to its topic by partition and key": f"""
        records as o join records as r using (partition, key) where {_ORPHAN}""",
    "an orphan to its topic by partition and key, both committed": f"""
        committed_records as o join committed_records as r using (partition, key)
        where {_ORPHAN}""",
    "an orphan to its topic by offset": f"""
        records as o join records as r using (partition, record_offset) where {_ORPHAN}""",
    "an orphan's keys that its topic lacks": """
        records as o left join records as r on r.topic = 'orders' and r.key = o.key
        where o.topic = 'orders-copy' and r.key is null""",
    "an orphan's keys that are not in its topic": """
        records where topic = 'orders-copy'
        and key not in (select key from records where topic = 'orders' and key is not null)""",
    "an orphan's offsets that its topic lacks": """
        records as o where topic = 'orders-copy' and not exists (
            select 1 from records as r where r.topic = 'orders'
            and r.partition = o.partition and r.record_offset = o.record_offset)""",
    "records of some producers": "records where producer glob '*r*'",
    "committed records of some producers": "committed_records where producer glob '*r*'",
    "committed records of one ID": "committed_records where transactional_id = 'writer'",
    "committed records to their aggregate": """
        committed_records join aggregates using (topic, partition, key)""",
    "records to a backup": """
        main.records left join backup.records using (topic, partition, record_offset)""",
}


def list_statements():
    """Each statement with its parameters, by name. New tables and queries need no entry."""
    statements = {}
    for name, source in ({name: name for name in schema_objects()} | JOINS).items():
        statements[name] = f"select * from {source}", {}
        statements[f"{name}, counted"] = f"select count(*) from {source}", {}
    statements["the causes on a group's page"] = (
        named_queries()["topic_history"].fragment + topic_history._CAUSES,
        {"topic": "orders", "group": "billing"},
    )
    statements["the note of offsets_at"] = (
        build_uncommitted_sql(),
        {"group": None, "moment": "2026-09-08T08:00:30Z"},
    )
    scope = dict.fromkeys(("group", "transaction", "key", "kind", "since", "until"))
    for number, limit in enumerate((*LIMITS, MISSING_COMMITS_IN_CHART)):
        for field, topic in product(("sql", "end_sql"), (None, "orders")):
            if "group" in limit.text and (sql := getattr(limit, field)):
                name = f"{field} of limit {number} for {topic}: {limit.text}"
                statements[name] = sql.format(schema="main", prefix=""), scope | {"topic": topic}
    for name, query in named_queries().items():
        given = {it.name: ARGUMENTS[it.name] for it in query.parameters}
        required = {it.name: given[it.name] for it in query.parameters if it.required}
        statements[f"query {name}"] = query.sql, query.bind(required)
        if given != required:
            statements[f"query {name} with all parameters"] = query.sql, query.bind(given)
    return statements


@contextmanager
def open_both_sizes(shape, connect, size=SIZE):
    with ExitStack() as stack:
        connections = []
        for factor in (1, 4):
            path = build_database(shape, factor * size)
            connections.append(stack.enter_context(closing(connect(path))))
            connections[-1].execute("attach ? as backup", (path,))
        yield connections


@cache
def build_database(shape, size):
    SHAPES[shape](store := Store(), size)
    return store.build(temporary_folder("cursus-growth-"))


def measure(connection, sql, values=(), limit=MAX_STEPS):
    """Return the steps and the rows of a statement, which is interrupted after ``limit`` steps."""
    steps = rows = 0

    def count_steps():
        nonlocal steps
        steps += 100
        return steps > limit

    connection.set_progress_handler(count_steps, 100)
    try:
        rows = sum(1 for _ in connection.execute(sql, values))
    except apsw.Error, sqlite3.Error:
        if steps <= limit:
            raise
    return steps, rows


def find_too_slow(statements, shape, connect, size):
    """The statements that grow too fast from this size to the next, with their steps."""
    too_slow = {}
    with open_both_sizes(shape, connect, size) as (small, large):
        for name, statement in statements.items():
            more_steps, more_rows = measure(large, *statement)
            if more_steps < (4 * size) ** 2:  # too few for any quadratic plan
                continue
            steps, rows = measure(small, *statement)
            # A result can grow faster than the data, as the pairs in `copies` do.
            allowed = 6 * steps * (max(1, more_rows / rows / 4) if rows else 1)
            if more_steps > min(allowed, MAX_STEPS):
                too_slow[name] = steps, more_steps
    return too_slow


@pytest.mark.parametrize("shape", SHAPES)
def test_no_statement_is_quadratic(shape):
    statements = list_statements()
    for connect, version in LIBRARIES.items():
        too_slow = find_too_slow(statements, shape, connect, SIZE)
        # SQLite can choose another linear plan for the larger store. That happens only once.
        if suspects := {name: statements[name] for name in too_slow}:
            assert not find_too_slow(suspects, shape, connect, 4 * SIZE), f"SQLite {version}"


@pytest.mark.parametrize(
    ("shape", "condition"),
    [
        ("orphan", "topic = 'orders' and partition = 1 and record_offset = 7"),
        ("partitions", "topic = 'orders' and partition = 3"),
        ("topics", "topic = 'orders'"),
        ("segments", "file_id = (select file_id from segments where topic = 'orders')"),
    ],
)
def test_a_lookup_does_not_read_the_other_records(shape, condition):
    for connect in LIBRARIES:
        with open_both_sizes(shape, connect) as (_, large):
            steps, rows = measure(large, f"select key from records where {condition}")
        assert rows
        assert steps <= 200


@pytest.mark.parametrize("shape", ["partitions", "segments"])
def test_the_inventory_does_not_parse_a_topic_for_each_segment(shape):
    """A JSON function takes one step however long its document is, so this counts characters."""

    def count_characters(connection):
        lengths = []
        connection.create_scalar_function("json_extract", lambda it, *_: lengths.append(len(it)))
        assert connection.execute("select * from inventory").fetchall()
        return sum(lengths)

    with open_both_sizes(shape, apsw.Connection) as (small, large):
        assert count_characters(large) <= 6 * count_characters(small)
