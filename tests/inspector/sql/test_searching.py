"""A search reads the evidence, says what it has not covered, and counts what the journal has."""

import html
import json
import random
import shutil
import sqlite3
from contextlib import closing, suppress

import pytest
from click.testing import CliRunner
from server.running import RunningBroker
from support import database_help as help_
from support.browse_help import Site

import inspect_db
from cursus import layout
from cursus.client import sync
from cursus.formats import record
from cursus.formats.metadata import manifest as topic_manifest
from inspect_db.cli import serve
from inspect_db.cli.program import cli
from inspect_db.datasette import server
from inspect_db.failure import Failure
from inspect_db.sql import catalogue, search
from inspect_db.sql.session import open_for_queries
from inspect_db.sql.stored_payloads import reads_payloads

FRONT_ENDS = ("command", "shell", "python", "browser")
SEGMENT = f"t/{layout.segment_log(0, 0)}"


def ask(front_end, path, evidence, query, **parameters):
    """The number of rows, and the notes."""
    if front_end == "python":
        with inspect_db.open(path, evidence) as database:
            answer = database.query(query, **parameters)
        return len(answer.rows), " ".join(answer.notes)
    if front_end == "browser":
        site = Site({"a": path}, {"a": evidence} if evidence else {})
        document = site.get(f"/a/query-{query}.json", params=parameters).json()
        assert document["ok"], document
        return len(document["rows"]), " ".join(document.get("notes", ()))
    words = [str(path), *(["--evidence", str(evidence)] if evidence else [])]
    pairs = [f"{key}={value}" for key, value in parameters.items()]
    if front_end == "shell":
        done = CliRunner().invoke(cli, ["shell", *words], input=" ".join([".query", query, *pairs]))
        return max(len(done.stdout.splitlines()) - 2, 0), done.stderr
    done = CliRunner().invoke(cli, ["query", *words, query, "--json", *(f"-p{it}" for it in pairs)])
    return len(json.loads(done.stdout)), done.stderr


def write_and_build(folder, topics, payload_bytes=0):
    """A log directory in which only the topic ``t`` is declared, and its database."""
    log_dir = folder / "log"
    for topic, payloads in topics.items():
        (log_dir / topic).mkdir(parents=True)
        records = (record.Record(key=b"only-a-key", payload=it) for it in payloads)
        frames = record.FrameEncoder(topic.encode(), 0).frames(records, 0)
        (log_dir / topic / layout.segment_log(0, 0)).write_bytes(b"".join(frames))
    declared = [topic_manifest.TopicDefinition("t", 1, 1, 1, 1)]
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode(declared))
    inspect_db.build(log_dir, folder / "a.db", payload_bytes=payload_bytes, jobs=1)
    return folder / "a.db", log_dir


@pytest.mark.slow
def test_the_files_give_the_rows_of_a_build_with_payloads(tmp_path):
    rng = random.Random(7)
    pieces = [*'ab/"\\\n\0 ü😀\ufffd', "\\u00FC", "\\/", "u00fc"]

    def text(most):
        return "".join(rng.choices(pieces, k=rng.randint(1, most)))

    forms = (str.encode, lambda it: json.dumps(it).encode(), lambda it: b"\xff" + it.encode())
    topics = {
        it: [b"", *(rng.choice(forms)(text(9)) for _ in range(150))] for it in ("t", "orphan")
    }
    path, log_dir = write_and_build(tmp_path, topics)
    inspect_db.build(log_dir, tmp_path / "b.db", payload_bytes=1000, jobs=1)
    sql = catalogue.get("payload_search").sql.replace(":text", "?1")
    hits = 0
    with inspect_db.open(path, log_dir) as files, inspect_db.open(tmp_path / "b.db") as stored:
        for wanted in ["only-a-key", "orphan", "\\" * 60 + "x", *(text(3) for _ in range(30))]:
            value = wanted.encode() if "\0" in wanted else wanted
            expected = help_.rows(tmp_path / "b.db", sql, value)
            assert files.query("payload_search", text=wanted.encode()).rows == expected, wanted
            assert files.query("payload_search", text=wanted) == stored.query(
                "payload_search", text=wanted
            )
            hits += len(expected)
    assert hits > 300


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("case", ["small-healthy", "damaged-older-offsets"])
def test_captured_directories_give_the_same_rows(case, tmp_path):
    for size in (0, 1 << 20):
        inspect_db.build(help_.log_dir(case), tmp_path / f"{size}.db", payload_bytes=size, jobs=1)
    sql = catalogue.get("payload_search").sql.replace(":text", "?1")
    with inspect_db.open(tmp_path / "0.db", help_.log_dir(case)) as database:
        rows = database.query("payload_search", text="1").rows
    assert rows
    assert rows == help_.rows(tmp_path / f"{1 << 20}.db", sql, "1")


