"""The pages of a query have all of its rows, and each of them once."""

import html
import os
import re
import shutil
from functools import cache
from urllib.parse import urlencode

import pytest
from support import database_help as help_
from support.browse_help import Site

import inspect_db
from inspect_db.datasette import queries, statements

SAMPLE = "small-healthy"
NUMBERS = "with n(i) as (select 1 union all select i + 1 from n where i < 15) select i from n"


@cache
def site():
    paths = {"a": help_.database_of(SAMPLE)}, {"a": help_.log_dir(SAMPLE)}
    return Site(*paths, settings={"max_returned_rows": 7})


def read_pages(url):
    pages = [site().json(url)]
    while pages[-1]["next"]:
        assert pages[-1]["truncated"]
        pages.append(site().json(f"{url}&_next={pages[-1]['next']}"))
    return [[tuple(row) for row in page["rows"]] for page in pages]


def check_pages(name, **parameters):
    pages = read_pages(f"/a/query-{name}.json?{urlencode(parameters)}")
    with inspect_db.open(help_.database_of(SAMPLE), help_.log_dir(SAMPLE)) as database:
        expected = list(map(tuple, database.query(name, **parameters).rows))
    assert [row for page in pages for row in page] == expected
    assert len(pages) > 2


@pytest.mark.parametrize(
    ("name", "parameters"),
    [
        ("timeline", {"limit": 30}),
        ("payload_search", {"text": "slate"}),
        ("journal_records", {"text": "e"}),
    ],
)
def test_the_pages_have_the_rows_of_the_command(name, parameters):
    check_pages(name, **parameters)


def test_a_search_continues_after_its_time_limit(monkeypatch):
    monkeypatch.setattr(queries, "_SEARCHING", 0)
    check_pages("payload_search", text="slate")


def test_a_search_continues_after_the_limit_of_bytes(monkeypatch):
    monkeypatch.setattr(statements, "MAX_RESPONSE_BYTES", 400)
    check_pages("payload_search", text="slate")


def test_a_row_that_fits_on_no_page_is_named_and_passed(monkeypatch):
    monkeypatch.setattr(statements, "MAX_RESPONSE_BYTES", 3)
    url = "/a.json?" + urlencode({"sql": "select * from (values ('a'), ('long'), ('b'))"})
    assert read_pages(url) == [[("a",)], [], [("b",)]]
    second = site().json(f"{url}&_next={site().json(url)['next']}")
    assert second["notes"][0].startswith("row 2 is left out")


def test_free_sql_has_next_rows_and_each_page_downloads_all():
    page, headings = site().page(f"/a?{urlencode({'sql': NUMBERS})}"), []
    while link := re.search(r'href="([^"]+)" rel="next"', page):
        page = site().page(f"/a{html.unescape(link[1])}")
        headings += re.findall(r"Custom SQL query, ([^<]+) <", page)
    assert headings == ["rows 8 to 14", "rows 15 to 15"]
    download = site().page(html.unescape(re.search(r'href="([^"]+)">CSV', page)[1]))
    assert download.split() == ["i", *map(str, range(1, 16))]


def test_a_download_with_a_part_of_the_rows_says_so():
    url = f"/a.json?{urlencode({'sql': NUMBERS})}&_shape=array"
    note = site().get(url).headers["cursus-note"]
    assert note.startswith("only the first 7 rows are included")
    following = note.rpartition(" ")[2]
    assert "only rows 8 to 14" in site().get(f"{url}&{following}").headers["cursus-note"]
    rest = site().get(f"/a.csv?{urlencode({'sql': NUMBERS})}&{following}")
    assert "incomplete-from-row-8.csv" in rest.headers["content-disposition"]


def test_the_next_rows_of_another_build_are_refused(tmp_path):
    path = shutil.copy(help_.database_of(SAMPLE), tmp_path)
    own = Site({"a": path}, settings={"max_returned_rows": 7})
    token = own.json("/a/query-timeline.json")["next"]
    os.replace(shutil.copy(path, tmp_path / "new.db"), path)
    for value, cause in ((token, "the database has changed"), ("7", "_next needs the value")):
        response = own.get(f"/a/query-timeline.json?_next={value}")
        assert (response.status_code, cause in response.text) == (400, True)
