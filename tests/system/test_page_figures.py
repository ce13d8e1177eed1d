"""In a real browser, the figures of the pages agree with the verdict, the files and each other."""

import csv
import json
import re
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from decimal import Decimal
from urllib.parse import urlencode

import pytest
from playwright.sync_api import sync_playwright
from support.browse_help import SERVE
from support.chromium import launch_chromium, needs_chromium
from support.restored_stores import HourlyStore
from support.timed_stores import TimedStore

import inspect_db
from cursus.formats.record import Record
from inspect_db.pages.topic_records.record_statement import RecordFilter

pytestmark = [pytest.mark.slow, needs_chromium]
AMOUNTS = [
    *("1.000000000000000001", "1.000000000000000002", "1000000000000000002e-18", "1", "1.10"),
    *('"1.10"', "9007199254740992", "9007199254740993", "9007199254740993.0"),
    *("18446744073709551616", "18446744073709551617", "1e400", "1e401", "1e-400", "-0.0", "-1.1"),
    *("0", "0.011E+2", "110", "0.11"),
]


def replace_bytes(log_dir, topic, partition, old, new):
    (path,) = log_dir.glob(f"{topic}/partition_{partition}_segment_*.log")
    assert old in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(old, new))


def write_flipped(log_dir):
    """A broker starts. 60 topics and 60 groups are larger than those with corrupt records."""
    store = TimedStore(log_dir)
    with store.running() as storage:
        storage.create_topic("wide", {"partitions": 30})
        for partition in range(30):
            storage.publish("wide", partition, [Record(payload=b"n%d" % n * 4) for n in range(5)])
        storage.create_topic("many", {"partitions": 1})
        storage.publish("many", 0, [Record(payload=b"paid" * 4)] * 1200)
        storage.create_topic("pay", {"partitions": 1})
        payloads = (f'{{"amount":{it},"in":{{"a.b":{it}}}}}'.encode() for it in AMOUNTS)
        storage.publish("pay", 0, [Record(payload=payload) for payload in payloads])
        for number in range(60):
            storage.create_topic(f"big{number}", {"partitions": 1})
            storage.publish(f"big{number}", 0, [Record(payload=b"x" * 30_000)])
            storage.register_group(f"group{number}", "pay", 1)
        storage.register_group("reader", "wide", 30)
        storage.commit_offsets("reader", "wide", dict.fromkeys(range(30), 5) | {27: 2})
    replace_bytes(log_dir, "wide", 27, b"n3n3n3n3", b"n3n3n3n2")
    replace_bytes(log_dir, "many", 0, b"paid" * 4, b"pain" * 4)


def write_orders(log_dir):
    """Write 10 records of equal size, of which `billing` has read 6. Return their file."""
    store = TimedStore(log_dir)
    with store.running() as storage:
        storage.create_topic("orders", {"partitions": 1})
        storage.publish("orders", 0, [Record(payload=b"order")] * 10)
        storage.register_group("billing", "orders", 1)
        storage.commit_offsets("billing", "orders", {0: 6})
    (path,) = log_dir.glob("orders/*.log")
    return path


def write_zeroed(log_dir):
    """Record 4 is zeroed, so no broker reads the four records that `billing` has left."""
    path = write_orders(log_dir)
    data = path.read_bytes()
    size = len(data) // 10
    path.write_bytes(data[: 4 * size] + bytes(size) + data[5 * size :])


def write_shortened(log_dir):
    """The four records that `billing` has left are gone."""
    path = write_orders(log_dir)
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 10 * 6])


def write_restored(log_dir):
    """`mail` stops on day 1 of 24. A restore has undone two of the 23 days since then."""
    store = HourlyStore(log_dir)
    with store.running():
        store.work(range(20, 25), "billing", "mail")
        store.work([*range(36, 241, 12), *range(288, 577, 12)], "billing")
    store.record_restores((240, 288))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("figures")
    for write in (write_flipped, write_zeroed, write_shortened, write_restored):
        name = write.__name__.removeprefix("write_")
        write(folder / name)
        inspect_db.build(folder / name, folder / f"{name}.db", payload_bytes=999, jobs=1)
    return folder


@pytest.fixture(scope="module")
def visit(folder):
    """Return a function that opens a path in the browser, and returns the page."""
    with ExitStack() as stack, sync_playwright() as playwright:
        servers = {}
        for database in folder.glob("*.db"):
            command = [*SERVE, database, "--port", "0"]
            server = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
            servers[database.stem] = stack.enter_context(server)
            stack.callback(server.send_signal, signal.SIGINT)
        homes = {
            name: re.search(r"http://127\.0\.0\.1:\d+/-/cursus", server.stderr.readline())[0]
            for name, server in servers.items()
        }
        page = launch_chromium(playwright).new_page()

        def open_page(path, **query):
            home = homes[path.partition("/")[0]]
            assert page.goto(f"{home}/{path}?{urlencode(query)}").status == 200
            return page

        yield open_page


def read(page, selector="main"):
    return [" ".join(text.split()) for text in page.locator(selector).all_inner_texts()]


def query(database, *arguments):
    command = [sys.executable, "-m", "inspect_db", "query", database, *arguments, "--csv"]
    return subprocess.run(command, capture_output=True, text=True, check=True)