@pytest.fixture(scope="module")
def large(tmp_path_factory):
    """Three blocks of 1 MiB, with the word in the first and in the last record."""
    payloads = [b"word", *[b"x" * 2000] * 1200, b"." * 50 + b"word"]
    return write_and_build(tmp_path_factory.mktemp("large"), {"t": payloads}, payload_bytes=10)


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_changed_block_is_counted_and_the_others_are_searched(large, tmp_path, front_end):
    path, log_dir = large[0], shutil.copytree(large[1], tmp_path / "copy")
    assert ask(front_end, path, log_dir, "payload_search", text="word") == (2, "")
    with (log_dir / SEGMENT).open("r+b") as file:
        file.seek(5000)
        file.write(b"word")
    rows, notes = ask(front_end, path, log_dir, "payload_search", text="word")
    # The database has the first payload. The others of the first block have 2,095 bytes each.
    assert rows == 2
    assert f"501 payloads could not be searched: {SEGMENT} was changed" in " ".join(notes.split())


def test_missing_and_grown_files_are_named(large, tmp_path):
    path, log_dir = large[0], shutil.copytree(large[1], tmp_path / "copy")
    with (log_dir / SEGMENT).open("ab") as file:
        file.write(record.encode_frame(record.Record(b"t", 0, 1202, payload=b"word")))
    rows, notes = ask("python", path, log_dir, "payload_search", text="word")
    assert (rows, notes.startswith("1 file has grown since")) == (2, True)
    (log_dir / SEGMENT).unlink()
    rows, notes = ask("python", path, log_dir, "payload_search", text="word")
    assert (rows, notes.startswith(f"1,201 payloads could not be searched: {SEGMENT}")) == (1, True)


@pytest.mark.slow
def test_a_search_that_meets_a_limit_says_how_far_it_came(large, monkeypatch):
    site = Site({"a": large[0]}, {"a": large[1]})
    document = site.json("/a/query-payload_search.json?text=xx")
    assert (len(document["rows"]), document["truncated"]) == (1000, True)
    assert "limit of 1,000 rows, after 1,001 of 1,202 records" in document["notes"][0]
    assert "after 1,001 of 1,202 records" in site.page("/a/query-payload_search?text=xx")
    assert len(site.page("/a/query-payload_search.csv?text=xx").splitlines()) == 1 + 1200
    monkeypatch.setattr("inspect_db.datasette.queries._SEARCHING", 0)
    monkeypatch.setattr("inspect_db.sql.payload_scan._CHUNK_BYTES", 1 << 20)
    response = site.get("/a/query-payload_search.csv?text=word")
    assert len(response.text.splitlines()) == 1 + 1
    assert "at its time limit, after 502 of 1,202 records" in response.headers["cursus-note"]
    assert "incomplete" in response.headers["content-disposition"]


def test_a_search_for_a_key_says_how_far_it_came(large, monkeypatch):
    monkeypatch.setattr("inspect_db.sql.payload_scan._CHUNK_BYTES", 1 << 20)
    asked = (None, catalogue.get("records_of_key"), {"key": "only-a-key"})
    with open_for_queries(str(large[0]), None) as rows:
        for limits, count, has_note in [
            ({"max_rows": 600}, 600, True),
            ({"seconds": 0}, 502, True),
            ({}, 1202, False),
        ]:
            result = search.run_search(rows, *asked, **limits)
            assert [row[2] for row in result.rows] == list(range(count))
            assert (f"after {count} of 1,202 records" in " ".join(result.notes)) == has_note


@pytest.mark.parametrize(("options", "reads"), [((), True), (("--no-token",), False)])
def test_a_served_log_directory_is_its_own_evidence_only_with_a_token(
    large, monkeypatch, options, reads
):
    served = []
    monkeypatch.setattr(serve, "_serve", lambda *arguments: served.append(arguments[2]))
    CliRunner().invoke(cli, ["serve", str(large[1]), *options])
    assert served == [str(large[1]) if reads else None]
    assert not server.has_records([str(large[0])])


# -- lost offsets and orphans --------------------------------------------------------------

LOST = 'the search cannot cover 5 missing or damaged offsets in "t/0". See the table damage.'
ORPHAN = 'records of the orphaned directory "left", which no consumer receives'


