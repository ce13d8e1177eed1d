"""The list of a whole topic's records: its rows, filters, columns, summary and SQL."""

import html
import json
import re
import shutil
import sqlite3
from contextlib import closing
from itertools import islice
from urllib.parse import urlencode

import apsw
import pytest
from msgspec import structs
from support.browse_help import Site
from support.database_help import database_of
from support.timed_stores import TimedStore
from support.transaction_histories import write_history

import inspect_db
from cursus import layout
from cursus.console.display import unescape_text
from cursus.formats.metadata import manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import control_record
from inspect_db.datasette import middleware
from inspect_db.datasette.views import topic_records as view
from inspect_db.pages.records import single_record
from inspect_db.pages.topic_records import reading_order, topic_summary
from inspect_db.syntax.lexer import literals_of

SCRIPT = "<script>alert(1)</script>"
NAMES = [
    *("a.b", "c[0]", 'd"e', "f'g", "h\0i", "größe", "#", "key", "order", "pragma", "x\ny"),
    *(SCRIPT, "'); drop table files; --", ":p /*", "back\\slash", "L" * 3000),
]
PRICES = [*["50"] * 6, '"50"', '"true"', '"null"', '""', '"–"', "true", "null"]
HOSTILE_KEY = b"'\"\xff\0" + SCRIPT.encode()


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def plain(payload, key=b"", producer=b""):
    return Record(b"", 0, key=key, producer_id=producer, payload=payload)


def transaction(name, payload, end):
    record = Record(
        b"",
        0,
        producer_id=b"till",
        sequence=1,
        payload=payload,
        transactional_id=name.encode(),
        transaction_state=b"open",
    )
    commit = control_record.commit_marker(name, 0, "", 0)
    key, value = control_record.encode_control_fields("abort", 0)
    abort = structs.replace(
        commit,
        transaction_marker=b"abort",
        transaction_state=b"aborted",
        control_key=key,
        control_value=value,
    )
    return [record, *{"commit": [commit], "abort": [abort], "open": []}[end]]


#: The records of each partition. The manifest does not declare `refunds`.
LOGS = {
    "clicks": [
        [
            plain(b'{"page": "home", "ms": 10.50}', b"ann", b"web"),
            plain(rb'{"page": "J\u00fcrgen", "ms": 7}', b"bot", b"web"),
            plain(b"<html>502 Bad Gateway</html>", b"bot", b"proxy"),
            *transaction("a", b'{"page": "aborted"}', "abort"),
            plain(b'{"page": "J\xc3\xbcrgen", "ms": 1, "v": 2}', b"bot", b"app"),
        ],
        [
            plain(b"\xff\xfe\x00binary"),
            plain(b""),
            plain(b'{"page": "c"}\x00'),
            plain(b"[1, 2]"),
            *transaction("b", b'{"page": "open"}', "open"),
            plain(b'{"page": "blocked"}'),
        ],
    ],
    "refunds": [
        [plain(b'{"amount": 100}', b"r1", b"shop"), plain(b'{"amount": 20}', b"r2", b"shop")],
        [plain(b'{"amount": 3}', b"r3", b"desk"), *transaction("c", b'{"amount": 9}', "abort")],
    ],
    "hostile": [
        [
            plain(json.dumps({name: f"value {n}"}).encode(), HOSTILE_KEY, b"it's a pragma")
            for n, name in enumerate(NAMES)
        ]
    ],
    "parcels": [
        [
            plain(rb'{"to": {"city": "K\u00f6ln"}, "kg": 1.50, "to.city": "flat"}', rb"C:\new"),
            plain(b'{"to": {"city": "Z\xfcrich"}, "kg": "1.5", "fast": true}'),
            plain(rb'{"to": "{\"city\": 1}", "kg": 2, "fast": 1, "a/b": [{"' b"it's" b'": ""}]}'),
            plain(rb"saved to C:\new\list.csv"),
            plain(rb'{"to": {"city": "K\u00f6ln"}, "kg": NaN}'),
        ]
    ],
    "prices": [
        [
            plain(b'{"p": %s}' % it.encode(), b"k%d" % (n % 2), b"till")
            for n, it in enumerate(PRICES)
        ]
    ],
    "uneven": [
        [*[plain(b"x" * 50)] * 30, *transaction("d", b"x", "open"), *[plain(b"x")] * 20],
        [*[plain(b"x")] * 30, *(it for n in "efghijklm" for it in transaction(n, b"x", "abort"))],
        [plain(b"x" * 900)] * 9,
    ],
    "long": [
        [plain(b'{"n": %d, "even": %d}' % (n, n % 2 == 0), b"k%d" % (n % 3)) for n in range(16)]
    ]
    * 2,
}
CLICKS = [(0, 0), (0, 1), (0, 2), (0, 5), (1, 0), (1, 1), (1, 2), (1, 3)]
#: For each database, its `--payload-bytes`, and whether the server has the log directory.
SERVED = {
    "files": (0, True),
    "stored": (4000, False),
    "mixed": (12, True),
    "prefix": (12, False),
    "bare": (0, False),
}


