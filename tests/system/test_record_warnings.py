"""A record's page in a real browser: it warns of changes and restores, and hides no bytes."""

import re
import signal
import subprocess

import pytest
from playwright.sync_api import sync_playwright
from support.browse_help import SERVE
from support.chromium import launch_chromium, needs_chromium
from support.troubled_store import build_troubled_store

pytestmark = [
    needs_chromium,
    pytest.mark.slow,
]


@pytest.fixture(scope="module")
def visit():
    """A function that opens a page of the troubled store, and returns its main part."""
    log_dir, database = build_troubled_store()
    command = [*SERVE, database, "--evidence", log_dir, "--host", "127.0.0.1", "--port", "0"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            (base,) = re.findall(r"http://127\.0\.0\.1:\d+/-/cursus", server.stderr.readline())
            with sync_playwright() as playwright:
                page = launch_chromium(playwright).new_page()

                def open_page(path):
                    assert page.goto(f"{base}/a/{path}").ok
                    return page.locator("main")

                yield open_page
        finally:
            server.send_signal(signal.SIGINT)


@pytest.mark.parametrize("topic", ["orders~2Ebak", "gone", "payments"])
def test_an_edited_record_is_marked_in_its_list_and_on_its_page(visit, topic):
    main = visit(f"topic/{topic}/0/records")
    main.get_by_role("row").filter(has_text="corrupt").get_by_role("link", name="3").click()
    text = main.inner_text()
    assert "The record has changed since it was written" in text
    assert "match" not in text.split("Bytes, field by field")[1]


def test_the_search_marks_an_edited_record_of_an_orphan(visit):
    assert visit("search?q=yyyy").locator(".badge", has_text="corrupt").count() == 3


def test_an_offset_that_was_given_out_twice_says_so(visit):
    note = "offset may have belonged to another record before, because a restore has undone"
    assert note in visit("topic/orders/0/offset/12").inner_text()
    earlier = visit("topic/orders/0/offset/11").inner_text()
    assert "restore" not in earlier
    assert "The record is as it was written." in earlier


def test_an_empty_list_says_that_a_restore_has_undone_its_span(visit):
    text = visit("topic/orders/records?since=2021-01-01&until=2021-01-02").inner_text()
    assert "restore has undone all records and commits from 2020-09-13" in text


def test_raw_bytes_say_where_they_stop_and_lead_to_the_rest(visit):
    main = visit(f"at/orders~2Fpartition_0_segment_{0:020}~2Elog/1")
    assert "These are the bytes 1 to 256 of a file with" in main.inner_text()
    main.get_by_role("link", name="Next bytes").click()
    assert main.locator("table.dump tbody td").first.inner_text() == "257"
    assert main.get_by_role("link", name="Next bytes").count() == 0


def test_a_long_field_counts_its_hidden_bytes_and_leads_to_them(visit):
    main = visit("topic/orders/0/offset/12")
    main.get_by_role("link", name="69,488 more").click()
    assert main.locator("table.dump tbody tr").count() == 256
    assert main.get_by_role("link", name="Next bytes").is_visible()
