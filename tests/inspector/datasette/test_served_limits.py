"""What one client may cost the others: bytes, threads, and queries that nobody waits for."""

import asyncio
import contextlib
import csv
import io
import json
import re
import sqlite3
import threading
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from support import database_help
from support.browse_help import Site

from inspect_db.datasette import metadata, request_state, statements
from inspect_db.sql.catalogue import named_queries

SMALL = "small-healthy"
NUMBERS = "with recursive n (n) as (select 1 union all select n + 1 from n"
ENDLESS = f"{NUMBERS}) select count(*) from n"
#: 900 rows of a megabyte.
LARGE = f"{NUMBERS} limit 900) select n, printf('%.*c', 1000000, 'x') as text from n"
GUARD = 300


@pytest.fixture(scope="module")
def own() -> Site:
    """One thread for each kind of request, and more time for a query than the test has."""
    settings = {"num_sql_threads": 1, "sql_time_limit_ms": 10 * GUARD * 1000}
    return Site({"broker": database_help.database_of(SMALL)}, settings=settings)


# -- bytes ---------------------------------------------------------------------------------


def no_answer_takes_room(own: Site) -> bool:
    """Is there room for an answer that is as large as the limit for all answers together?"""

    async def ask() -> Any:
        with request_state.track_request(request_state.RequestState("sql", query=True)):
            return await own.datasette.get_database("broker").execute("select 'x'")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(request_state, "MAX_UNSENT_BYTES", 1)
        return own.run(ask()).single_value() == "x"


@pytest.mark.slow
def test_a_large_answer_is_cut_and_says_so(own: Site) -> None:
    document = own.json(f"/broker.json?sql={quote(LARGE)}")
    assert document["truncated"] is True
    assert [row[0] for row in document["rows"]] == list(range(1, len(document["rows"]) + 1))
    size = sum(len(row[1]) for row in document["rows"])
    assert request_state.MAX_RESPONSE_BYTES - 1_000_000 < size <= request_state.MAX_RESPONSE_BYTES
    assert "returning more than" in own.page(f"/broker?sql={quote(LARGE)}")


def test_a_large_csv_file_is_refused_because_it_cannot_say_so(own: Site) -> None:
    response = own.get(f"/broker.csv?sql={quote(LARGE)}")
    assert response.status_code == 400
    assert "The result has more than 8 MiB. Select fewer rows or columns." in response.text
    assert own.get("/broker.csv?sql=select+nothing").status_code == 400


@pytest.mark.slow
def test_answers_that_are_being_sent_have_a_limit_together(own: Site) -> None:
    """Clients that do not read keep the memory of their answers."""

    async def ask(path: str, read: asyncio.Event) -> list[dict[str, Any]]:
        sent: list[dict[str, Any]] = []

        async def send(message: dict[str, Any]) -> None:
            sent.append(message)
            if sent[0]["status"] == 200 and message["type"] == "http.response.body":
                await read.wait()

        await own.datasette.app()(scope(path), connected(asyncio.Event()), send)
        return sent

    async def crowd() -> list[int]:
        read = asyncio.Event()
        path = f"/broker.json?sql={quote(LARGE)}"
        tasks = [asyncio.ensure_future(ask(path, read)) for _ in range(6)]
        while not any(task.done() for task in tasks):  # one is refused: there is no room
            await asyncio.sleep(0.05)
        read.set()
        answers = await asyncio.wait_for(asyncio.gather(*tasks), GUARD)
        return [answer[0]["status"] for answer in answers]

    statuses = own.run(crowd())
    assert statuses.count(200) >= 3
    assert 400 in statuses
    assert no_answer_takes_room(own)


