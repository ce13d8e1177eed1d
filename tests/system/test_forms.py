"""After a mistake, a real browser still shows the form with all its values, and the cause."""

from urllib.parse import urlencode

import pytest
from playwright.sync_api import sync_playwright
from support.browse_help import SERVE
from support.chromium import launch_chromium, needs_chromium
from support.served import environment_of, printed_address
from support.timed_stores import TimedStore

from cursus.formats.record import Record

pytestmark = needs_chromium

NOON = {"since": 'noon "<b>\\n', "until": "2026-09-08 09:00"}
BACKWARDS = {"since": "2026-09-09", "until": "2026-09-08"}
FILTERS = {"text": "Bern", "key": "k", "producer": "p", "partition": "0", "value": "1"}
#: The page, what is typed into it, and a part of the cause.
MISTAKES = [
    ("timeline", NOON | {"who": "billing", "topic": "orders"}, "since"),
    ("timeline", {"who": "billing", "until": "2026-13-01"}, "until"),
    ("group/billing?axis=commits", NOON, "since"),
    ("topic/orders?partition=1", BACKWARDS, "later than"),
    ("topic/orders?since=2026-09-08", {"partition": "one"}, "partition must be a number"),
    ("topic/orders/0/records?as=hex&order=newest", NOON | {"key": "k", "offset": "1"}, "since"),
    ("topic/orders/0/records", {"key": "k", "offset": "-1"}, "offset must be a number"),
    ("topic/orders/records?order=newest&field=n", NOON | FILTERS | {"where": "n"}, "since"),
    ("topic/orders/records", FILTERS, "value needs the field"),
    ("topic/orders/records?shape=has:n", {"path": "to/city", "key": "k"}, "a slash before each"),
    ("topic/carts/0/aggregate/c?as=hex", NOON, "since"),
]
READ_FORMS = """() => [...document.forms].flatMap(form => [...new FormData(form)])
    .filter(([name, value]) => value).map(pair => pair.join("="))"""


@pytest.fixture(scope="module")
def log_dir(tmp_path_factory):
    store = TimedStore(tmp_path_factory.mktemp("forms") / "shop")
    with store.running() as storage:
        storage.create_topic("orders", {"partitions": 9})  # enough for a field instead of links
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        storage.append_event("carts", 0, Record(key=b"c", payload=b"{}", aggregate_version=1))
        storage.register_group("billing", "orders", 9)
        storage.register_group("idle", "orders", 9)
        for number in range(1, 4):
            store.second = 60 * number
            for partition in range(9):
                storage.publish("orders", partition, [Record(key=b"k", payload=b'{"n": 1}')])
            storage.commit_offsets("billing", "orders", dict.fromkeys(range(9), number))
    return store.log_dir


@pytest.fixture(scope="module", params=["0.65", pytest.param("1.0", marks=pytest.mark.full_size)])
def home(request, log_dir):
    command = [*SERVE, log_dir, "--evidence", log_dir]
    with printed_address(command, environment_of(request.param)) as address:
        yield address.rstrip("/")


@pytest.fixture(scope="module")
def page(log_dir):
    """The log directory comes first, because it cannot be written once Playwright has a loop."""
    with sync_playwright() as playwright:
        browser = launch_chromium(playwright)
        yield browser.new_page(viewport={"width": 1280, "height": 500})
        browser.close()


def submit(page, typed):
    """Type into the fields, press Enter in the last one, and return the status."""
    page.locator("main details").evaluate_all("all => all.forEach(it => it.open = true)")
    for name, text in typed.items():
        field = page.locator(f"input[name={name}]:not([type=hidden], [type=checkbox])").first
        field.fill(text)
    with page.expect_navigation() as navigation:
        field.press("Enter")
    return navigation.value.status