@pytest.fixture(scope="module")
def log_dir(tmp_path_factory):
    root = tmp_path_factory.mktemp("topic-records") / "data"
    for topic, partitions in LOGS.items():
        (root / topic).mkdir(parents=True)
        for partition, log in enumerate(partitions):
            frames = [
                encode_frame(
                    structs.replace(it, topic=topic.encode(), partition=partition, offset=offset)
                )
                for offset, it in enumerate(log)
            ]
            for base in range(0, len(frames), 15):
                segment = root / topic / layout.segment_log(partition, base)
                segment.write_bytes(b"".join(frames[base : base + 15]))
                (root / topic / layout.segment_index(partition, base)).touch()
    declared = [
        manifest.TopicDefinition(topic, 1, 1, len(LOGS[topic]), 1)
        for topic in sorted(LOGS.keys() - {"refunds"})
    ]
    (root / layout.MANIFEST).write_bytes(manifest.encode(declared))
    return root


@pytest.fixture(scope="module")
def databases(log_dir):
    paths = {size: log_dir.parent / f"{size}.db" for size, _ in SERVED.values()}
    for size, path in paths.items():
        inspect_db.build(log_dir, path, payload_bytes=size, jobs=1)
    return {name: paths[size] for name, (size, _) in SERVED.items()}


@pytest.fixture(scope="module")
def site(log_dir, databases):
    evidence = {name: log_dir for name, (_, has_files) in SERVED.items() if has_files}
    return Site(databases, evidence)


def address(database, topic, ending=".json", **parameters):
    return f"/-/cursus/{database}/topic/{topic}/records{ending}?{urlencode(parameters, doseq=True)}"


def places(document):
    return [(item["partition"], item["record_offset"]) for item in document["items"]]


def link(page, text):
    return html.unescape(re.search(f'href="([^"]*)">{re.escape(text)}', page)[1])


def words(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", "", page)).split())


@pytest.mark.parametrize("database", ["mixed", slow("stored")])
@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ({}, CLICKS),
        ({"key": "bot"}, [(0, 1), (0, 2), (0, 5)]),
        ({"producer": "web"}, [(0, 0), (0, 1)]),
        ({"partition": 1}, [(1, 0), (1, 1), (1, 2), (1, 3)]),
        ({"text": "Jürgen"}, [(0, 1), (0, 5)]),
        ({"text": "Jürgen", "key": "bot", "producer": "app"}, [(0, 5)]),
        ({"text": r"\xff\xfe"}, [(1, 0)]),
        ({"text": "binary"}, [(1, 0)]),
        ({"text": "aborted"}, []),
        ({"text": "blocked"}, []),
        ({"shape": "not_json"}, [(0, 2), (1, 0), (1, 1), (1, 2)]),
        ({"shape": "has:v"}, [(0, 5)]),
        ({"shape": "lacks:v", "partition": 0}, [(0, 0), (0, 1), (0, 2)]),
    ],
    ids=str,
)
def test_the_list_and_its_sql_have_the_records_that_consumers_receive(
    site, database, filters, expected
):
    document = site.json(address(database, "clicks", field="page", **filters))
    assert (places(document), document["unsearched"]) == (expected, 0)
    assert [tuple(row[:2]) for row in site.rows(database, document["sql"])] == expected