@pytest.fixture(scope="module")
def store_with_gap(tmp_path_factory):
    """The topic ``t`` lacks the offsets 2 to 6. Of two orphans, only ``left`` has a record."""
    folder = tmp_path_factory.mktemp("holed")
    _, log_dir = write_and_build(folder, {"t": [b"word"] * 2, "left": [b"word"], "empty": []})
    last = record.Record(b"t", 0, 7, payload=b"last")
    (log_dir / "t" / layout.segment_log(0, 7)).write_bytes(record.encode_frame(last))
    inspect_db.build(log_dir, folder / "b.db", payload_bytes=10, jobs=1)
    return folder / "b.db"


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_search_counts_the_lost_offsets_and_names_the_orphans_of_its_topics(
    store_with_gap, front_end
):
    for query, parameters, expected in [
        ("payload_search", {"text": "word"}, (3, True, True)),
        ("records_of_key", {"key": "only-a-key"}, (3, True, True)),
        ("records_of_key", {"key": "only-a-key", "topic": "t"}, (2, True, False)),
        ("records_of_key", {"key": "only-a-key", "topic": "left"}, (1, False, True)),
    ]:
        rows, notes = ask(front_end, store_with_gap, None, query, **parameters)
        notes = " ".join(notes.split())
        assert (rows, LOST in notes, ORPHAN in notes) == expected, notes


