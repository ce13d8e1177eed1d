"""Valid JSON is shown as it is, in records and snapshots. Everything else keeps its escapes."""

import html
import re

import pytest
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from cursus.console.display import mark_payload, safe_text
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.failure import Failure

START = r'{"city": "K\u00f6ln <b>", "pad": "'
LONG = START + "ö" * 80_000 + '"}'
KEY = r'["\u00e4"]'


@pytest.mark.parametrize(
    ("payload", "shown"),
    [
        (rb'{"a": "\"K\u00f6ln\"\n"}', r'{"a": "\"K\u00f6ln\"\n"}'),
        (rb'"\ud800"', r'"\ud800"'),
        (rb'["\n", NaN]', r'["\\n", NaN]'),
        (rb'["\n"', r'["\\n"'),
        (rb'["\n"] ', r'["\\n"]\x20'),
        (b'["\\n\xff"]', r'["\\n\xff"]'),
        ('["\\n\u202e"]', r'["\\n\u202e"]'),
        ('["\\n\u3164"]', r'["\\n\u3164"]'),
    ],
)
def test_only_valid_and_visible_json_is_unchanged(payload, shown):
    assert safe_text(mark_payload(payload)) == shown


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    world = World(tmp_path_factory.mktemp("json") / "data")
    world.storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
    for key, payload in (("good", LONG), ("cut", LONG[:-1]), (KEY, '["two\nlines"]')):
        event = Record(
            key=key.encode(), payload=payload.encode(), event_type=b"Added", aggregate_version=1
        )
        world.storage.append_event("carts", 0, event)
    for key, payload in ((b"good", LONG), (b"cut", "only in a snapshot")):
        world.storage.aggregates("carts", 0).save_snapshot(key, 1, payload.encode())
    inspect_db.build(world.close(), world.directory.with_name("a.db"), jobs=1)
    return world.directory.parent


@pytest.fixture(scope="module")
def site(folder):
    return Site({"a": folder / "a.db"}, {"a": folder / "data"})


def count_spellings(text):
    return text.count(r'"K\u00f6ln <b>'), text.count(r'"K\\u00f6ln <b>')


@pytest.mark.parametrize(
    ("path", "counts"),
    [
        ("-/cursus/a/topic/carts/records", (1, 1)),
        ("-/cursus/a/topic/carts/records?field=none", (1, 1)),
        ("-/cursus/a/topic/carts/0/records", (1, 1)),
        ("-/cursus/a/topic/carts/0/offset/0", (2, 0)),
        ("-/cursus/a/topic/carts/0/offset/1", (0, 2)),
        ("-/cursus/a/topic/carts/0/aggregate/good", (2, 0)),
        ("-/cursus/a/search?q=Köln", (1, 1)),
        ("a?sql=select cast(payload(file_id, position, 999999) as text) p from records", (1, 1)),
    ],
)
def test_a_page_decides_before_it_shortens(site, path, counts):
    page = site.get(f"/{path}", follow_redirects=True).text
    assert count_spellings(html.unescape(re.sub("<[^>]*>", "", page))) == counts


def test_a_list_has_versions_and_flags_what_only_looks_like_json(site):
    page = site.page("/-/cursus/a/topic/carts/records")
    assert page.count("shown with escapes") == 1
    assert len(re.findall('"Version"><div>1<.*?"Event"><div>Added<', page)) == 3


@pytest.mark.parametrize(("option", "counts"), [("--wide", (1, 1)), ("--csv", (0, 2))])
def test_keys_and_csv_keep_their_escapes(folder, capsys, option, counts):
    sql = "select key, payload(file_id, position, 999999) from committed_records"
    run(["query", str(folder / "a.db"), "--evidence", str(folder / "data"), "--sql", sql, option])
    assert count_spellings(output := capsys.readouterr().out) == counts
    assert r'"\\u00e4"' in output


def test_sql_reads_snapshots_under_the_rules_for_payloads(folder):
    sql = "select payload(file_id, position) from aggregate_snapshots order by key"
    with inspect_db.open(folder / "a.db", folder / "data") as database:
        answer = database.sql(sql)
    assert answer.rows == [(b"only in a snapshot",), (LONG.encode(),)]
    with inspect_db.open(folder / "a.db") as database, pytest.raises(Failure, match="--evidence"):
        database.sql(sql)


@pytest.mark.slow
def test_a_snapshot_is_private(folder, tmp_path, capsys):
    options = ["-o", str(tmp_path), "--redact", "--keep-sql", "select 'in a snapshot'"]
    assert run(["fixture", "new", str(folder / "data"), "one", *options]) == 1
    assert "would reveal data" in capsys.readouterr().err