@pytest.mark.parametrize("database", ["files", "stored"])
def test_fields_become_columns(site, database):
    document = site.json(address(database, "clicks", field=["ms", "page"], partition=0))
    assert [item["fields"] for item in document["items"]] == [
        {"ms": "10.50", "page": "home"},
        {"ms": "7", "page": "Jürgen"},
        {},
        {"ms": "1", "page": "Jürgen"},
    ]
    columns = [row[5:7] for row in site.rows(database, document["sql"])]
    assert columns == [[10.5, "home"], [7, "Jürgen"], [None, None], [1, "Jürgen"]]


def test_an_orphan_says_who_wrote_it_and_its_sum_is_one_edit_away(site):
    page = site.page(address("files", "refunds", "", field="amount"))
    assert "no consumer receives these records" in page
    assert "<span>3 records</span>" in page
    assert "records that a read-committed consumer would receive" in words(page)
    assert "Top producers shop 2 records desk 1 record" in words(page)
    assert "r3" in site.page(link(page, "Open in SQL"))
    assert "r1" not in words(site.page(link(page, "desk"))).partition("Open in SQL")[2]
    sql = site.json(address("files", "refunds", field="amount"))["sql"]
    assert site.rows("files", f"select sum(amount) from ({sql})") == [[123]]


def test_the_summary_leads_to_large_keys_and_odd_payloads(site):
    page = site.page(address("files", "clicks", ""))
    assert "bot in partition 0: 3 records, 96 B" in words(page)
    assert "not JSON 4 records with v 1 record" in words(page)
    assert "1 record matches" in site.page(link(page, "with v"))
    assert "this list ends in" in page
    assert "partition 1 before offset 4" in page
    assert "no consumer receives" not in page


def test_a_large_topic_is_summarised_by_a_sample_that_says_so(site, monkeypatch):
    monkeypatch.setattr(topic_summary, "MAX_COUNTED", 25)
    page = site.page(address("files", "long", ""))
    assert re.search(r"The shares come from a sample of 2\d records", page)
    counts = site.get(link(page, "Count all keys in SQL").replace("?", ".json?")).json()["rows"]
    assert sorted(row[:3] for row in counts[:2]) == [[0, "k0", 6], [1, "k0", 6]]


@pytest.mark.parametrize(
    ("database", "filters", "expected", "unsearched"),
    [
        ("bare", {"text": "home"}, [], 7),
        ("bare", {"text": "home", "key": "bot"}, [], 3),
        ("bare", {"shape": "not_json"}, [(1, 1)], 7),
        ("prefix", {"text": "502"}, [(0, 2)], 4),
        ("prefix", {"shape": "not_json"}, [(1, 0), (1, 1)], 5),
    ],
)
def test_records_without_a_whole_payload_are_counted(site, database, filters, expected, unsearched):
    document = site.json(address(database, "clicks", **filters))
    assert (places(document), document["unsearched"]) == (expected, unsearched)
    assert document["notes"][0].startswith(f"{unsearched} records could not be searched")
    assert "--evidence" in site.refusal(database, document["sql"])
    assert "No record matches" not in site.page(address(database, "clicks", "", **filters))


@pytest.fixture(scope="module")
def changed(log_dir, databases):
    """A server whose log directory has changed in partition 0 of `clicks` since the build."""
    copy = shutil.copytree(log_dir, log_dir.parent / "changed")
    segment = copy / "clicks" / layout.segment_log(0, 0)
    segment.write_bytes(segment.read_bytes().replace(b"home", b"evil"))
    return Site(databases, dict.fromkeys(databases, copy))


def test_a_changed_file_is_not_searched(changed):
    document = changed.json(address("files", "clicks", text="evil"))
    assert (places(document), document["unsearched"]) == ([], 4)
    assert "was changed since the database was built" in document["notes"][0]


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("filters", "offsets"),
    [
        ({}, range(16)),
        ({"key": "k0"}, range(0, 16, 3)),
        ({"text": '"even": 1'}, range(0, 16, 2)),
        slow({"text": '"n": 15'}, [15]),
    ],
)
def test_a_continued_list_has_each_record_once(site, monkeypatch, is_late, filters, offsets):
    monkeypatch.setattr(reading_order, "_FIRST_BATCH_BYTES", 1000)
    if is_late:
        monkeypatch.setattr(view, "_SEARCH_SHARE", 0)
    found, stops, start = [], 0, {}
    while start is not None:
        document = site.json(address("files", "long", **filters, **start))
        found += places(document)
        stops += not document["searched_all"]
        start = document["next"]
        start = start and {"file": start["file_id"], "position": start["position"]}
    assert found == [(partition, offset) for partition in (0, 1) for offset in offsets]
    assert bool(stops) == is_late


