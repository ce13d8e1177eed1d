"""An investigator's statements get each note that matters to them, and no other."""

import re
from contextlib import closing

import pytest
from support.browse_help import Site
from support.topic_epochs import World
from support.troubled_store import build_troubled_store

import inspect_db

#: A short name for each note. The groups of a pattern have the names of topics and groups.
KINDS = {
    "undone": "a restore has undone()",
    "removed": "(earlier records of .*) are no longer|(other topics lack earlier records.*)",
    "corrupt": "records are corrupt: (.*)",
    "lost": "this list may be incomplete(.*)",
    "untimed": "without a time, (.*)",
    "orphans": "(orphaned director.*)|(other topics.* are orphans.*)",
    "commits": "earlier revisions of (.*) are no longer",
}
NAMES = r"of-\w+|orders\.bak|__consumer_offsets|\b(?:orders|payments|clicks|outbox|audit|gone)\b"
EARLY = "appended_at < '2020-09-13T12:40:00Z'"
STATEMENTS = {
    # -- one topic, and spans before, in and after the restore
    "select count(*) from records where topic = 'orders'": "undone",
    f"select count(*) from committed_records where topic = 'orders' and {EARLY}": "",
    "select count(*) from committed_records where topic = :orders "
    "and appended_at between '2021-01-01' and '2021-01-01T23:59:59Z'": "undone",
    "select * from records where topic = 'orders' and appended_at >= :later": "",
    "select * from records where topic = 'orders' and date(appended_at) = '2020-09-12'": "",
    "select sum(records) from appends where topic = 'orders' and appended_at like '2021-03%'": (
        "undone"
    ),
    "select * from records where (topic, partition, record_offset) = ('orders', 0, 12)": "undone",
    "select sum(payload_bytes) from records where topic = 'orders.bak'": (
        "corrupt orders.bak, undone"
    ),
    "select sum(payload_bytes) from committed_records where topic = 'gone'": (
        "corrupt gone, undone, orphans gone"
    ),
    # -- several topics
    "select count(*) from records where topic in ('orders', 'clicks')": "undone, removed clicks",
    "select count(*) from records where topic = 'orders' or topic = :outbox": (
        "undone, removed outbox"
    ),
    "select count(*) from committed_records where topic like 'pay%'": "corrupt payments, undone",
    "select count(*) from committed_records where topic glob 'o*s' or topic = 'audit'": (
        "lost audit, undone"
    ),
    "select count(*) from committed_records where lower(topic) = 'orders'": "undone",
    "select count(*) from committed_records "
    "where topic != 'audit' and topic not in ('gone', 'orders.bak', 'clicks')": (
        "corrupt payments, undone, removed outbox"
    ),
    "select count(*) from records where :orders is null or topic = :orders": "undone",
    "select count(*) from records where topic = 'orders' and (key = 'k' or key is null)": "undone",
    f"select count(*) from records where (topic = 'orders' or topic = 'payments') and {EARLY}": (
        "corrupt payments, untimed payments"
    ),
    "select topic, count(*) from committed_records where key = 'k' group by topic": (
        "lost audit, corrupt gone, undone, orphans gone orders.bak, removed clicks outbox"
    ),
    # -- subqueries, common table expressions and unions
    "with sizes as (select payload_bytes as size from committed_records where topic = 'orders') "
    "select avg(size) from sizes": "undone",
    "with a as (select key from records where topic = 'orders'), "
    "b as (select key from records where topic = 'payments') "
    "select * from a left join b using (key)": "corrupt payments, undone",
    "select max(n) from (select count(*) as n from records where topic = 'clicks' group by key)": (
        "undone, removed clicks"
    ),
    "select key from records where topic = 'orders' "
    "except select key from records where topic = 'outbox'": "undone, removed outbox",
    "select 1 from records where topic = 'orders' union all "
    "select 1 from committed_records where topic = 'clicks'": "undone, removed clicks",
    "select * from records as r where topic = 'orders' and not exists "
    "(select 1 from records where topic = r.topic and key = r.key and position > r.position)": (
        "undone"
    ),
    "select * from records where topic = 'orders' and key not in "
    "(select key from records where topic = 'audit')": "lost audit, undone",
    "select appended_at as at, row_number() over (partition by key order by record_offset) "
    "from records where topic in ('orders', 'payments')": "corrupt payments, undone",
    "select max(appended_at) from records where topic in ('orders', 'outbox')": (
        "undone, removed outbox"
    ),
    # -- joins
    "select * from records as a join records as b using (key) "
    "where a.topic = 'orders' and b.topic = 'outbox'": "undone, removed outbox",
    "select path from records join segments using (file_id) where records.topic = 'orders'": (
        "undone"
    ),
    "select * from records as r left join records as p on p.key = r.key and p.topic = 'payments' "
    "where r.topic = 'orders' and p.key is null": "corrupt payments, undone",
    "select min(committed_at) from records as r join offset_history as h using (topic, partition) "
    "where topic = 'orders' and h.committed_offset > r.record_offset or topic = 'orders' "
    "group by record_offset": "undone",
    # -- groups
    "select * from offset_history where group_name in ('of-orders', 'of-audit')": "undone",
    "select * from offset_history where group_name like 'of-c%'": "undone, commits of-clicks",
    "select * from offset_history where group_name <> 'of-clicks' and committed_at < '2020-09'": "",
    "select * from consumer_lag where group_name in ('of-orders', 'of-clicks')": "",
    "select * from consumer_lag where group_name = 'of-audit' or group_name = 'of-orders'": (
        "lost audit"
    ),
    "select * from topics": "",
}
VALUES = {"orders": "orders", "outbox": "outbox", "later": "2200-01-01T00:00:00Z"}