def test_a_corrupt_record_is_in_the_figures_and_the_chart_of_its_partition(visit):
    page = visit("flipped/topic/wide/27")
    assert read(page, ".figures > div")[3:] == ["Damaged offsets 1 1 corrupt record"]
    (shape,) = page.locator("svg rect.damaged").all()
    assert (shape.get_attribute("x"), shape.get_attribute("width")) == ("600.00", "200.00")
    assert read(page, "tbody tr")[0] == "corrupt 3 1"
    assert read(page, "tbody tr")[1].endswith("1 corrupt record")
    assert "clean" not in read(page)[0]


def test_sql_counts_more_corrupt_records_than_findings_name(folder):
    with closing(sqlite3.connect(folder / "flipped.db")) as connection:
        assert connection.execute("select * from damage").fetchall() == [
            ("many", 0, "corrupt", 0, 1199, 1200),
            ("wide", 27, "corrupt", 3, 3, 1),
        ]
        sql = "select topic, damaged_offsets from partitions where damaged_offsets"
        assert connection.execute(sql).fetchall() == [("many", 1200), ("wide", 1)]


def test_a_shortened_list_begins_with_the_problems_and_says_what_it_omits(visit):
    page = visit("flipped/inventory")
    assert read(page, "summary strong")[:2] == ["many", "wide"]
    assert read(page, "details[open] tr.part")[1].startswith("Partition 27 damaged 1 corrupt")
    assert "8 of 30 partitions are shown, including all with problems." in read(page)[0]
    assert "1 to 20 of 64 topics, those with problems first" in read(page)[0]
    assert read(visit("flipped/topics"), "td.name")[:2] == ["many", "wide"]
    assert read(visit("flipped/topics", sort="name"), "td.name")[1] == "big0"
    assert read(visit("flipped/groups"), "td.name")[0] == "reader damage ahead"
    assert read(visit("flipped/group/reader"), "td.name")[0] == "wide / 27"


@pytest.mark.parametrize(
    ("name", "title"), [("flipped", "First problem"), ("zeroed", "First blocking problem")]
)
def test_only_a_problem_that_stops_a_broker_is_called_blocking(visit, name, title):
    page = visit(f"{name}/")
    assert read(page, ".cause dt")[-1] == title
    with page.expect_navigation():
        page.locator(".cause dd").last.get_by_role("link").first.click()
    assert ("blocking" in read(page, "h1")[0]) == (name == "zeroed")


def test_the_records_after_damage_count_as_lag(visit):
    assert read(visit("zeroed/"), "[aria-labelledby=groups] tbody tr") == [
        "billing damage ahead orders 4"
    ]
    page = visit("zeroed/group/billing")
    assert "Lag 4" in read(page, ".figures > div")
    assert read(page, "tbody .badge")[0] == "after damage"
    assert "beyond the log end" not in read(page)[0]


def test_the_overview_does_not_deny_a_lag_that_it_cannot_know(visit):
    assert read(visit("shortened/"), "[aria-labelledby=groups] .empty") == [
        "It is unknown whether a group is behind, because logs that groups read are damaged or "
        "missing."
    ]


def test_a_pause_has_one_length_on_all_pages_and_in_the_note(visit, folder):
    texts = [
        visit(f"restored/{path}").locator("main").text_content()
        for path in ("", "groups", "group/mail", "topic/orders")
    ]
    texts.append(query(folder / "restored.db", "stalled_partitions").stderr)
    assert [set(re.findall(r"\b(2\d) days", text)) for text in texts] == [{"21"}] * 5


@pytest.mark.parametrize(
    ("value", "offsets"),
    [
        ("1.000000000000000002", [1, 2]),
        ("1", [3]),
        ("1.10", [4, 5, 17]),
        ("1.1", [4, 17]),
        ("9007199254740993", [7, 8]),
        ("1.8446744073709551617e19", [10]),
        ("10e400", [12]),
        ("0", [14, 16]),
    ],
)
def test_a_filter_lists_only_its_own_number(visit, value, offsets):
    for field in ("amount", "/in/a.b"):
        page = visit("flipped/topic/pay/records", where=field, value=value)
        assert read(page, "tbody td:nth-child(2)") == [str(offset) for offset in offsets]


@pytest.mark.parametrize("field", ["amount", '/0/a"b'])
def test_the_filter_agrees_with_decimal_for_each_pair_of_numbers(field):
    numbers = [it for it in AMOUNTS if it[0] != '"']
    template = '{"amount": %s}' if field == "amount" else '[{"a\\"b": %s}]'
    with closing(sqlite3.connect(":memory:")) as connection:
        for value in numbers:
            sql = RecordFilter(where=field, value=value).write_payload_test()
            found = [
                number
                for number in numbers
                if connection.execute(sql, (text := template % number, len(text))).fetchall()
            ]
            assert found == [number for number in numbers if Decimal(number) == Decimal(value)]


def test_the_statement_of_a_list_keeps_its_rows_and_digits(visit, folder):
    page = visit("flipped/topic/pay/records", where="amount", value=AMOUNTS[1], field="amount")
    assert read(page, "td.field") == AMOUNTS[1:3]
    sql = json.loads(page.request.get(page.url.replace("?", ".json?")).text())["sql"]
    with page.expect_navigation():
        page.get_by_role("link", name="Open in SQL").click()
    assert read(page, "td.col-amount_exact") == AMOUNTS[1:3]
    download = page.request.get(page.url.replace("?", ".csv?")).text()
    for text in (download, query(folder / "flipped.db", "--sql", sql).stdout):
        rows = csv.DictReader(text.splitlines())
        assert [(it["record_offset"], it["amount_exact"]) for it in rows] == [
            ("1", "1.000000000000000002"),
            ("2", "1000000000000000002e-18"),
        ]