@pytest.mark.parametrize("filters", [{}, {"text": "x"}])
@pytest.mark.parametrize("is_late", [False, slow(True)])
def test_newest_first_begins_at_the_end_of_every_partition(site, monkeypatch, filters, is_late):
    if is_late:
        monkeypatch.setattr(view, "_SEARCH_SHARE", 0)
    pages, start = [], {}
    while start is not None:
        document = site.json(address("files", "uneven", order="newest", **filters, **start))
        pages.append(places(document))
        start = document["next"]
        start = start and {"file": start["file_id"], "position": start["position"]}
    expected = [(p, offset) for p, end in enumerate((30, 30, 9)) for offset in reversed(range(end))]
    assert sorted((it for page in pages for it in page), key=lambda it: it[0]) == expected
    assert is_late or pages[0] == expected[:9] + expected[30:38] + expected[60:68]
    assert [tuple(row[:2]) for row in site.rows("files", document["sql"])] == expected


def test_newest_first_keeps_the_order_of_the_list_in_segments_that_overlap():
    site = Site({"a": database_of("merge-leftover-overlap")})
    document = site.json(address("a", "orders", order="newest", partition=0))
    listed = places(document)
    assert listed != sorted(listed, reverse=True)
    assert [tuple(row[:2]) for row in site.rows("a", document["sql"])][: len(listed)] == listed


@pytest.mark.parametrize(
    ("filters", "offsets"),
    [
        ({"where": "/to/city", "value": "Köln"}, [0]),
        ({"where": "to.city", "value": "flat"}, [0]),
        ({"where": "kg", "value": "1.5"}, [0, 1]),
        ({"where": "kg", "value": '"1.5"'}, [1]),
        ({"where": "/to/city", "value": '"Köln"'}, [0]),
        ({"shape": "number:/kg"}, [0, 2]),
        ({"where": "fast", "value": "true"}, [1]),
        ({"where": "fast", "value": "1"}, [2]),
        ({"where": "/a~1b/0/it's", "value": '""'}, [2]),
        ({"where": "/to/') or 1 --", "value": "' or ''='"}, []),
        ({"shape": "has_path:/to/city"}, [0, 1]),
        ({"shape": "lacks_path:/to/city"}, [2, 3, 4]),
        ({"text": r"C:\new"}, [3]),
        ({"key": r"C:\new"}, [0]),
        ({"key": r"C:\\new"}, [0]),
    ],
    ids=str,
)
def test_filters_on_values_and_with_backslashes(site, filters, offsets):
    document = site.json(address("files", "parcels", **filters))
    assert [offset for _, offset in places(document)] == offsets
    assert [row[1] for row in site.rows("files", document["sql"])] == offsets


def test_a_column_and_the_summary_tell_types_apart(site):
    page = site.page(address("stored", "prices", "", field="p"))
    assert list(map(html.unescape, re.findall('data-label="/p"><div>(.*?)</div>', page))) == PRICES
    assert "/p as string 5 records /p as boolean 1 record /p as null 1 record" in words(page)
    assert not re.search('Top keys|Top producers|data-label="Producer"', page)
    assert "are from the producer till" in words(page)
    strings = site.page(link(page, "/p as string"))
    assert "5 records match" in strings
    assert 'value="string:/p" selected' in strings
    assert "Summary" not in strings


@pytest.mark.parametrize(
    ("where", "value", "wrong", "meant"),
    [
        *((name, "Köln", "where", "/to/city") for name in ("city", "to/city", "$.to.city")),
        *((name, "true", "where", "fast") for name in ("Fast", "fsat")),
        ("fast", "True", "value", "true"),
        ("/to/city", "köln ", "value", "Köln"),
        ("kg", "1,50", "value", "1.50"),
    ],
)
def test_a_near_miss_names_what_finds_records(site, where, value, wrong, meant):
    filters = {"where": where, "value": value}
    (note,) = site.json(address("stored", "parcels", **filters))["notes"]
    assert note.endswith(f"Did you mean {meant}?")
    corrected = site.json(address("stored", "parcels", **filters | {wrong: meant}))
    assert (bool(corrected["items"]), corrected["notes"]) == (True, [])


