"""SQL, named queries and pages take their notes from one table, and keep to what was asked."""

import asyncio
import re
from contextlib import closing
from urllib.parse import urlencode

import pytest
from support import database_help as help_
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator import Owner, StageRequest
from cursus.broker.runtime import Runtime
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.scope import read_statement_scope

CAUSES = {
    "commits": "earlier revisions of",
    "epochs": "earlier registrations",
    "journal": "the journal no longer has",
    "records": "no longer in the log",
    "recreated": "deleted and recreated",
    "orphans": "orphaned director",
    "manifest": "the manifest may be older",
    "unassigned": "added after the registration|does not read",
    "damage": "because of a problem|cannot cover",
}
ON_DISK = "it describes the files as they are"
CURRENT = "it shows the current state, which compaction keeps"
SAID = "its note on commits covers the epochs"
#: The notes that a query's own SQL gets when it is typed, but the named query does not.
INTENDED = {
    ("age_of_parts", "commits journal"): ON_DISK,
    ("backup_offsets", "commits"): ON_DISK,
    ("backup_records", "records recreated"): ON_DISK,
    ("disputed_offsets", "commits"): ON_DISK,
    ("largest_records", "records recreated"): ON_DISK,
    ("orphan_consumer_records", "commits epochs"): ON_DISK,
    ("orphan_directories", "commits"): ON_DISK,
    ("rejected_records", "commits epochs"): ON_DISK,
    ("space", "records recreated"): ON_DISK,
    ("aggregate_snapshots_ahead", "records"): ON_DISK,
    ("missing_markers", "records recreated journal"): CURRENT,
    ("open_transactions", "records recreated journal"): CURRENT,
    ("producers_only_in_checkpoint", "records recreated"): "removed records are its subject",
    ("late_commits", "epochs"): SAID,
    ("never_received", "epochs"): SAID,
    ("offsets_at", "epochs"): SAID,
    ("topic_history", "commits"): "the groups of its topic are in epoch 1",
    ("never_received", "damage"): "its group does not read the damaged topic",
}


def find_causes(notes):
    return {cause for cause, words in CAUSES.items() if re.search(words, " ".join(notes))}


def named_in(notes, cause):
    return re.findall(r'"([^"]+)"', " ".join(n for n in notes if re.search(CAUSES[cause], n)))


