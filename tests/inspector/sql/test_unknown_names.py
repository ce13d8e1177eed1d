"""An empty result says so if its statement names a topic or group that the database lacks."""

import sqlite3
from contextlib import closing

import pytest
from click.testing import CliRunner
from support.browse_help import Site

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.cli.program import cli
from inspect_db.sql import session

ORDERS = "the database has no topic 'Orders'; did you mean 'orders'?"
BILLING = "the database has no group 'biling'; did you mean 'billing'?"
COUNT = "select count(*) from records where topic = 'Orders'"


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    """The group billing reads orders. The group former and its topic returns are deleted."""
    folder = tmp_path_factory.mktemp("unknown-names")
    with BlockingRuntime.start(str(folder / "data")) as runtime:
        storage = runtime.storage
        for topic, group in (("orders", "billing"), ("returns", "former")):
            storage.create_topic(topic, {"partitions": 1})
            storage.publish(topic, 0, [Record(payload=b"1"), Record(payload=b"2")])
            storage.register_group(group, topic, 1)
            storage.commit_offsets(group, topic, {0: 1})
        storage.delete_group("former")
        storage.delete_topic("returns")
    (folder / "data/stray").mkdir()
    for file in (folder / "data/orders").glob("*.log"):
        (folder / "data/stray" / file.name).write_bytes(file.read_bytes())
    inspect_db.build(folder / "data", folder / "a.db")
    with closing(sqlite3.connect(folder / "mine.db")) as mine:
        mine.execute("create table owners (topic text, team text)")
        mine.execute("create table topics (topic text)")
    return folder / "a.db"


def find_notes(path, sql, **values):
    with inspect_db.open(path, attached={"mine": path.with_name("mine.db")}) as database:
        return [note for note in database.sql(sql, **values).notes if "database has no" in note]


@pytest.mark.parametrize(
    ("sql", "notes"),
    [
        (COUNT, [ORDERS]),
        ("select * from committed_records where topic == 'Orders'", [ORDERS]),
        ("select count(*), max(record_offset) from records where topic is 'Orders'", [ORDERS]),
        ("select * from records as r where 'Orders' = r.topic", [ORDERS]),
        ("select * from records where \"topic\" = 'Orders'", [ORDERS]),
        ("select sum(topic = 'Orders') from records", [ORDERS]),
        ("select * from records where topic = 'Orders' or (topic = 'Orders')", [ORDERS]),
        ("select * from records where topic = 'xyz'", ["the database has no topic 'xyz'"]),
        ("select * from consumer_lag where group_name in ('former', 'biling')", [BILLING]),
        (
            "select * from consumer_lag where topic = 'Orders' and group_name = 'biling'",
            [ORDERS, BILLING],
        ),
        ("select * from topics join segments s using (topic) where s.topic = 'Orders'", [ORDERS]),
        ("with r as (select * from records) select * from r where topic = 'Orders'", [ORDERS]),
        ("select * from owners o join records r using (topic) where r.topic = 'Orders'", [ORDERS]),
        ("select * from _snapshot_chain where group_name = 'biling'", [BILLING]),
        (
            "select * from transactions where transactional_id = 'x'",
            ["the database has no transactional id 'x'"],
        ),
        (
            "select * from events where who = 'x'",
            ["the database has no group or transactional id 'x'"],
        ),
    ],
)
def test_an_unknown_name_gets_a_note_with_the_likely_one(path, sql, notes):
    assert find_notes(path, sql) == notes


def test_a_name_can_be_a_parameter(path):
    sql = "select * from offset_history where topic = :a and group_name in (:b, :c)"
    assert find_notes(path, sql, a="Orders", b="billing", c="biling") == [ORDERS, BILLING]


@pytest.mark.parametrize(
    "sql",
    [
        # The database knows the name.
        "select * from records where topic = 'orders' and record_offset = 9",
        "select * from records where topic = 'returns'",
        "select * from consumer_lag where topic = 'stray'",
        "select * from consumer_lag where group_name = 'former'",
        # The result is neither empty nor zero.
        "select count(*) from records where topic in ('orders', 'Orders')",
        "select partition from records where topic in ('orders', 'Orders')",
        # The statement does not ask for this exact name.
        "select * from damage where topic like 'Orders'",
        "select * from damage where topic <> 'Orders'",
        "select * from damage where topic is not 'Orders'",
        "select * from damage where topic not in ('Orders')",
        "select * from damage as d where not (d.topic = 'Orders')",
        "select * from damage where topic = 'Orders' collate nocase",
        "select * from damage where topic collate nocase = 'Orders'",
        "select * from damage where upper(topic) = 'ORDERS'",
        "select * from damage where topic = 'ord' || 'ers'",
        "select * from damage where topic in ('ord' || 'ers', lower('ORDERS'))",
        "select * from damage where 'eu-' || topic = 'eu-orders'",
        "select * from damage where topic = ''",
        "select topic, 'Orders' from damage",
        # The column is not ours.
        "select * from owners where topic = 'Orders'",
        "select * from mine.topics where topic = 'Orders'",
        "select * from records r join owners o using (topic) where o.topic = 'Orders'",
        "select * from (select upper(topic) as topic from damage) where topic = 'ORDERS'",
        "select * from (select upper(topic) topic from damage) where topic = 'ORDERS'",
        "with t (topic) as (select kind from damage) select * from t where topic = 'missing'",
    ],
)
def test_no_note_appears_where_it_does_not_apply(path, sql):
    assert find_notes(path, sql) == []


def test_a_long_list_gets_five_notes(path):
    notes = find_notes(path, "select * from topics where topic in ('1', '2', '3', '4', '5', '6')")
    assert notes == [f"the database has no topic '{number}'" for number in "12345"]


def test_a_database_of_one_topic_directory_has_the_note_too(path, tmp_path):
    inspect_db.build(path.with_name("data") / "orders", tmp_path / "a.db")
    with inspect_db.open(tmp_path / "a.db") as database:
        assert ORDERS in database.sql(COUNT).notes
        assert database.sql("select * from records where transactional_id = 'x'").rows == []


def test_the_command_and_the_shell_print_the_row_and_the_note(path):
    done = CliRunner().invoke(cli, ["query", str(path), "--csv", "--sql", COUNT])
    assert done.stdout.splitlines() == ["count(*)", "0"]
    assert f"note: {ORDERS}" in done.stderr
    assert f"note: {ORDERS}" in CliRunner().invoke(cli, ["shell", str(path)], input=COUNT).stderr


def test_the_browser_has_the_note_for_sql_and_for_the_filter_of_a_table(path):
    site = Site({"a": path})
    sql = "select count(*) from records where topic in (:a, :b)"
    assert ORDERS in site.json(f"/a.json?sql={sql}&a=Orders&b=returns")["notes"]
    assert ORDERS not in site.json(f"/a.json?sql={sql}&a=Orders&b=orders")["notes"]
    assert ORDERS in site.json("/a/segments.json?topic=Orders")["notes"]


@pytest.mark.parametrize(("topic", "looks_up"), [("orders", False), ("Orders", True)])
def test_only_an_empty_result_costs_a_lookup(path, topic, looks_up):
    statements = []
    with session.open_for_queries(str(path), None) as connection:
        connection.exec_trace = lambda _, sql, __: statements.append(sql) is None
        session.run_query(connection, f"select * from segments where topic = '{topic}'", {})
    assert any(sql.startswith("with known(name)") for sql in statements) == looks_up