def test_only_all_payloads_prove_that_no_record_has_a_field(site, monkeypatch):
    def notes(database, topic, **filters):
        return " ".join(site.json(address(database, topic, **filters))["notes"])

    for filters in ({"field": "zz"}, {"shape": "lacks:zz"}, {"where": "zz", "value": 1}):
        assert notes("stored", "long", **filters) == 'no record of this topic has the field "zz".'
    for path in ("/to/city", "/a~1b/0/it's"):
        assert notes("stored", "parcels", where=path, value="absent") == ""
    assert "no record" not in notes("prefix", "clicks", field="page")
    monkeypatch.setattr(topic_summary, "MAX_COUNTED", 25)
    assert notes("stored", "long", field="zz").startswith("in a sample of 2")


def test_a_nested_field_has_its_own_spelling(site, databases):
    columns = {"field": "to.city", "path": ["/to/city", "/a~1b/0"]}
    document = site.json(address("stored", "parcels", **columns))
    assert [item["fields"] | item["paths"] for item in document["items"]][:3] == [
        {"to.city": "flat", "/to/city": "Köln"},
        {"/to/city": "Z\udcfcrich"},
        {"/a~1b/0": """{"it's": ""}"""},
    ]
    with inspect_db.open(databases["stored"]) as database:
        cities = [row[6] for row in database.sql(document["sql"] + "; -- end").rows]
    assert cities == ["Köln", b"Z\xfcrich", None, None, None]
    page = site.page(address("stored", "parcels", "", field="kg"))
    assert 'name="path" value="/to/city"' in page
    assert "do not count in a sum" in page
    assert "Top keys" not in page


def test_the_usual_statement_has_nothing_that_datasette_cannot_format(site):
    sql = site.json(address("files", "parcels", text="Zürich", field="kg"))["sql"]
    assert re.findall(r"\\|\bx'", sql) == []
    assert site.json("/files.json?" + urlencode({"sql": sql}))["notes"] == []


def test_the_readers_of_an_orphan_are_unknown(site):
    assert ">no group<" not in (page := site.page("/-/cursus/files/search?q=amount"))
    assert page.count(">unknown<") == 4


def test_a_value_is_not_revealed_without_payloads(site):
    document = site.json(address("bare", "parcels", where="/to/city", value="Köln"))
    assert (document["items"], document["unsearched"], document["summary"]["paths"]) == ([], 5, [])


def test_a_stopped_search_says_so_and_keeps_its_filters_and_columns(site, monkeypatch):
    monkeypatch.setattr(view, "_SEARCH_SHARE", 0)
    page = site.page(address("files", "long", "", text="nothing", field=["n", "even"]))
    assert "stopped at its time limit" in page
    assert "No record matches so far" in page
    assert "text=nothing&field=n&field=even&file=" in link(page, "Continue the search")


@pytest.mark.parametrize("number", [*range(6), *map(slow, range(6, len(NAMES)))])
def test_a_hostile_field_name_stays_text(site, number):
    name = NAMES[number].replace("\\", "\\\\")
    filters = {"field": name, "shape": f"has:{name}", "producer": "it's a pragma"}
    filters["key"] = r"""'"\xff\x00""" + SCRIPT
    document = site.json(address("files", "hostile", **filters))
    assert [item["fields"] for item in document["items"]] == [{NAMES[number]: f"value {number}"}]
    assert [row[5] for row in site.rows("files", document["sql"])] == [f"value {number}"]
    page = site.page(address("files", "hostile", "", **filters))
    assert "<script" not in page
    assert "\0" not in page
    assert f"<div>value {number}</div>" in page


def test_each_offered_field_can_be_chosen(site):
    page = site.page(address("files", "hostile", ""))
    offered = re.findall(r'type="checkbox" name="field" value="([^"]*)"', page)
    chosen = [
        name
        for part in (offered[:10], offered[10:])
        for name in site.json(address("files", "hostile", field=[*map(html.unescape, part)]))[
            "fields"
        ]
    ]
    assert chosen == NAMES[:-1]