async def commit_transactions(log_dir, name, topic):
    runtime = await Runtime.start(str(log_dir))
    coordinator = runtime.storage.coordinator
    try:
        for _ in range(2):
            state = coordinator.initialise(name)
            owner = Owner(name, state.producer, state.epoch)
            coordinator.begin(owner)
            coordinator.stage_record(owner, StageRequest(1, topic, 0, "k", "v"), partition=0)
            coordinator.decide(owner)
            await runtime.storage.transactions.finish(name)
    finally:
        await runtime.close()


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Six topics have expired records, two were truncated, and `tags` was recreated.

    The group `of-NAME` reads the topic NAME. Compaction has removed the earlier commits.
    """
    folder = tmp_path_factory.mktemp("store")
    expired = ("a", "b", "c", "d", "e", "orders")
    with closing(World(folder / "data")) as world:
        for topic in (*expired, "outbox", "tags", "whole"):
            world.create(topic)
            world.send(topic, 0, 40 if topic in expired else 12)
            world.register(f"of-{topic}", topic)
            world.read(f"of-{topic}", 0, 9)
        world.truncate("outbox")
        world.send("outbox", 0, 8)
        world.register("of-outbox", "outbox")
        for _ in range(8):
            for group in ("of-outbox", "of-whole", "of-orders"):
                world.read(group, 0, 1)
        for topic in expired:
            world.retain(topic, 0)
        world.compact_offsets()
        world.storage.create_topic("streams", {"partitions": 1, "event_sourcing": True})
        world.storage.truncate_topic("streams", world.storage.topics["streams"].revision)
        world.delete("tags")
        world.create("tags")
        world.register("of-tags", "tags")
    asyncio.run(commit_transactions(folder / "data", "old", "orders"))
    with BlockingRuntime.start(str(folder / "data")) as runtime:
        runtime.storage.compact_journal()
    asyncio.run(commit_transactions(folder / "data", "new", "whole"))
    inspect_db.build(folder / "data", folder / "a.db", payload_bytes=200)
    return folder / "a.db"


@pytest.fixture(scope="module")
def database(store):
    with inspect_db.open(store) as opened:
        yield opened


@pytest.mark.slow
def test_a_named_query_has_the_notes_of_its_sql_except_those_listed(store):
    differences = set()
    for path in (store, help_.database_of("damaged-missing-segment")):
        given = {
            "moment": "2020-09-13T13:00:00Z",
            "key": "k",
            "text": "v",
            "topic": "orders",
            "backup": str(path),
        }
        with inspect_db.open(path, attached={"backup": path}) as database:
            groups = database.sql("select group_name from snapshots order by revision desc").rows
            given["group"] = groups[0][0]
            for name, query in named_queries().items():
                required = {it.name: given[it.name] for it in query.parameters if it.required}
                if "payloads" in query.needs and path != store:
                    continue  # that database has no payloads
                named = find_causes(database.query(name, **required).notes)
                typed = find_causes(database.sql(query.sql, **query.bind(required)).notes)
                differences |= {(name, cause) for cause in typed - named}
    assert differences == {(name, it) for name, causes in INTENDED for it in causes.split()}


@pytest.mark.parametrize(
    ("query", "given", "cause", "names"),
    [
        ("records_of_key", {"key": "k", "topic": "orders"}, "records", ["orders"]),
        ("records_of_key", {"key": "k", "topic": "outbox"}, "records", ["outbox"]),
        ("records_of_key", {"key": "k", "topic": "whole"}, "records", []),
        ("records_of_key", {"key": "k", "topic": "tags"}, "recreated", ["tags"]),
        ("records_of_key", {"key": "k", "topic": "whole"}, "recreated", []),
        ("keys_with_most_versions", {"topic": "b"}, "records", ["b"]),
        ("transaction_outcomes", {"transaction": "old"}, "records", ["a", "b", "c", "d", "e"]),
        ("transaction_outcomes", {"transaction": "new"}, "records", []),
        ("transaction_outcomes", {}, "journal", ["old"]),
        ("journal_records", {"transaction": "old", "text": "v"}, "journal", ["old"]),
        ("journal_records", {"transaction": "new", "text": "v"}, "journal", []),
        ("offset_history", {"group": "of-whole"}, "commits", ["of-whole"]),
        ("forward_steps", {"group": "of-whole"}, "commits", ["of-whole"]),
        ("offset_losses", {"group": "of-whole"}, "commits", []),
        ("offset_losses", {}, "commits", ["of-outbox"]),
        ("topic_history", {"topic": "whole"}, "commits", []),
        ("topic_history", {"topic": "outbox"}, "commits", ["of-outbox"]),
        ("never_received", {"group": "of-whole"}, "commits", []),
        ("never_received", {"group": "of-orders"}, "commits", ["of-orders"]),
        ("timeline", {"kind": "transaction"}, "commits", []),
        ("timeline", {"kind": "commit"}, "journal", []),
    ],
)
def test_a_named_query_speaks_of_what_was_asked(database, query, given, cause, names):
    assert named_in(database.query(query, **given).notes, cause) == names


@pytest.mark.parametrize(
    ("sql", "names"),
    [
        ("select 1 from committed_records where topic = 'orders'", ["orders"]),
        ("select 1 from committed_records where topic = :topic", ["outbox"]),
        ("select 1 from records where topic = 'whole'", []),
        ("select 1 from aggregates", ["streams"]),
        ("select 1 from aggregates, transaction_partitions", [*"abcde", "streams"]),
        ("select 1 from records where topic in ('orders', :topic)", ["orders", "outbox"]),
        ("select 1 from committed_records where topic = 'e' or 1", ["e", "a", "b", "c", "d"]),
    ],
)
def test_a_statement_speaks_of_its_topic_or_names_it_first(database, sql, names):
    values = {"topic": "outbox"} if ":topic" in sql else {}
    assert named_in(database.sql(sql, **values).notes, "records") == names


def test_the_notes_on_other_topics_are_one_short_line(database):
    sql = "select 1 from committed_records where key = 'nobody' and (topic in ('whole', '{}') or 0)"
    unaffected, affected = (database.sql(sql.format(it)).notes for it in ("x", "orders"))
    assert unaffected == (
        "the database has no topic 'x'",
        'other topics lack earlier records: "a", "b", "c", "d", "e" and 4 more.',
    )
    assert affected[0].startswith('earlier records of topics "orders"')


@pytest.mark.parametrize(
    ("rest", "topic"),
    [
        ("select * from listed where not key or 1", "a"),
        (", decoded as (select * from listed) select 1 from decoded, json_each(key)", "a"),
        ("select * from listed join records using (key)", None),
        (", decoded as (select * from records) select * from decoded", None),
    ],
)
def test_the_statement_of_a_list_keeps_its_topic_until_it_reads_more(rest, topic):
    sql = f"with listed as (select key from records where topic = 'a' limit -1) {rest}"
    assert read_statement_scope(sql, {}).topic == topic


def test_a_whole_journal_shows_which_topics_had_transactions(tmp_path):
    with closing(World(tmp_path / "data")) as world:
        for topic in ("metrics", "payouts"):
            world.create(topic)
            world.truncate(topic)
    asyncio.run(commit_transactions(tmp_path / "data", "payer", "payouts"))
    inspect_db.build(tmp_path / "data", tmp_path / "a.db")
    with inspect_db.open(tmp_path / "a.db") as database:
        assert named_in(database.query("transaction_outcomes").notes, "records") == ["payouts"]


def test_a_note_gives_the_cause_for_each_topic_once(database):
    sql = "select 1 from records, committed_records where 'orders' = 'outbox'"
    (note,) = [note for note in database.sql(sql).notes if "no longer in the log" in note]
    assert '"orders" (retention), "outbox" (truncation), ' in note


@pytest.mark.parametrize(
    ("rest", "topic"),
    [
        ("where topic = 'a'", "a"),
        ("as r where r.key = 'x' and 'it''s' == r.topic order by 1", "it's"),
        ('where "topic" = :p0 and partition between 1 and 2 group by key', "bound"),
        ("where (partition = 1) and topic = 'a' limit 5;", "a"),
        ('where topic = "KEY"', None),
        ('where topic = "rowid"', None),
        ("where topic = 'a' or key = 'x'", None),
        ("where not topic = 'a'", None),
        ("where topic <> 'a'", None),
        ("where topic = 'a' || 'b'", None),
        ("where topic = 'A' collate nocase", None),
        ("where topic = 'a' = 0", None),
        ("where 0 = (1 and topic = 'a' and 1)", None),
        ("where upper(topic) = 'A'", None),
        ("where topic = :number", None),
        ("where 0 between 0 and topic = 'a'", None),
        ("where case when 1 and topic = 'a' and 1 then 0 else 1 end", None),
        ("where 1 group by key having 1 and topic = 'a'", None),
        ("where 1 order by 1 and topic = 'a'", None),
        ("where key = 'topic = ''a''' -- and topic = 'a'", None),
        ("as a, records as b where a.topic = 'a'", None),
        ("join files using (file_id) where files.topic = 'a'", None),
        ("where topic = 'a' and key in (select key from records)", None),
        ("where topic = 'a' union select 1 from records", None),
    ],
)
def test_only_an_equality_that_every_row_must_meet_selects(rest, topic):
    values = {"p0": "bound", "number": 7}
    assert read_statement_scope(f"select 1 from records {rest}", values).topic == topic


@pytest.mark.parametrize(
    "sql",
    [
        "select count(*) filter (where topic = 'a') from records",
        "select key as topic from snapshot_offsets where topic = 'a'",
        "select 1 from my_view where topic = 'a'",
        'select key as a from records where topic = "a"',
    ],
)
def test_an_equality_outside_the_columns_of_a_table_selects_nothing(sql):
    assert read_statement_scope(sql, {}).topic is None


def test_damage_in_another_topic_gives_no_note():
    with inspect_db.open(help_.database_of("damaged-missing-segment")) as database:
        ((damaged,),) = database.sql("select distinct topic from damage").rows
        readers = database.sql("select group_name, topic from consumer_groups where state = 'live'")
        noted = {
            (topic == damaged, "damage" in find_causes(answer.notes))
            for group, topic in readers.rows
            if "*" not in topic
            for answer in (
                database.query("unread", group=group),
                database.sql("select 1 from records where topic = :topic", topic=topic),
            )
        }
    assert noted == {(True, True), (False, False)}


@pytest.mark.slow
def test_pages_take_their_notes_from_the_same_table(store):
    site = Site({"a": store})

    def read_notes(path):
        return site.json(path).get("notes", ())

    for _ in range(2):  # the second time, the notes of a table come from the cache
        assert named_in(read_notes("/a/records.json?topic=outbox"), "records") == ["outbox"]
        assert named_in(read_notes("/a/records.json?topic=whole"), "records") == []
    assert named_in(read_notes("/a/query-records_of_key.json?key=k&topic=b"), "records") == ["b"]
    assert find_causes(read_notes("/-/cursus/a/search.json?q=k")) >= {"records", "recreated"}
    assert named_in(read_notes("/-/cursus/a/topic/outbox.json"), "commits") == ["of-outbox"]
    assert read_notes("/-/cursus/a/topic/whole.json") == []
    for name in ("old", "new"):
        page = site.page(f"/-/cursus/a/transaction/{name}")
        assert ("no longer has the earlier states" in page) == (name == "old")
    for topic, names in (("orders", ["orders"]), ("whole", [])):
        for more in ("", "&order=newest", "&order=newest&since=2000-01-01"):
            listed = site.json(f"/-/cursus/a/topic/{topic}/records.json?text=x&field=a{more}")
            typed = site.json("/a.json?" + urlencode({"sql": listed["sql"]}))
            assert [named_in(it["notes"], "records") for it in (listed, typed)] == [names] * 2
        assert ("no longer in the log" in site.page(f"/-/cursus/a/topic/{topic}")) == bool(names)
        page = site.page(f"/-/cursus/a/group/of-{topic}")
        assert ("whether the group had read them" in page) == bool(names)
    assert named_in(read_notes("/-/cursus/a/timeline.json?who=of-whole"), "commits") == ["of-whole"]
