"""Datasette's facets, and other plugins that format cells, work on our databases."""

import shutil
import sqlite3
from contextlib import closing

import pytest
from datasette import hookimpl
from datasette.plugins import pm
from support.browse_help import Site, site
from support.database_help import database_of

CASE = "small-healthy"


def test_a_requested_facet_of_records_is_counted_and_escaped(tmp_path):
    path = shutil.copyfile(database_of(CASE), tmp_path / "a.db")
    with closing(sqlite3.connect(path)) as connection, connection:
        count = connection.execute("update _record_rows set key = '<b>\u202e'").rowcount
    pages = Site({"a": path})
    assert f">&lt;b&gt;\\u202e</a> {count:,}</li>" in pages.page("/a/records?_facet=key&_size=1")


def test_a_facet_that_times_out_has_a_note(tmp_path):
    path = shutil.copyfile(database_of(CASE), tmp_path / "a.db")
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(
            "create view endless as "
            "with n (n) as (select 1 union all select 1 from n) select n from n"
        )
    pages = Site({"a": path}, settings={"facet_time_limit_ms": 1})
    (note,) = pages.json("/a/endless.json?_facet=n&_nocount=1&_nosuggest=1")["notes"]
    assert note.startswith("a facet is missing")


class Formatter:
    __name__ = "formatter"

    @hookimpl(trylast=True)
    def render_cell(self, value):
        return "FORMATTED" if value.startswith("{") else None


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("{}", "FORMATTED"),
        ('{\n"a": "\\""}', "FORMATTED"),
        ("{\u202e}", "{\\u202e}"),
        ("<b>\n", "&lt;b&gt;\\n"),
        ("https://example.org/", "https://example.org/"),
    ],
)
def test_another_plugin_formats_cells_but_hostile_text_stays_text(value, shown):
    pages, plugin = site(CASE), Formatter()
    pm.register(plugin)
    try:
        page = pages.get(f"/{CASE}", params={"sql": f"select '{value}' as payload"}).text
    finally:
        pm.unregister(plugin)
    assert f'<td class="col-payload">{shown}</td>' in page