@pytest.mark.parametrize(
    ("topic", "parameters", "status", "message"),
    [
        ("clocks", {}, 404, "has no topic"),
        ("clicks", {"shape": "round"}, 400, "shape must be one of these"),
        ("clicks", {"path": "to.city"}, 400, "a slash before each"),
        ("clicks", {"value": "1"}, 400, "value needs the field"),
        ("clicks", {"partition": "x"}, 400, "partition must be a number"),
        ("clicks", {"file": 2**64 - 1}, 400, "file is not a segment of this list"),
        ("clicks", {"field": list("abcdefghijklm")}, 400, "at most 12 fields"),
    ],
)
def test_a_wrong_parameter_is_explained(site, topic, parameters, status, message):
    response = site.get(address("files", topic, **parameters))
    assert response.status_code == status
    assert message in response.json()["error"]


@pytest.mark.parametrize("ending", ["", ".json"])
def test_a_server_without_payloads_reveals_none(site, ending):
    """Requests for another host name get such a server."""
    right, wrong = (
        site.page(address("bare", "clicks", ending, text=text, field=name, shape=f"has:{name}"))
        .replace(text, "TEXT")
        .replace(name, "NAME")
        for text, name in (("Gateway", "ms"), ("Getaway", "zq"))
    )
    assert right.replace("NAME", "ms") == wrong.replace("NAME", "ms")
    assert site.json(address("bare", "clicks"))["summary"]["fields"] == []


@pytest.mark.parametrize(
    ("denied", "statuses"),
    [
        ("records", {"files": 403, "stored": 403}),
        ("committed_records", {"files": 403, "stored": 403}),
        ("damage", {"files": 403, "stored": 200}),
        slow("consumer_groups", {"files": 403, "stored": 200}),
    ],
)
def test_the_list_obeys_table_permissions(log_dir, databases, denied, statuses):
    rules = {"allow_sql": False, "tables": {denied: {"allow": False}}}
    files = rules | {"plugins": {"cursus-storage": {"evidence": str(log_dir)}}}
    site = Site(databases, metadata={"databases": {"files": files, "stored": rules}})
    for database, status in statuses.items():
        for ending in ("", ".json"):
            response = site.get(address(database, "clicks", ending, text="Bad"))
            assert (response.status_code, "Gateway" in response.text) == (status, status == 200)


@pytest.mark.parametrize(
    ("path", "pool"),
    [
        ("topic/clicks/records?text=a", "sql"),
        ("topic/clicks/records?where=a&value=1", "sql"),
        ("topic/clicks/records.json?key=a", "sql"),
        ("topic/clicks/records?field=a&text=", "page"),
        ("topic/clicks/0/records?key=a", "page"),
        ("search.json?q=a", "sql"),
    ],
)
def test_a_search_does_not_occupy_the_threads_of_other_pages(site, path, pool):
    path, _, query = f"/-/cursus/files/{path}".partition("?")
    target = middleware._parse_target(
        site.datasette, {"path": path, "query_string": query.encode()}
    )
    assert target.new_state().pool == pool


def test_a_single_topic_says_that_it_may_list_aborted_records(log_dir, tmp_path):
    inspect_db.build(log_dir / "refunds", tmp_path / "one.db", payload_bytes=100, jobs=1)
    site = Site({"one": tmp_path / "one.db"})
    document = site.json(address("one", "refunds", field="amount"))
    assert [item["fields"]["amount"] for item in document["items"]] == ["100", "20", "3", "9"]
    assert [row[5] for row in site.rows("one", document["sql"])] == [100, 20, 3, 9]
    assert document["notes"] == ["this list can include records of aborted or open transactions."]


def test_the_sql_has_no_string_that_is_looked_up_as_a_pasted_name(site):
    """Such a lookup reads all records of the database."""
    sql = site.json(address("files", "clicks", text=r"a\\nb", field=r"h\x00i"))["sql"]
    assert [text for text in literals_of(sql) if unescape_text(text) != text] == []


def test_sql_can_use_json_each(site):
    assert site.rows("bare", "select value from json_each('[5]')") == [[5]]


# -- the cost of the statement's first page -----------------------------------------------------

BUSY_HOUR = {"since": "2026-09-08T08:00", "until": "2026-09-08T08:59"}


