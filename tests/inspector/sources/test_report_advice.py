"""On JSON reports, the real blocker comes first, and what we recommend or link to works."""

import re
import shutil

import pytest
from support import database_help as help_
from support.browse_help import Site
from support.sent_evidence import run_inspector, write_reports

import inspect_db


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reports")
    log_dir = shutil.copytree(help_.log_dir("small-healthy"), folder / "data")
    log_dir.chmod(0o700)
    shutil.copytree(log_dir / "payments", log_dir / "stray")
    write_reports(log_dir, folder / "reports")
    inspect_db.build(folder / "reports" / "inventory.json", folder / "a.db")
    return folder / "a.db"


@pytest.mark.parametrize("table", ["topics", "partitions", "segments", "committed_offsets"])
def test_a_table_of_a_report_is_read_by_its_name(table, path):
    with inspect_db.open(path) as database:
        assert {row["topic"] for row in database.query(table, topic="orders").dicts()} == {"orders"}


def test_the_verdict_begins_with_the_blocker_and_its_query_runs(path, capsys):
    code, out, _ = run_inspector(capsys, "verdict", path)
    assert code == 6
    assert re.findall(r"(?m)^First blocking .*: (\w+)", out) == ["undeclared_persisted_topic"]
    (query,) = re.findall(r"query\s+`(\w+)`", out)
    assert "stray" in run_inspector(capsys, "query", path, query)[1]


def test_the_refusal_of_unread_names_the_view_that_works(path, capsys):
    assert "consumer_lag" in run_inspector(capsys, "query", path, "unread")[2]
    assert "mailer" in run_inspector(capsys, "query", path, "consumer_lag")[1]


@pytest.mark.slow
def test_no_page_links_to_records(path):
    site = Site({"a": path})
    for page in ("inventory", "topic/orders", "topic/orders/0"):
        assert "/0/records" not in site.page(f"/-/cursus/a/{page}")
