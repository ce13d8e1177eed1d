"""An anonymous user finds no protected data on any address that the plugin adds."""

import json
import re
import shutil
import sqlite3
import sys
from contextlib import closing

import httpx
import pytest
from datasette import Response, hookimpl
from datasette.plugins import pm
from support import database_help as help_
from support.browse_help import Site
from support.served import environment_of, free_port, running

import inspect_db
from inspect_db.datasette import routes
from inspect_db.schema import hidden_tables
from inspect_db.sql.catalogue import named_queries

CASE = "small-healthy"
#: A key and a payload of the topic `orders`, which are also in the evidence, and a staged key.
RECORDS = ("order-00211", "#385", "canarystaged")
#: For each of these tables, a column that gets a value which no other table has.
PLANTED = {"findings": "message", "build": "log_dir", "transactions": "producer"}
ALL = (*RECORDS, "billing", *(f"canary{table}" for table in PLANTED))
STAFF = {"id": "staff"}


def without(table):
    return {"allow_sql": False, "tables": {table: {"allow": STAFF}}}


#: Databases, what each denies, and what an anonymous user must not find in it.
DENIED = {
    "no_records": (without("records"), RECORDS),
    "no_database": ({"allow": STAFF}, ALL),
    **{f"no_{table}": (without(table), [f"canary{table}"]) for table in PLANTED},
}
OTHERS = {"open": {}, "no_sql": {"allow_sql": False}, "only_sql": without("records")}
OTHERS["no_way_out"] = without("way_out")
OTHERS["only_sql"]["allow_sql"] = True


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    path = tmp_path_factory.mktemp("permissions") / "broker.db"
    inspect_db.build(help_.log_dir(CASE), path, payload_bytes=200, jobs=1)
    path.chmod(0o600)
    with closing(sqlite3.connect(path)) as connection, connection:
        for table, column in PLANTED.items():
            connection.execute(f"update {table} set {column} = 'canary{table}'")
        connection.execute("update staged_records set key = ?", RECORDS[2:])
    return path


def our_pages(database):
    ((file, path),) = help_.rows(
        database, "select file_id, path from files where path like 'orders/partition_0_%00000.log'"
    )
    at = "at/" + path.replace("/", "~2F").replace(".", "~2E")
    return [
        *("", "verdict.json", "overview.json", "inventory.json", "consumer-records.json"),
        *("orphans.json", "inventory", "inventory/page.json", "directory/orders", "findings"),
        *("findings/log_starts_at", "finding/1", "groups", "group/billing", "group/biling"),
        *("transactions", "transaction/batch-0", "transaction/batch-0.json", "topics"),
        *("topic/orders", "topic/quotes/aggregates", "topic/orders/0", "topic/orders/0/records"),
        *("topic/orders/0/records.json", "topic/quotes/0/aggregate/quote-0000", "queries"),
        *("topic/orders/0/offset/0", f"record/{file}/0", f"record/{file}/0.json", at, f"{at}/0"),
        *("topic/orders/records", "topic/orders/records.json?text=385"),
        *("search", "timeline", "restore/2026", "compare", "nothing"),
    ]


def addresses(name, database, everything):
    values = {"key": RECORDS[0], "text": "385", "group": "billing", "moment": "2026-09-08"}
    values["topic"] = "orders"
    paths = [f"/-/cursus/{name}/{page}" for page in our_pages(database)]
    for query in named_queries().values():
        if not query.databases and (everything or "payloads" in query.needs or "key" in query.name):
            parameters = "&".join(
                f"{it.name}={values[it.name]}" for it in query.parameters if it.required
            )
            paths += [f"/{name}/query-{query.name}.{form}?{parameters}" for form in ("json", "csv")]
    paths += [f"/{name}/{it}" for it in ("query-journal_records.json", "staged_records")]
    paths += [f"/{name}/staged_records.json?_facet=key", f"/{name}/journal_frames?_size=1000"]
    tables = ["records", "committed_records", "staged_records"]
    tables += hidden_tables() if everything else ("_record_rows", "_batches")
    return paths + [f"/{name}/{table}.csv?_size=1000" for table in tables]


@pytest.mark.slow
def test_the_walk_has_every_route(database):
    paths = ["/-/cursus", "/-/cursus//", *(f"/-/cursus/a/{it}" for it in our_pages(database))]
    taken = {next(it for it, _ in routes.ROUTES if re.match(it, path)) for path in paths}
    assert taken == {pattern for pattern, _ in routes.ROUTES}