def test_an_answer_that_is_ready_after_its_client_left_takes_no_room(
    own: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, left = threading.Event(), threading.Event()
    fetch = statements._fetch

    def slow(*given: Any) -> Any:
        begun.set()
        left.wait(GUARD)
        return fetch(*given)

    async def leave() -> None:
        database = own.datasette.get_database("broker")
        with request_state.track_request(request_state.RequestState("sql", query=True)):
            answer = asyncio.ensure_future(database.execute("select 'text'"))
            await asyncio.to_thread(begun.wait, GUARD)
            answer.cancel()
            await asyncio.wait([answer])
        left.set()
        with request_state.track_request(request_state.RequestState("sql", query=True)):
            await database.execute("select 1")  # in the same thread, so after the other

    monkeypatch.setattr(statements, "_fetch", slow)
    own.run(leave())
    assert no_answer_takes_room(own)


@pytest.mark.slow
def test_a_csv_file_has_all_records(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also those with binary values, and if all pages together exceed the limit."""
    path = database_help.database_of(SMALL)
    small = Site({"broker": path}, settings={"default_page_size": 500})
    monkeypatch.setattr(request_state, "MAX_UNSENT_BYTES", 250_000)
    text = small.page("/broker/records.csv?_stream=on")
    connection = sqlite3.connect(path)
    places = connection.execute("select file_id, position from records").fetchall()
    connection.close()
    assert len(text) > 250_000
    found = csv.DictReader(io.StringIO(text))
    assert sorted((int(row["file_id"]), int(row["position"])) for row in found) == sorted(places)


# -- threads and clients that leave ----------------------------------------------------------


def scope(path: str) -> dict[str, Any]:
    """A request as a server passes it on."""
    where, _, query = path.partition("?")
    return {
        "type": "http",
        "method": "GET",
        "path": where,
        "raw_path": where.encode(),
        "query_string": query.encode(),
        "headers": [],
        "scheme": "http",
        "http_version": "1.1",
    }


def connected(left: asyncio.Event) -> Any:
    """What a server receives of a client: its request, and one day that it left."""
    messages = iter([{"type": "http.request", "body": b"", "more_body": False}])

    async def receive() -> dict[str, Any]:
        for message in messages:
            return message
        await left.wait()
        return {"type": "http.disconnect"}

    return receive


@pytest.mark.slow
def test_an_endless_query_keeps_no_page_waiting_and_ends_with_its_client(own: Site) -> None:
    async def send(_: object) -> None:
        raise AssertionError("there is no answer")

    async def story() -> None:
        left = asyncio.Event()
        path = f"/broker.json?sql={quote(ENDLESS)}"
        endless = asyncio.ensure_future(own.datasette.app()(scope(path), connected(left), send))
        get = own.datasette.client.get
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(endless), 0.2)
        for page in ("/-/cursus/broker/inventory.json", "/broker/topics.json"):
            response = await asyncio.wait_for(get(page), GUARD)
            assert response.status_code == 200
        assert not endless.done()
        left.set()
        await asyncio.wait_for(endless, GUARD)
        # The only thread for SQL of clients is free again.
        response = await asyncio.wait_for(get("/broker.json?sql=select+1"), GUARD)
        assert response.json()["rows"] == [[1]]

    own.run(story())


# -- mistakes ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "told"),
    [
        ("files.json?_sort=nothing", "Cannot sort table by nothing"),
        ("files.json?_sort=path&_sort_desc=path", "Cannot use _sort and _sort_desc"),
        ("files.json?_timelimit=soon", "_timelimit is a number of milliseconds, not 'soon'."),
        ("records.json?_next=later", "_next is a number in this view, not 'later'."),
        ("files.json?_through=x", "_through is a JSON object"),
        ('files.json?_through={"table":"topics","column":"a","value":1}', "Invalid _through"),
        ("files.json?path__in=[1", "path__in is a list of values"),
        ("files.json?nowhere__in=1,2", "no such column"),
        ("files.json?_facet={}", "_facet is the name of a column."),
    ],
)
def test_a_mistake_gets_a_sentence(own: Site, path: str, told: str) -> None:
    response = own.get(f"/broker/{path}")
    assert response.status_code == 400
    assert told in json.loads(response.text)["error"]


@pytest.mark.parametrize("method", ["POST", "DELETE", "FOO"])
@pytest.mark.parametrize("path", ["/broker/files", "/broker", "/-/cursus/broker/"])
def test_methods_that_do_not_read_are_not_allowed(own: Site, method: str, path: str) -> None:
    response = own.run(own.datasette.client.request(method, path))
    assert response.status_code == 405
    assert "Databases are read-only: use GET." in response.text


# -- without the plugin ----------------------------------------------------------------------


@pytest.fixture
def foreign(tmp_path: Path) -> tuple[Site, str]:
    """A database that the plugin leaves alone, with what `inspect-db metadata` prints."""
    path = tmp_path / "broker a.db"
    path.write_bytes(database_help.database_of(SMALL).read_bytes())
    document = json.loads(json.dumps(metadata.build_metadata_file(str(path))))
    connection = sqlite3.connect(path)
    connection.execute("pragma application_id = 0")
    connection.close()
    return Site({}, files=[path], metadata=document), "broker~20a"


@pytest.mark.slow
def test_metadata_describes_a_database_without_the_plugin(foreign: tuple[Site, str]) -> None:
    own, home = foreign
    page = own.page(f"/{home}")
    assert "<b>STARTS CLEAN</b>" in page
    assert 'href="broker%20a/query-unread"' in page
    table = own.page(f"/{home}/largest_records?_size=1")
    assert "The hundred largest records" in table
    assert re.search(r"_segment_[0-9]{20}\.log</a>", table), "a foreign key shows a name"
    given = {"group": "billing", "moment": "2026-09-08T08:00:00Z", "key": "quote-0001"}
    connection = sqlite3.connect(database_help.database_of(SMALL))
    for name in ("unread", "offsets_at", "largest_records", "records_of_key"):
        query = named_queries()[name]
        values = {item.name: given[item.name] for item in query.parameters if item.required}
        answer = own.get(f"/{home}/query-{name}.json", params=values).json()["rows"]
        direct = connection.execute(query.sql, query.bind(values)).fetchall()
        assert answer == [list(row) for row in direct], name
        assert answer
    connection.close()


def test_closing_a_database_closes_the_connections_of_its_threads() -> None:
    site = Site({"broker": database_help.database_of(SMALL)})
    database = site.datasette.get_database("broker")
    connection, thread = site.run(database.execute_fn(lambda it: (it, threading.current_thread())))
    database.close()
    thread.join(GUARD)
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        connection.execute("select 1")
