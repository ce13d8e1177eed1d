"""The page of a named query in a real browser: "Edit SQL", and the way to the next rows."""

import re

import pytest
from playwright.sync_api import sync_playwright
from support.browse_help import SERVE
from support.chromium import launch_chromium, needs_chromium
from support.served import environment_of, free_port, running
from support.timed_stores import TimedStore

import inspect_db
from cursus.formats.record import Record

pytestmark = [
    needs_chromium,
    pytest.mark.slow,
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """1,010 records, of which the database has no payloads."""
    folder = tmp_path_factory.mktemp("query-pages")
    store = TimedStore(folder / "data")
    with store.running() as storage:
        storage.create_topic("orders", {"partitions": 1})
        store.second = 60
        storage.publish("orders", 0, [Record(payload=b"rye %d" % n) for n in range(1010)])
    inspect_db.build(folder / "data", folder / "a.db", jobs=1)
    return folder


@pytest.mark.parametrize("release", ["0.65", "next"])
def test_edit_sql_has_the_same_rows_and_the_next_rows_follow(folder, release):
    port = free_port()
    command = [*SERVE, folder / "a.db", "--evidence", folder / "data", "--port", port]
    with (
        running(command, port, folder / "log", environment_of(release)) as address,
        sync_playwright() as playwright,
    ):
        page = launch_chromium(playwright).new_page()

        def click(selector):
            with page.expect_navigation():
                page.locator(selector).click()

        def read(column):
            return [it.strip() for it in page.locator(f"td.col-{column}").all_text_contents()]

        page.goto(f"{address}/a/query-written_between")
        for field in ("since", "until"):
            page.get_by_label(field, exact=True).fill("2026-09-08")
        click("[value='Run SQL']")
        assert [it.replace(",", "") for it in read("records")] == ["1010"]
        rows = page.locator("tbody tr").all_text_contents()
        for control in ("a:text('Edit SQL')", "[value='Run SQL']"):
            click(control)
            assert "sql=" in page.url
            assert page.locator("tbody tr").all_text_contents() == rows

        page.goto(f"{address}/a/query-payload_search?text=rye")
        for control in ("a:text('Next rows')", "a:text('Edit SQL')", "a:text('Next rows')"):
            click(control)
            offsets = [int(re.sub(r"\D", "", it)) for it in read("record_offset")]
            assert offsets == list(range(1000, 1010) if "Next" in control else range(1000))
        assert "rows 1,001 to 1,010" in page.locator("form.sql h3").first.inner_text()
        assert page.get_by_text("Next rows").count() == 0
