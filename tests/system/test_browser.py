"""The pages in a real browser: the walk of an investigator, by mouse, by keyboard, without script.

Debian's Chromium through playwright; where there is none, these tests say so
and are skipped. The server is a process of ``inspect-db serve``.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Browser, BrowserContext, Page, sync_playwright
from support import database_help as help_
from support.browse_help import SERVE, SERVE_WITH_TOKEN
from support.chromium import launch_chromium, needs_chromium
from support.served import printed_address

from inspect_db.sql.catalogue import named_queries

pytestmark = needs_chromium
REFUSED = "offset-goes-backwards"
SIZES = {"wide": (1280, 900), "narrow": (360, 740)}
MAX_TABS = 150


#: Packages of the next Datasette, which `make test-slow` installs where it can.
NEXT = Path(sys.prefix) / "next"


def serve(name: str, packages: Path | None = None) -> Iterator[str]:
    """Address of the page of a fixture, served by the command as people start it."""
    command = [*SERVE, str(help_.database_of(name))]
    command += ["--evidence", str(help_.log_dir(name)), "--port", "0"]
    environment = {**os.environ, **({"PYTHONPATH": str(packages)} if packages else {})}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment) as process:
        try:
            assert process.stderr is not None
            line = process.stderr.readline()
            match = re.search(r"at (http://127\.0\.0\.1:\d+/-/cursus)", line)
            assert match, line
            yield f"{match[1]}/broker/"
        finally:
            process.send_signal(signal.SIGINT)
            assert (process.wait(60), process.stderr.read() if process.stderr else "") == (0, "")


@pytest.fixture(scope="module")
def refused() -> Iterator[str]:
    yield from serve(REFUSED)


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        browser = launch_chromium(playwright)
        yield browser
        browser.close()


class Visitor:
    """A page in the browser that notes everything the browser complains about."""

    def __init__(self, context: BrowserContext) -> None:
        self.context = context
        self.page: Page = context.new_page()
        self.complaints: list[str] = []
        self.page.on("console", self._console)
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("requestfailed", lambda request: self.complaints.append(request.url))
        self.page.on(
            "response",
            lambda response: (
                self.complaints.append(f"{response.status} {response.url}")
                if response.status >= 400
                else None
            ),
        )

    def _console(self, message: object) -> None:
        kind, text = getattr(message, "type", ""), getattr(message, "text", "")
        if kind in {"error", "warning"}:
            self.complaints.append(f"{kind}: {text}")

    def click(self, text: str, within: str = "body") -> None:
        with self.page.expect_navigation():  # a click alone does not wait for the whole page
            self.page.locator(within).get_by_role("link", name=text).first.click()

    def tab_to(self, text: str, within: str = "body") -> None:
        """Reach a link by the keyboard alone, and follow it."""
        wanted = self.page.locator(within).get_by_role("link", name=text).first.element_handle()
        for _ in range(MAX_TABS):
            self.page.keyboard.press("Tab")
            if self.page.evaluate("link => document.activeElement === link", wanted):
                outline = self.page.evaluate(
                    "getComputedStyle(document.activeElement).outlineStyle"
                )
                assert outline != "none", "what has the focus can be seen"
                with self.page.expect_navigation():
                    self.page.keyboard.press("Enter")
                return
        raise AssertionError(f"no way to {text!r} by the keyboard")

    def heading(self) -> str:
        return " ".join(self.page.locator("h1").first.inner_text().split())


@pytest.fixture(params=["mouse", "keyboard", "without script"])
def walker(request: pytest.FixtureRequest, chromium: Browser) -> Iterator[tuple[Visitor, str]]:
    context = chromium.new_context(
        viewport={"width": 1280, "height": 900},
        java_script_enabled=request.param != "without script",
    )
    yield Visitor(context), request.param
    context.close()


def test_the_walk_of_an_investigator(walker: tuple[Visitor, str], refused: str) -> None:
    walk(*walker, refused)


@pytest.mark.skipif(not NEXT.exists(), reason="the next Datasette could not be installed")
def test_the_walk_with_the_next_datasette(chromium: Browser) -> None:
    context = chromium.new_context(viewport={"width": 1280, "height": 900})
    # Whether a view transition ends in an error depends on timing, but whether it begins does not.
    context.add_init_script("onpageswap = it => { if (it.viewTransition) localStorage.began = 1 }")
    for address in serve(REFUSED, NEXT):
        versions = httpx.get(f"{address}../../versions.json").json()
        assert versions["datasette"]["version"].startswith("1.")
        visitor = Visitor(context)
        walk(visitor, "mouse", address)
        assert visitor.page.evaluate("localStorage.began") is None
    context.close()


def walk(visitor: Visitor, how: str, refused: str) -> None:
    """Verdict, first finding, its bytes, its group, a named query with a parameter, and back."""
    page = visitor.page
    follow = visitor.tab_to if how == "keyboard" else visitor.click
    page.goto(refused)
    assert visitor.heading() == "REFUSES"

    follow("snapshot_offset_regression", ".cause")
    assert page.url.endswith("/broker/finding/1")
    assert "back from offset 52 to offset 12" in page.locator("body").inner_text()
    follow("partition_1_segment")
    assert visitor.heading() == "Record 3 of __consumer_offsets / 1"
    fields = page.locator("table.fields")
    assert fields.locator("tr", has_text="magic").inner_text().split() == [
        *("4–7", "magic", "43", "44", "4d", "32", "CDM2"),
    ]
    assert '"revision": 3' in page.locator("pre").inner_text()

    follow("dispatch")
    assert visitor.heading() == "Group dispatch"
    refused_row = page.locator("tr.refused")
    assert "-40" in refused_row.inner_text()
    follow("Offset history")
    assert page.get_by_role("textbox", name="group").input_value() == "dispatch"
    assert "52" in page.locator("table").inner_text()
    ask(visitor, how, "topic", "shipments")
    rows = page.locator("table tbody tr")
    assert rows.count() == 8, "four snapshots of two partitions"
    assert all("shipments" in text for text in rows.all_inner_texts())

    for _ in range(5):
        page.go_back()
    assert page.url == refused
    assert visitor.heading() == "REFUSES"
    assert visitor.complaints == []


#: From the overview of a fixture: the links to follow, and a text on the last page.
ERRANDS = {
    "orphan-with-a-checkpoint": [
        (["Inventory", "refunds"], "refunds/partition_0_segment_00000000000000000005.log")
    ],
    "offset-goes-backwards": [(["Groups", "dispatch", "Revision 3"], "epoch 1, revision 3")],
    "shop-killed": [
        (["Groups", "mailer", "Next record"], "Record 1,562 of orders / 0"),
        (["Transactions", "settle-1"], "consumers of orders / 1 stop at offset 1,683"),
    ],
    "group-names-hostile": [(["Groups", "<"], "Committed offsets over time")],
}


@pytest.mark.parametrize(
    "packages", [None, pytest.param(NEXT, marks=pytest.mark.full_size)], ids=["installed", "next"]
)
def test_three_clicks_lead_to_what_an_investigator_seeks(
    chromium: Browser, packages: Path | None
) -> None:
    if packages and not packages.exists():
        pytest.skip("the next Datasette could not be installed")
    axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe()
    context = chromium.new_context(viewport={"width": 1280, "height": 900})
    visitor = Visitor(context)
    visitor.page.on("dialog", lambda dialog: visitor.complaints.append(dialog.message))
    for name, errands in ERRANDS.items():
        for address in serve(name, packages):
            for links, text in errands:
                visitor.page.goto(address)
                assert visitor.page.evaluate("document.documentElement.scrollHeight") <= 2 * 900
                for link in links:
                    visitor.click(link)
                assert text in " ".join(visitor.page.locator("main").inner_text().split())
                assert visitor.page.locator("script, img").count() == 0
                found = axe.run(visitor.page).response["violations"]
                assert [it["id"] for it in found if it["impact"] in {"serious", "critical"}] == []
    assert visitor.complaints == []
    context.close()


def ask(visitor: Visitor, how: str, name: str, value: str) -> None:
    """Give a parameter of a named query and ask."""
    page = visitor.page
    field = page.locator(f"input[name={name}]")
    if how != "keyboard":
        field.fill(value)
        page.locator("form.sql input[type=submit]").first.click()
        page.wait_for_url(f"**{name}={value}**")
        return
    for _ in range(MAX_TABS):
        page.keyboard.press("Tab")
        if page.evaluate("document.activeElement.name") == name:
            break
    page.keyboard.type(value)
    with page.expect_navigation():
        page.keyboard.press("Enter")


PATHS = {
    "verdict": "",
    "group": "group/dispatch",
    "topic": "topic/shipments",
    "partition": "topic/shipments/1",
    "record": "record/{record}",
    "findings": "findings",
    "finding": "finding/1",
    "inventory": "inventory",
    "directory": "directory/shipments",
    "groups": "groups",
    "records": "topic/shipments/1/records",
    "topic_records": "topic/shipments/records",
    "queries": "queries",
    "table": "../../../broker/topics",
    "list": "..",
    "absent": "group/nobody",
}


def path_of(name: str) -> str:
    ((file_id,),) = help_.rows(
        help_.database_of(REFUSED),
        "select file_id from findings where code = 'snapshot_offset_regression'",
    )
    return PATHS[name].format(record=f"{file_id}/1126")


@pytest.mark.parametrize(("window", "scheme"), [("wide", "light"), ("narrow", "dark")])
def test_pages_are_accessible_and_fit(
    chromium: Browser, refused: str, window: str, scheme: str, size
) -> None:
    """axe-core finds nothing serious, and nothing is wider than the window."""
    # In the sample, axe-core sees each page in one of the two windows.
    audited = list(PATHS)[size(list(SIZES).index(window), 0) :: size(2, 1)]
    axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe()
    width, height = SIZES[window]
    context = chromium.new_context(
        viewport={"width": width, "height": height},
        color_scheme=scheme,  # type: ignore[arg-type]
    )
    visitor = Visitor(context)
    for name in PATHS:
        visitor.page.goto(refused + path_of(name))
        found = axe.run(visitor.page).response["violations"] if name in audited else []
        serious = [
            (item["id"], [node["html"] for node in item["nodes"]][:3])
            for item in found
            if item["impact"] in {"serious", "critical"}
        ]
        assert serious == [], name
        wide = visitor.page.evaluate("document.documentElement.scrollWidth")
        assert wide <= width, name
    assert [text for text in visitor.complaints if "nobody" not in text and "404" not in text] == []
    context.close()


def test_the_rows_of_the_inventory_are_below_their_headings(chromium, refused):
    with chromium.new_context() as context:
        page = context.new_page()
        page.goto(f"{refused}inventory")
        for width in (920, 1280):
            page.set_viewport_size({"width": width, "height": 900})
            heading, *rows = page.locator(".tree .branch").evaluate_all(
                "rows => rows.map(row => [...row.children].map(it => it.getBoundingClientRect())"
                ".flatMap(box => [box.left, box.right]))"
            )
            assert rows == [pytest.approx(heading, abs=1)] * 2


def test_the_first_key_leads_past_the_header(chromium: Browser, refused: str) -> None:
    context = chromium.new_context()
    page = context.new_page()
    page.goto(refused)
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.textContent") == "Skip to content"
    page.keyboard.press("Enter")
    page.keyboard.press("Tab")
    assert page.evaluate("document.querySelector('main').contains(document.activeElement)")
    context.close()


def test_the_printed_address_admits_one_browser_and_leaves_no_token_behind(chromium):
    command = [*SERVE_WITH_TOKEN, help_.database_of(REFUSED), "--evidence", help_.log_dir(REFUSED)]
    with (
        printed_address([*command, "--base-url", "/cursus/"]) as first,
        printed_address([*command, "--base-url", "/cursus/"]) as second,
        chromium.new_context() as context,
    ):
        page = context.new_page()
        (home, token), (other_home, _) = (it.split("?token=") for it in (first, second))
        for refused_address in (home, f"{other_home}?token={token}"):
            assert page.goto(refused_address).status == 403
            assert "open the whole address that" in page.locator("body").inner_text()

        visitor = Visitor(context)
        page, refused = visitor.page, []
        page.on("response", lambda it: it.status >= 400 and refused.append(it.url))
        groups = f"{home.rstrip('/')}/groups?q=dis+&sort=-lag"
        page.goto(groups.replace("&", f"&token={token}&"))
        assert (page.url, page.evaluate("document.referrer + document.cookie")) == (groups, "")
        # A terminal in a browser, or a chat, is another site.
        page.goto(f"data:text/html,<a href='{second}'>open</a>")
        visitor.click("open")
        assert (page.url, visitor.heading()) == (other_home, "REFUSES")
        page.goto(home)
        visitor.click("SQL", "nav")
        assert token not in page.content()
        assert refused == []

        # A name of the user's own keeps the cookie from other servers of the machine.
        context.clear_cookies()
        page.goto(first.replace("127.0.0.1", "k3x9q.localhost"))
        assert visitor.heading() == "REFUSES"
        assert [it["domain"] for it in context.cookies()] == ["k3x9q.localhost"]


def test_a_server_that_cannot_listen_says_so(tmp_path: Path) -> None:
    command = [*SERVE, str(help_.database_of(REFUSED))]
    result = subprocess.run(
        [*command, "--host", "192.0.2.1"], capture_output=True, text=True, check=False, timeout=60
    )
    assert result.returncode == 1
    assert result.stderr.startswith("error: cannot listen on 192.0.2.1 port 8001: ")
    missing = subprocess.run(
        [*command[:-1], str(tmp_path / "none.db")],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (missing.returncode, missing.stderr.count("\n")) == (1, 1)
    assert "no such file" in missing.stderr.lower()


def test_a_phone_shows_whole_options_and_columns_and_the_editor(chromium, refused):
    with chromium.new_context(viewport={"width": 390, "height": 844}) as context:
        page = context.new_page()
        page.goto(refused)
        steps = httpx.get(f"{refused}verdict.json").json()["way_out"]
        copied = page.locator(".way-out pre").evaluate_all(
            "all => all.map(it => (getSelection().selectAllChildren(it), `${getSelection()}`))"
        )
        assert copied == [step["command"] for step in steps if step["command"]]
        options = page.locator(".way-out .word").filter(has_text=re.compile("^--"))
        (height,) = {option.bounding_box()["height"] for option in options.all()}
        assert height < 25  # one line
        clipped = "all => all.filter(it => it.scrollWidth > it.clientWidth).length"
        assert page.locator(".wide").evaluate_all(clipped) == 0
        page.get_by_role("link", name="SQL", exact=True).click()
        assert page.locator("form.sql").bounding_box()["y"] < 844


@pytest.mark.parametrize(
    ("packages", "script"),
    [(None, True), pytest.param(NEXT, False, marks=pytest.mark.full_size)],
    ids=["installed", "next without script"],
)
def test_every_query_shows_its_answer_on_the_first_screen(chromium, packages, script, size):
    """The log directory is damaged, so many results have notes."""
    if packages and not packages.exists():
        pytest.skip("the next Datasette could not be installed")
    given = {"group": "mailer", "topic": "orders", "key": "a", "text": "a", "moment": "2100-01-01"}
    window = {"width": 1400, "height": 900}
    with chromium.new_context(viewport=window, java_script_enabled=script) as context:
        page = context.new_page()
        for address in serve("damaged-zero-sector", packages):
            queries = f"{address}../../../broker/query-"
            for query in [*named_queries().values()][:: size(3, 1)]:
                if not query.databases:
                    asked = [
                        f"{it.name}={given[it.name]}" for it in query.parameters if it.required
                    ]
                    page.goto(f"{queries}{query.name}?{'&'.join(asked)}")
                    row = page.locator("tbody tr, .zero-results").first.bounding_box()
                    assert row["y"] + row["height"] <= window["height"], query.name
                    assert page.get_by_text("In a terminal:").is_hidden()

            page.goto(f"{queries}keys_with_most_versions")
            note = page.locator("details.cursus-note", has_text="may be incomplete")
            link = note.locator("a[href$=query-findings_by_code]")
            assert (note.bounding_box()["height"] < 40, link.is_visible()) == (True, False)
            note.locator("summary").click()
            page.locator("input[name=topic]").click()
            assert link.is_visible()
            note.locator("summary").click()
            assert link.is_hidden()

            page.goto(f"{queries}timeline")
            time = page.locator("td time").first
            exact = httpx.get(f"{page.url}.json?_shape=array").json()[0]["at"]
            assert (time.inner_text(), time.get_attribute("title")) == (f"{exact[:19]}Z", exact)
            time.click()
            assert time.inner_text() == exact