@pytest.fixture(scope="module")
def busy(tmp_path_factory):
    """The databases of a topic with many partitions, and their server.

    The first partition begins with one record a second. Then it has 3,000 records within the busy
    hour, and as many after it.
    """
    store = TimedStore(tmp_path_factory.mktemp("busy") / "data")
    records = [Record(key=b"k%d" % (n % 2), payload=b'{"cents": 5}') for n in range(1000)]
    with store.running() as storage:
        storage.create_topic("orders", {"partitions": 40})
        for store.second in range(20):
            for partition in (0, 39):
                storage.publish("orders", partition, records[:1])
        for store.second in (21, 22, 23, 4000, 4001, 4002):
            storage.publish("orders", 0, records)
    builds = {
        "files": (store.log_dir, 0),
        "stored": (store.log_dir, 100),
        "one": (store.log_dir / "orders", 0),
    }
    paths = {name: store.log_dir.with_name(f"{name}.db") for name in builds}
    for name, (source, size) in builds.items():
        inspect_db.build(source, paths[name], payload_bytes=size, jobs=1)
    return paths, Site(paths, {name: source for name, (source, _) in builds.items()})


def read_first_rows(connect, path, sql, count):
    """Return the first rows, the number of calls of `payload()`, and the steps of SQLite."""
    reads, steps = [], []

    def payload(*place):
        reads.append(place)
        return b'{"cents": 5}'

    with closing(connect(str(path))) as connection:
        if connect is apsw.Connection:
            connection.create_scalar_function("payload", payload, 3)
        else:
            connection.create_function("payload", 3, payload)
        connection.execute("select * from build").fetchall()  # reading the schema takes steps too
        connection.set_progress_handler(lambda: bool(steps.append(1)), 1)
        return list(islice(connection.execute(sql), count)), len(reads), len(steps)


@pytest.mark.slow
@pytest.mark.parametrize("database", ["files", "stored", "one"])
@pytest.mark.parametrize("order", ["oldest", "newest"])
@pytest.mark.parametrize(
    "filters",
    [
        {},
        BUSY_HOUR,
        {"partition": 0, "key": "k1"},
        {"partition": 39, **BUSY_HOUR},
        {"text": "cents", "where": "cents", "value": 5, "field": "cents", **BUSY_HOUR},
    ],
    ids=",".join,
)
def test_the_first_rows_of_the_sql_do_not_wait_for_the_others(busy, database, order, filters):
    paths, site = busy
    document = site.json(address(database, "orders", order=order, **filters))
    for connect in (sqlite3.connect, apsw.Connection):
        rows, reads, steps = read_first_rows(connect, paths[database], document["sql"], 10)
        assert [row[:2] for row in rows] == places(document)[:10]
        assert reads <= 11  # sqlite3 fetches one row ahead
        assert steps < 6000


# -- stored payloads on the other pages of records ----------------------------------------------


def record_page(site, database, offset):
    path = f"/-/cursus/{database}/topic/clicks/0/offset/{offset}"
    return words(site.get(path, follow_redirects=True).text)


@pytest.mark.parametrize(
    ("database", "expected"),
    [
        ("stored", "<html>502 Bad Gateway</html> This is the whole payload, from the database."),
        ("prefix", "<html>502 Ba This is only the beginning of the payload: 12 of 28 bytes"),
    ],
)
def test_the_page_of_a_record_shows_the_stored_payload(site, changed, database, expected):
    assert expected in record_page(site, database, 2)
    assert expected in record_page(changed, database, 2)


def test_the_page_of_a_record_shows_no_payload_that_the_database_lacks(site):
    assert "Payload" not in record_page(site, "bare", 2)


def test_a_partition_shows_stored_payloads_if_its_file_has_changed(changed):
    (item, *_) = changed.json("/-/cursus/stored/topic/clicks/0/records.json")["items"]
    assert item["payload"] == '{"page": "home", "ms": 10.50}'
    assert "was changed" in item["refused"]


def test_a_journal_entry_lists_the_stored_payloads_of_its_records(tmp_path):
    history = write_history(tmp_path / "data", seed=2, transactions=3)
    inspect_db.build(tmp_path / "data", tmp_path / "j.db", payload_bytes=100, jobs=1)
    with closing(sqlite3.connect(tmp_path / "j.db")) as connection:
        sql = "select file_id, position, transactional_id from staged_records"
        *location, name = connection.execute(sql).fetchone()
        document = single_record.describe_record(connection, None, *location, staged=True)
    listed = document["journal_frame"]["stored_records"]["records"]
    assert [it["payload"] for it in listed] == [
        it.message.payload for it in history.journal[name].messages
    ]