def served(release, folder, database, config):
    config["plugins"] = {"cursus-storage": {"evidence": str(help_.log_dir(CASE))}}
    (folder / "config.json").write_text(json.dumps(config))
    files = [shutil.copy(database, folder / f"{name}.db") for name in config["databases"]]
    port = free_port()
    command = [sys.executable, "-m", "datasette", *files, "-h", "127.0.0.1", "-p", port]
    command += ["-m" if release == "0.65" else "-c", folder / "config.json"]
    command += ["--setting", "sql_time_limit_ms", "60000"]
    return running(command, port, folder / "log", environment_of(release))


def found_in(client, paths, canaries):
    for path in paths:
        answer = client.get(path)
        assert answer.status_code < 500, (path, answer.text)
        # A page may repeat what the request has said.
        yield from ((path, it) for it in canaries if it in answer.text and it not in path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "everything"),
    [
        ("0.65", False),
        pytest.param("1.0", False, marks=pytest.mark.full_size),
        pytest.param("0.65", True, marks=pytest.mark.full_size),
        pytest.param("1.0", True, marks=pytest.mark.full_size),
    ],
)
def test_no_address_shows_what_is_denied(release, everything, database, tmp_path):
    denied = DENIED if everything else {name: DENIED[name] for name in list(DENIED)[:2]}
    config = {"databases": OTHERS | {name: rules for name, (rules, _) in denied.items()}}
    with (
        served(release, tmp_path, database, config) as root,
        httpx.Client(base_url=root, timeout=60, trust_env=False, follow_redirects=True) as client,
    ):
        for name, (_, canaries) in denied.items():
            assert list(found_in(client, addresses(name, database, everything), canaries)) == []
        if everything:
            seen = {it for _, it in found_in(client, addresses("open", database, False), ALL)}
            assert seen == set(ALL)
        for path in ("/", "/-/cursus", "/open/topics"):
            assert "no_database" not in client.get(path).text
        for name in ("open", "no_sql"):
            assert RECORDS[1] in client.get(f"/-/cursus/{name}/topic/orders/0/records").text
            assert "orders" in client.get(f"/{name}/query-payload_search.csv?text=385").text
        for path, status in {
            "/-/cursus/no_records/groups": 200,
            "/-/cursus/no_way_out/findings": 200,
            "/no_way_out/way_out.json": 403,
            "/no_records/query-segment_seams": 200,
            "/no_records/files.json": 200,
            "/no_records/_batches.json": 403,
            "/no_records/staged_records": 403,
            "/no_records/query-timeline?topic=orders": 200,
            "/open/staged_records": 200,
            "/no_records/query-payload_search?text=784": 403,
            "/-/cursus/no_records/topic/orders/0/records": 403,
            "/only_sql.json?sql=select+count(*)+from+topics": 200,
            "/only_sql.json?sql=select+record_json(file_id,0)+from+segments": 403,
            "/open/nothing": 404,
        }.items():
            assert client.get(path).status_code == status, path
    assert "Traceback" not in (tmp_path / "log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.65", pytest.param("1.0", marks=pytest.mark.full_size)])
def test_a_denied_instance_answers_nothing(release, database, tmp_path):
    with (
        served(release, tmp_path, database, {"allow": STAFF, "databases": {"a": {}}}) as root,
        httpx.Client(base_url=root, timeout=60, trust_env=False) as client,
    ):
        paths = ["/-/cursus", "/-/cursus//", "/-/cursus/b", *addresses("a", database, False)]
        assert [path for path in paths if client.get(path).status_code != 403] == []


@pytest.mark.slow
@pytest.mark.parametrize("source", ["records", "_RECORD_ROWS", "committed_records"])
def test_table_permissions_also_cover_a_new_route(source, database, monkeypatch):
    async def new_page(datasette, request):
        result = await datasette.get_database("a").execute(f"select count(*) from {source}")
        return Response.text(f"{result.single_value()} rows")

    monkeypatch.setattr(routes, "ROUTES", [("^/new$", new_page)])
    own = Site({"a": database}, metadata={"databases": {"a": without("records")}})
    cookie = {"cookie": "ds_actor=" + own.datasette.sign({"a": STAFF}, "actor")}
    for _ in range(2):  # the statement is in the cache of the connection
        assert own.get("/new", headers=cookie).text.endswith(" rows")
        assert own.get("/new").status_code == 403
    assert "orders" in own.get("/a/query-records_of_key.csv?key=order-00211", headers=cookie).text


def test_a_plugin_that_denies_a_table_is_obeyed(database):
    class Rules:
        __name__ = "rules"

        @hookimpl
        def permission_allowed(self, action, resource):
            return False if (action, resource) == ("view-table", ("a", "records")) else None

    own = Site({"a": database})
    pm.register(Rules(), "rules")
    try:
        assert own.get("/-/cursus/a/topic/orders/0/records").status_code == 403
        assert own.get("/-/cursus/a/groups").status_code == 200
    finally:
        pm.unregister(name="rules")