@pytest.mark.parametrize(("path", "typed", "cause"), MISTAKES)
def test_our_pages_keep_their_forms(page, home, path, typed, cause):
    page.goto(f"{home}/{path}")
    heading, before = page.locator("h1").inner_text(), page.evaluate(READ_FORMS)
    assert submit(page, typed) == 400
    assert page.locator("h1").inner_text() == heading
    assert set(page.evaluate(READ_FORMS)) == {*before, *map("=".join, typed.items())}
    for name in typed:
        assert page.locator(f"input[name={name}]:not([type]):visible").count() >= 1
    alert = page.locator("form + [role=alert]")
    assert cause in alert.inner_text()
    page.wait_for_function("() => document.activeElement.id == 'mistake'")
    assert 0 <= alert.bounding_box()["y"] < 500
    assert page.locator("table.records, table.events").count() == 0, "no rows that were not asked"
    json = page.request.get(page.url.replace("?", ".json?", 1))
    assert (json.status, list(json.json())) == (400, ["ok", "error"])


def test_a_corrected_form_shows_its_rows(page, home):
    page.goto(f"{home}/topic/orders/0/records")
    assert submit(page, {"until": "2026-09-08 08:02", "since": "2026-09-08 8.02"}) == 400
    assert submit(page, {"since": "2026-09-08 08:02"}) == 200
    assert page.locator("table.records tbody td:first-child").all_inner_texts() == ["1"]


def test_a_page_without_that_form_still_names_the_cause(page, home):
    assert page.goto(f"{home}/group/idle?since=noon").status == 400
    assert "since" in page.locator("main").inner_text()


def test_the_filters_of_a_table_can_be_corrected(page, home):
    page.goto(home.replace("/-/cursus", "") + "/records?topic=orders&partition=0")
    page.locator("select[name=_filter_column]").select_option("appended_at")
    page.locator("select[name=_filter_op]").select_option("gte")
    assert submit(page, {"_filter_value": "2026-09-08 8.02"}) == 400
    assert "2026-09-08 8.02" in page.locator(".lead").inner_text()
    assert page.locator("input[name=appended_at__gte]").input_value() == "2026-09-08 8.02"
    assert submit(page, {"appended_at__gte": "2026-09-08T08:02:00Z"}) == 200
    assert page.locator("table.rows-and-columns tbody tr").count() == 2


def test_a_named_query_keeps_its_form(page, home):
    page.goto(home.replace("/-/cursus", "") + "/query-written_between")
    typed = NOON | {"topic": "orders"}
    assert submit(page, typed) == 400
    assert {*map("=".join, typed.items())} <= set(page.evaluate(READ_FORMS))
    assert "since" in page.locator("form.sql .message-error").inner_text()


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        ("selct '</textarea>',\n:a", "Statement must be a SELECT"),
        ("select :a from pragma_compile_options", "disallowed PRAGMA"),
        ("select :a fron topics", "syntax error"),
    ],
)
def test_the_editor_keeps_its_statement(page, home, sql, cause):
    page.goto(home.replace("/-/cursus", "") + "?sql=select+:a")
    page.locator("form.sql [contenteditable], form.sql .CodeMirror").first.click()
    page.keyboard.press("Control+A")
    page.keyboard.insert_text(sql)
    assert submit(page, {"a": "mine"}) == 400
    assert cause in page.locator("form.sql .message-error").inner_text()
    assert page.locator("textarea[name=sql]").input_value() == sql
    assert page.locator("input[name=a]").input_value() == "mine"
    assert "select+%3Aa+from&" not in page.content(), "no link has the stand-in"
    download = page.request.get(page.url.replace("?", ".json?", 1))
    assert (download.status, cause in download.json()["error"]) == (400, True)
    download = page.request.get(page.url.replace("?", ".csv?", 1))
    assert (download.status, cause in download.text()) == (400, True)


def test_the_editor_keeps_a_statement_that_never_ends(page, home):
    sql = "with n(i) as (select :a union all select i from n) select max(i) from n"
    asked = urlencode({"sql": sql, "a": "mine", "_timelimit": 50})
    assert page.goto(f"{home.replace('/-/cursus', '')}?{asked}").status == 400
    assert "took too long" in page.locator("form.sql .message-error").inner_text()
    assert {f"sql={sql}", "a=mine"} <= set(page.evaluate(READ_FORMS))