def summarise(note):
    for kind, pattern in KINDS.items():
        if match := re.search(pattern, note):
            names = re.findall(NAMES, "".join(match.groups("")))
            return " ".join([kind, *dict.fromkeys(names)])
    return note


@pytest.fixture(scope="module")
def database():
    with inspect_db.open(build_troubled_store()[1]) as opened:
        yield opened


@pytest.mark.parametrize(("sql", "expected"), STATEMENTS.items())
def test_a_statement_gets_the_notes_on_what_it_reads(database, sql, expected):
    values = {name: value for name, value in VALUES.items() if f":{name}" in sql}
    assert ", ".join(map(summarise, database.sql(sql, **values).notes)) == expected


@pytest.mark.parametrize(
    ("path", "has_note"),
    [
        ("topic/orders/records?since=2021-01-01&until=2021-01-02", True),
        ("topic/orders/records?until=2020-09-12", False),
        ("topic/orders/0/records?key=k", True),
        ("topic/orders/0/records?since=2200-01-01", False),
        ("topic/orders/aggregates", True),
        ("search?q=undone", True),
    ],
)
def test_a_list_of_records_says_that_a_restore_has_undone_a_part_of_its_span(path, has_note):
    page = Site({"a": build_troubled_store()[1]}).page(f"/-/cursus/a/{path}")
    assert page.count("restore has undone all records") == has_note


def test_an_edited_record_of_an_orphan_has_a_finding_that_a_broker_ignores(database):
    sql = """select detail ->> 'topic', detail ->> 'offset', severity, effect from findings
        where code = 'record_changed' order by 1"""
    assert database.sql(sql).rows == [
        ("gone", 3, "warning", "ignores"),
        ("orders.bak", 3, "warning", "ignores"),
        ("payments", 3, "error", "data_missing"),
    ]
    sql = "select answer, reason from orphan_contents where topic = 'orders.bak'"
    reason = (
        "It has 1 corrupt record, which the table findings names. "
        'The live log of "orders" has its 12 other records too.'
    )
    assert database.sql(sql).rows == [("unknown", reason)]


def test_commits_that_a_zeroed_sector_has_destroyed_are_not_blamed_on_compaction(tmp_path):
    with closing(World(tmp_path / "data")) as world:
        world.create("orders")
        world.send("orders", 0, 12)
        world.register("billing", "orders")
        for _ in range(12):
            world.read("billing", 0, 1)
    logs = (tmp_path / "data/__consumer_offsets").glob(f"*_{0:020}.log")
    with max(logs, key=lambda path: path.stat().st_size).open("r+b") as log:
        log.seek(512)
        log.write(bytes(512))
    inspect_db.build(tmp_path / "data", tmp_path / "a.db", jobs=1)
    with inspect_db.open(tmp_path / "a.db") as database:
        notes = " ".join(database.sql("select * from offset_history").notes)
    assert "no longer on disk, probably because __consumer_offsets is damaged." in notes
    assert "compaction" not in notes
