"""Tables and named queries of our databases in Datasette, and databases of other programs."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
import rich
import rich.console
from support import database_help
from support.browse_help import Site, site

from inspect_db import load
from inspect_db.schema import schema_objects
from inspect_db.sql import catalogue
from inspect_db.sql.catalogue import named_queries

SMALL = "small-healthy"
DAMAGED = "damaged-missing-segment"
ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(scope="module")
def small() -> Site:
    return site(SMALL, DAMAGED)


@pytest.mark.slow
def test_datasette_finds_the_hooks_when_the_plugin_is_imported_first() -> None:
    code = (
        "import inspect_db.datasette as plugin; from datasette.plugins import pm; "
        "print(len(pm.get_hookcallers(plugin) or []))"
    )
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, check=True, text=True
    )
    assert int(process.stdout) > 5


@pytest.mark.slow
def test_the_plugin_is_found_by_its_entry_point(small: Site) -> None:
    plugins = {item["name"]: item for item in small.json("/-/plugins.json")}
    assert plugins["cursus-storage"]["static"]
    assert plugins["cursus-storage"]["templates"]


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("table", sorted(schema_objects()))
def test_every_table_is_shown_with_its_descriptions(small: Site, table: str) -> None:
    item = schema_objects()[table]
    page = small.page(f"/{DAMAGED}/{table}?_size=3")
    plain = page.replace("&#34;", '"').replace("&#39;", "'").replace("&gt;", ">")
    assert item.comment in plain
    columns = small.json(f"/{DAMAGED}/{table}.json?_size=1")["columns"]
    described = small.datasette.table_metadata(DAMAGED, table)["columns"]
    assert {column for column in columns if column not in described} <= {"rowid"}


@pytest.mark.parametrize("view", ["records", "committed_records"])
def test_views_over_all_records_are_neither_counted_nor_sampled(small: Site, view: str) -> None:
    page = small.json(f"/{SMALL}/{view}.json?_size=2")
    assert page["filtered_table_rows_count"] is None
    assert page["suggested_facets"] == []
    assert small.json(f"/{SMALL}/files.json")["filtered_table_rows_count"] > 0


def required_parameters(query: catalogue.NamedQuery) -> dict[str, str]:
    values = {"key": "quote-0001", "group": "billing", "moment": "2026-09-08T08:00:00Z"}
    values["topic"] = "drafts"
    return {item.name: values[item.name] for item in query.parameters if item.required}


SERVED = sorted(
    name
    for name, query in named_queries().items()
    if not query.databases and "payloads" not in query.needs
)


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVED)
def test_every_named_query_is_a_canned_query(small: Site, name: str) -> None:
    """It gives the rows that the catalogue gives, with its help on the page."""
    query = named_queries()[name]
    connection = sqlite3.connect(database_help.database_of(SMALL))
    direct = connection.execute(query.sql, query.bind(required_parameters(query)))
    wanted = direct.fetchall()
    connection.close()
    response = small.get(
        f"/{SMALL}/query-{name}.json", params={"_shape": "arrays", **required_parameters(query)}
    )
    assert response.status_code == 200
    assert [tuple(row) for row in response.json()["rows"]] == wanted
    page = small.page(f"/{SMALL}/query-{name}").replace("&#x27;", "'").replace("&gt;", ">")
    assert query.title in page
    assert query.question in page
    for item in query.parameters:
        assert f'name="{item.name}"' in page
        assert item.help in page


def test_a_query_says_what_the_build_left_out() -> None:
    bare = Site({SMALL: database_help.database_of(SMALL)})
    (row,) = bare.json(f"/{SMALL}/query-payload_search.json?text=a&_shape=arrays")["rows"]
    assert "again with --payload-bytes 65535" in row[0]


def test_a_parameter_that_is_no_number_is_refused_in_words(small: Site) -> None:
    response = small.get(f"/{SMALL}/query-largest_records.json?limit=many")
    assert response.status_code == 400
    assert response.json()["error"] == "parameter limit needs a number, not 'many'"
    assert len(small.json(f"/{SMALL}/query-largest_records.json?limit=3")["rows"]) == 3
    assert len(small.json(f"/{SMALL}/query-largest_records.json")["rows"]) == 20


def test_queries_do_not_hide_tables_of_the_same_name(small: Site) -> None:
    assert small.json(f"/{SMALL}/segments.json")["table"] == "segments"


@pytest.mark.slow
def test_table_cells_link_to_files_findings_partitions_and_groups(small: Site) -> None:
    """From a finding to its file and its bytes, from a segment to its partition."""
    findings = small.page(f"/{DAMAGED}/findings")
    row = small.json(f"/{DAMAGED}/findings.json?_shape=objects&file_id__notnull=1")["rows"][0]
    assert f'href="/{DAMAGED}/files/{row["file_id"]}"' in findings
    assert f'href="/-/cursus/{DAMAGED}/findings/{row["code"]}"' in findings
    segments = small.page(f"/{DAMAGED}/segments")
    assert f'href="/-/cursus/{DAMAGED}/topic/orders/0"' in segments
    lag = small.page(f"/{SMALL}/query-unread")
    assert f'href="/-/cursus/{SMALL}/group/billing"' in lag
    records = small.page(f"/{SMALL}/query-largest_records")
    assert f'href="/-/cursus/{SMALL}/at/' in records
    # and back: the row of a file says what points at it
    assert f"/{DAMAGED}/findings?file_id=" in small.page(f"/{DAMAGED}/files/{row['file_id']}")


@pytest.mark.slow
def test_file_sizes_are_shown_with_their_unit(small: Site) -> None:
    size = small.json(f"/{SMALL}/files.json?_shape=objects&type=file&_size=1")["rows"][0]["size"]
    assert f"{size:,}&nbsp;B" in small.page(f"/{SMALL}/files?type=file&_size=1")


# -- other databases -----------------------------------------------------------------------


@pytest.fixture
def mixed(tmp_path: Path) -> Site:
    """Our database, one of another program, and one of another schema version."""
    foreign, older = tmp_path / "foreign.db", tmp_path / "older.db"
    connection = sqlite3.connect(foreign)
    connection.executescript(
        "create table files (path text, size integer, topic text);"
        "insert into files values ('http://example.org/', 5, 'orders');"
    )
    connection.close()
    shutil.copy(database_help.database_of(SMALL), older)
    connection = sqlite3.connect(older)
    connection.execute("pragma user_version = 99")
    connection.close()
    return Site({"small": database_help.database_of(SMALL), "foreign": foreign, "older": older})


@pytest.mark.slow
def test_other_databases_are_left_alone(mixed: Site) -> None:
    page = mixed.page("/foreign/files")
    assert '<a href="http://example.org/">' in page
    assert "-/cursus/foreign" not in page
    assert "tables.css" not in page
    assert "cursus-bar" not in page
    assert mixed.json("/foreign.json")["queries"] == []
    assert mixed.json("/older.json")["queries"] == []
    assert (
        len(mixed.json("/small.json")["queries"]) == len(SERVED) + 1
    )  # payload_search answers with a sentence
    assert type(mixed.datasette.databases["foreign"]).__name__ == "Database"
    assert mixed.refusal("foreign", "select payload(1, 0)") == "no such function: payload"
    metadata = mixed.json("/-/metadata.json")
    assert list(metadata["databases"]) == ["small"]


def test_payload_without_evidence_names_the_evidence_option(mixed: Site) -> None:
    error = mixed.refusal("small", "select payload(file_id, position) from largest_records")
    assert "--evidence" in error


def test_an_unknown_address_is_not_logged_although_rich_is_installed(
    mixed: Site, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("datasette.handle_exception.rich", rich)
    browser = Site({"foreign": Path(mixed.datasette.databases["foreign"].path)})
    for path in ("/no/such/page/at/all", "/foreign/nothing"):
        assert browser.get(path).status_code == 404
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("table", "key"),
    [
        ("consumer_records", "file_id, position"),
        ("snapshots", "file_id, position"),
        ("snapshot_offsets", "file_id, position, partition"),
    ],
)
def test_the_rows_of_former_tables_keep_their_addresses(small: Site, table: str, key: str) -> None:
    sql = f"select {key} from {table} order by position desc limit 1"
    (row,) = database_help.rows(database_help.database_of(SMALL), sql)
    address = f"/{SMALL}/{table}/{','.join(map(str, row))}"
    (served_row,) = small.json(f"{address}.json?_shape=array")
    assert tuple(served_row[name] for name in key.split(", ")) == row
    assert f"{table}: {row[0]}, {row[1]}" in small.page(address)


# -- the file is replaced -------------------------------------------------------------------


def test_a_replaced_database_is_noticed(tmp_path: Path) -> None:
    database = tmp_path / "broker.db"
    shutil.copy(database_help.database_of(SMALL), database)
    browser = Site({"broker": database})
    sql = "select verdict from build"
    assert browser.rows("broker", sql) == [["starts_clean"]]
    other = database_help.log_dir("offset-goes-backwards")
    options = load.BuildOptions(database_help.FIXTURES["offset-goes-backwards"].as_of, force=True)
    load.build(str(other), str(database), options)
    assert browser.rows("broker", sql) == [["refuses"]]


def test_a_replaced_database_is_noticed_without_threads(tmp_path: Path) -> None:
    """And whatever the name of its file is."""
    database = tmp_path / "a?b #1%20'é.db"
    shutil.copy(database_help.database_of(SMALL), database)
    browser = Site({}, files=[database], settings={"num_sql_threads": 0})
    (home,) = re.findall(r'href="(/-/cursus/[^"]+)"', browser.page("/-/cursus"))
    assert "STARTS CLEAN" in browser.page(home)
    shutil.copy(database_help.database_of("offset-goes-backwards"), tmp_path / "new.db")
    (tmp_path / "new.db").replace(database)
    assert "REFUSES" in browser.page(home)


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    "create",
    [os.mkfifo, Path.mkdir, lambda _: None, Path.touch],
    ids=["pipe", "directory", "nothing", "empty file"],
)
def test_database_that_is_removed_or_replaced_by_a_non_database_gives_404(
    create: Callable[[Path], None], tmp_path: Path
) -> None:
    """Nobody waits for the other end of a pipe, and other databases are served on."""
    database = tmp_path / "broker.db"
    shutil.copy(database_help.database_of(SMALL), database)
    browser = Site(
        {"broker": database, "other": database_help.database_of("offset-goes-backwards")}
    )
    assert browser.rows("broker", "select verdict from build") == [["starts_clean"]]
    database.unlink()
    create(database)
    for _ in range(6):  # whichever thread answers
        assert browser.get("/-/cursus/broker/").status_code == 404
        assert browser.get("/broker/files").status_code == 404
        assert browser.get("/broker").status_code == 200
        assert "REFUSES" in browser.page("/-/cursus/other/")
        assert browser.get("/other/files").status_code == 200


def test_a_foreign_database_in_the_place_of_ours_gets_no_more_rights(tmp_path: Path) -> None:
    database = tmp_path / "broker.db"
    shutil.copy(database_help.database_of(SMALL), database)
    browser = Site({"broker": database})
    assert browser.rows("broker", "select verdict from build") == [["starts_clean"]]
    connection = sqlite3.connect(tmp_path / "new.db")
    connection.execute("create table t (a)")
    connection.close()
    (tmp_path / "new.db").replace(database)
    assert browser.rows("broker", "select count(*) from t") == [[0]]
    assert "not authorized" in browser.refusal("broker", "select load_extension('x')")


@pytest.mark.slow
def test_a_database_takes_the_place_of_one_of_another_version(tmp_path: Path) -> None:
    database = tmp_path / "broker.db"
    shutil.copy(database_help.database_of(SMALL), database)
    connection = sqlite3.connect(database)
    connection.execute("pragma user_version = 99")
    connection.close()
    browser = Site({"broker": database})
    assert browser.json("/broker.json")["queries"] == []
    shutil.copy(database_help.database_of(SMALL), tmp_path / "new.db")
    (tmp_path / "new.db").replace(database)
    assert (
        len(browser.json("/broker.json")["queries"]) == len(SERVED) + 1
    )  # payload_search answers with a sentence


# -- the commands ------------------------------------------------------------------------------


@pytest.mark.slow
def test_make_browse_serves_a_capture_and_leaves_nothing(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "tools" / "browse.py"), "empty-manifest", "--port", "0"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stderr is not None
        line = next(line for line in process.stderr if line.startswith("serving "))
        match = re.search(r"at ((http://127\.0\.0\.1:\d+)\S+)", line)
        try:
            assert match, line
            with httpx.Client(follow_redirects=True, timeout=60, trust_env=False) as browser:
                page = browser.get(match[1])  # one click
                (database,) = browser.get(f"{match[2]}/-/databases.json").json()
                metadata = browser.get(f"{match[2]}/-/metadata.json").text
        finally:
            process.terminate()
        assert process.wait(30) == 0
    assert page.status_code == 200
    assert '<h1 id="verdict">REFUSES</h1>' in page.text
    assert database["path"] == "empty-manifest.db"
    assert str(tmp_path) not in metadata
    assert list(tmp_path.iterdir()) == []
