"""A named query has the same rows in every format and on its page, also with ``--history``.

JSON and CSV append the columns of earlier releases, so they run other SQL than a table does.
"""

import csv
import html
import io
import json
import re
import shutil
from urllib.parse import urlencode

import pytest
from click.testing import CliRunner
from support.browse_help import Site
from support.timed_stores import TimedStore, stored_time

import inspect_db
from inspect_db.cli.output import write_rows
from inspect_db.cli.program import cli
from inspect_db.sql.catalogue import named_queries

pytestmark = pytest.mark.slow
OFFSETS = "__consumer_offsets"


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    """Of the 32 commits of `billing`, backups have 1 to 3 and 8 to 29, and nothing has 4 to 7."""
    folder = tmp_path_factory.mktemp("formats")
    store = TimedStore(folder / "log")

    def work(*hours, groups=("billing",)):
        for hour in hours:
            store.write(hour * 3600, 2, key=b"anna")
            for group in groups:
                store.storage.commit_offsets(group, "orders", {0: 2 * hour})

    def compact():
        for partition in range(store.storage.topics[OFFSETS].partitions):
            store.storage.partition(OFFSETS, partition).roll()
            store.storage.compact(OFFSETS, partition)

    with store.running() as storage:
        storage.create_topic("orders", {"partitions": 1})
        for group in ("billing", "trial"):
            storage.register_group(group, "orders", 1)
        work(1, 2, 3, groups=("billing", "trial"))
        storage.delete_group("trial")
        # Compaction keeps these records, so each partition has one in common with the backup.
        for group in ("trial", *(f"idle-{number}" for number in range(12))):
            storage.register_group(group, "orders", 1)
    first = shutil.copytree(store.log_dir, folder / "first")
    with store.running():
        work(4, 5, 6, 7, 8)
        compact()
        work(*range(9, 31))
    second = shutil.copytree(store.log_dir, folder / "second")
    with store.running():
        compact()
        work(31, 32)
    inspect_db.build(
        store.log_dir, folder / "a.db", history=[first, second], payload_bytes=999, jobs=1
    )
    return folder / "a.db"


@pytest.fixture(scope="module")
def site(database):
    return Site({"a": database}, settings={"truncate_cells_html": 0})


def run_query(database, name, parameters, *options):
    words = ["query", str(database), name, *(f"-p{k}={v}" for k, v in parameters.items())]
    return CliRunner().invoke(cli, [*words, *options], catch_exceptions=False).stdout


def as_texts(rows, width):
    return [["" if value is None else str(value) for value in row][:width] for row in rows]


def read_csv(text, width):
    return as_texts(list(csv.reader(io.StringIO(text)))[1:], width)


def read_page(page):
    """The rows of a page, without the units and separators of sizes."""

    def read_cell(cell):
        text = html.unescape(re.sub("<[^>]*>", "", cell))
        return text[:-2].replace(",", "") if text.endswith("\xa0B") else text.strip("\xa0")

    rows = page.partition("<tbody>")[2].split("</tr>")[:-1]
    return [list(map(read_cell, re.findall("<td[^>]*>(.*?)</td>", row))) for row in rows]


@pytest.mark.parametrize("name", named_queries())
def test_every_format_has_the_same_rows(database, site, name):
    query = named_queries()[name]
    given = {"group": "billing", "topic": "orders", "key": "anna", "text": "3600"}
    given |= {"moment": stored_time(9000), "backup": str(database)}
    parameters = {it.name: given[it.name] for it in query.parameters if it.required}
    with inspect_db.open(database) as opened:
        answer = opened.query(name, **parameters)
    width = len(answer.columns)
    write_rows(answer.columns, answer.rows, "wide", table := io.StringIO())
    assert run_query(database, name, parameters) == table.getvalue()
    objects = json.loads(run_query(database, name, parameters, "--json"))
    found = {
        "--json": as_texts((row.values() for row in objects), width),
        "--csv": read_csv(run_query(database, name, parameters, "--csv"), width),
    }
    if not query.databases:
        url = f"/a/query-{name}{{}}?{urlencode(parameters)}"
        found[".json"] = as_texts(site.json(url.format(".json"))["rows"], width)
        found[".csv"] = read_csv(site.page(url.format(".csv")), width)
        found["page"] = read_page(site.page(url.format("")))
    assert found == dict.fromkeys(found, as_texts(answer.rows, width))