@pytest.mark.slow
def test_committed_records_name_the_orphans_that_they_include(store_with_gap, large):
    sql = "select count(*) from committed_records"
    with inspect_db.open(store_with_gap) as database, inspect_db.open(large[0]) as without:
        assert ORPHAN in " ".join(database.sql(sql).notes)
        assert not without.sql(sql).notes
    assert ORPHAN in html.unescape(Site({"a": store_with_gap}).page("/a/committed_records"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("denied", "lost_note", "orphan_note"), [("damage", False, True), ("topics", True, False)]
)
def test_a_viewer_loses_only_the_note_that_needs_a_denied_table(
    store_with_gap, denied, lost_note, orphan_note
):
    rules = {"allow_sql": False, "tables": {denied: {"allow": False}}}
    site = Site({"a": store_with_gap}, metadata={"databases": {"a": rules}})
    document = site.json("/a/query-records_of_key.json?key=only-a-key")
    notes = " ".join(document["notes"])
    assert len(document["rows"]) == 3
    assert (LOST in notes, ORPHAN in notes) == (lost_note, orphan_note)
    assert (ORPHAN in html.unescape(site.page("/a/committed_records"))) == orphan_note
    if denied == "damage":
        assert "cannot cover" not in site.page("/-/cursus/a/search?q=word")
        assert LOST[1:] in html.unescape(
            Site({"a": store_with_gap}).page("/-/cursus/a/search?q=word")
        )


# -- the journal ---------------------------------------------------------------------------


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """One committed, one aborted and one open transaction, with the same key and city."""
    folder = tmp_path_factory.mktemp("shop")
    order = json.dumps({"city": "Köln"})
    with (
        RunningBroker(folder / "live") as broker,
        sync.Client(f"127.0.0.1:{broker.port}") as client,
    ):
        client.create_topic("t", 1)
        with client.transaction("done") as transaction:
            transaction.send("t", order, key="order")
        with suppress(ValueError), client.transaction("dropped") as transaction:
            transaction.send("t", order, key="order")
            raise ValueError
        with client.transaction("waiting") as transaction:
            transaction.send("t", "other", key="other")
            transaction.send("t", order, key="order")
            # The running broker may rename a temporary file during the copy.
            shutil.copytree(folder / "live", folder / "log", ignore=shutil.ignore_patterns("*.tmp"))
    inspect_db.build(folder / "log", folder / "bare.db", jobs=1)
    inspect_db.build(folder / "log", folder / "whole.db", payload_bytes=1000, jobs=1)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_note_counts_the_journal_and_its_question_shows_the_records(shop, front_end):
    place = (front_end, shop / "bare.db", shop / "log")
    for query, parameters, rows, besides, shown in [
        ("records_of_key", {"key": "order"}, 1, "2 records with this key", 3),
        ("payload_search", {"text": "Köln"}, 1, "2 records with this text", 3),
        ("transaction_outcomes", {"transaction": "dropped"}, 0, "1 record that", 1),
    ]:
        count, notes = ask(*place, query, **parameters)
        assert (count, f"the journal has {besides}" in notes) == (rows, True), notes
        assert "journal_records" in notes
        assert ask(*place, "journal_records", **parameters) == (shown, "")
    assert ask(*place, "transaction_outcomes", transaction="done") == (1, "")


@pytest.mark.slow
def test_payloads_of_the_journal_are_never_silently_left_out(shop, tmp_path):
    assert ask("python", shop / "whole.db", None, "payload_search", text="other") == (
        0,
        "the journal has 1 record with this text that no log has (1 open). To see it, run the "
        "query journal_records -p text=other",
    )
    for name in ("journal_records", "payload_search"):
        with pytest.raises(Failure, match="--evidence"):
            ask("python", shop / "bare.db", None, name, text="other")
    with pytest.raises(Failure, match="needs -p text"):
        ask("python", shop / "bare.db", shop / "log", "payload_search")
    with pytest.raises(Failure, match="--evidence"), inspect_db.open(shop / "bare.db") as database:
        database.sql("select payload from staged_records")
    log_dir = shutil.copytree(shop / "log", tmp_path / "log")
    (log_dir / "__transaction_state.journal").unlink()
    _, notes = ask("python", shop / "bare.db", log_dir, "payload_search", text="other")
    assert "in the journal, 3 payloads could not be searched" in notes


@pytest.mark.slow
def test_a_database_that_lacks_the_records_of_the_journal_says_so(shop, tmp_path):
    inspect_db.build(shop / "log", tmp_path / "a.db", records="none", jobs=1)
    assert "not counted" in ask("python", tmp_path / "a.db", None, "transaction_outcomes")[1]
    older = shutil.copyfile(shop / "bare.db", tmp_path / "older.db")
    with closing(sqlite3.connect(older)) as connection, connection:
        connection.execute("insert into _unrecorded values ('staged records', '')")
    for query, parameters in {"records_of_key": {"key": "order"}, "timeline": {}}.items():
        assert "inspect-db release built" in ask("python", older, None, query, **parameters)[1]


@pytest.mark.parametrize(("denied", "search_status"), [("records", 403), ("staged_records", 200)])
def test_a_viewer_without_permission_learns_nothing_of_the_journal(shop, denied, search_status):
    rules = {
        "allow_sql": False,
        "tables": {denied: {"allow": {"id": "staff"}}},
        "plugins": {"cursus-storage": {"evidence": str(shop / "log")}},
    }
    site = Site({"a": shop / "whole.db"}, metadata={"databases": {"a": rules}})
    outcomes = site.json("/a/query-transaction_outcomes.json")
    assert (len(outcomes["rows"]), outcomes["notes"]) == (1, [])
    assert site.get("/a/query-journal_records.json?text=other").status_code == 403
    for address in ("payload_search.json?text=city", "records_of_key.json?key=order"):
        response = site.get(f"/a/query-{address}")
        assert response.status_code == search_status
        assert "journal" not in response.text + str(response.headers)


@pytest.mark.slow
def test_the_list_of_aborted_transactions_counts_those_of_an_id_that_went_on(tmp_path):
    with (
        RunningBroker(tmp_path / "log") as broker,
        sync.Client(f"127.0.0.1:{broker.port}") as client,
    ):
        client.create_topic("t", 1)
        for _ in range(2):
            with suppress(ValueError), client.transaction("again") as aborted:
                aborted.send("t", "order")
                raise ValueError
        with client.transaction("again") as committed:
            committed.send("t", "order")
    inspect_db.build(tmp_path / "log", tmp_path / "a.db", jobs=1)
    site, link = Site({"a": tmp_path / "a.db"}), "/a/journal_frames?outcome=aborted"
    text = site.page("/-/cursus/a/transactions?only=aborted")
    assert "The journal has 2 earlier aborts" in text
    assert "No transactions" not in text
    assert f'href="{link}"' in text
    assert len(site.json(link.replace("?", ".json?"))["rows"]) == 2


def test_every_search_for_an_escaped_letter_has_a_note(shop):
    note = "JSON can store such letters as escapes"
    with inspect_db.open(shop / "whole.db") as database:
        for table, condition in [
            ("records", "payload like :City"),
            ("records", "payload like '%Köln%'"),
            ("committed_records", "lower(payload) not like '%' || :City || '%'"),
            ("staged_records", "instr(payload, :City)"),
        ]:
            result = database.sql(f"select key from {table} where {condition}", City="Köln")
            assert " ".join(result.notes).count(note) == 1, condition
        sql = "select key from records where payload like 'a%' and key = :k"
        assert note not in " ".join(database.sql(sql, k="Köln").notes)
    site = Site({"a": shop / "whole.db"})
    assert note in site.json("/a/committed_records.json?payload__contains=K%C3%B6ln")["notes"][0]
    assert note in site.page("/a/committed_records?payload__contains=K%C3%B6ln")
    assert note not in site.page("/a/committed_records?payload__contains=city")


@pytest.mark.parametrize(
    ("column", "reads"), [("payload", True), ("key", False), ("payload(topic, 0, 0)", False)]
)
def test_only_the_column_payload_depends_on_the_stored_payloads(column, reads):
    assert reads_payloads(f"select {column} from records") == reads
