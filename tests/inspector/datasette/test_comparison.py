"""The page that compares a database with that of a backup."""

import asyncio
import re
import shutil
import threading
from unittest.mock import Mock

import pytest
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from inspect_db import diff
from inspect_db.datasette import databases, server
from inspect_db.failure import Failure

PAGE = "/-/cursus/a/compare"


@pytest.fixture(scope="module")
def paths(tmp_path_factory):
    folder = tmp_path_factory.mktemp("comparison")
    world = World(folder / "a")
    world.create("old")
    world.create("orders")
    world.send("orders", 0, 2)
    world.register("billing", "orders")
    world.read("billing", 0, 1)
    shutil.copytree(folder / "a", folder / "b")
    world.delete("old")
    world.send("orders", 0, 3)
    world.read("billing", 0, 3)
    world.close()
    for name in "ab":
        inspect_db.build(folder / name, folder / f"{name}.db", payload_bytes=200, jobs=1)
    return {name: folder / f"{name}.db" for name in "ab"}


def serve(paths, milliseconds=60_000, **rules):
    metadata = {"plugins": {databases.PLUGIN: {"compare_with": "b"}}, "databases": rules}
    return Site(paths, metadata=metadata, settings={"sql_time_limit_ms": milliseconds})


def test_a_change_links_to_the_side_that_has_its_subject(paths):
    page = serve(paths).page(PAGE)
    links = set(re.findall(r'href="/-/cursus/([^"]+)"', page))
    assert {"b/topic/old", "a/topic/orders/0/offset/2", "a/group/billing"} <= links
    assert str(paths["b"].parent) not in page


@pytest.mark.parametrize(
    ("query", "text"),
    [("backup_records", "orders/0 loses 3 records"), ("backup_offsets", "from 4 to 1")],
)
def test_a_backup_query_leads_to_its_answer(query, text, paths):
    site = serve(paths)
    assert text in site.get(f"/a/query-{query}", follow_redirects=True).text
    assert f"inspect-db query DATABASE {query}" in site.get(f"/a/query-{query}.csv").json()["error"]


def test_the_summary_goes_from_the_backup_to_the_served_database(paths):
    facts = dict(re.findall(r"<dt>(.*?)</dt>\s*<dd[^>]*>(.*?)</dd>", serve(paths).page(PAGE)))
    assert facts["New since the backup"] == "3 application records"
    assert facts["Gone since the backup"] == "1 topic"


def test_without_a_backup_the_page_names_the_option(paths):
    assert "--compare-with" in Site(paths).page(PAGE)


@pytest.mark.parametrize("name", ["a", "b"])
@pytest.mark.parametrize("rule", [{"allow": False}, {"tables": {"producers": {"allow": False}}}])
def test_the_page_needs_all_tables_of_both(name, rule, paths):
    assert serve(paths, **{name: rule}).get(PAGE).status_code == 403


def test_the_result_is_cached_until_a_file_changes(paths, tmp_path, monkeypatch):
    monkeypatch.setattr(diff, "compare", Mock(wraps=diff.compare))
    backup = shutil.copyfile(paths["b"], tmp_path / "b.db")
    site = serve(paths | {"b": backup})
    assert [site.json(f"{PAGE}.json")["result"] for _ in range(2)] == ["different"] * 2
    shutil.copyfile(paths["a"], tmp_path / "new.db").replace(backup)
    assert site.json(f"{PAGE}.json")["sections"] == []
    assert diff.compare.call_count == 2
    backup.unlink()
    assert site.get(PAGE).status_code == 503


@pytest.mark.slow
def test_a_long_comparison_outlives_its_request(paths, monkeypatch):
    release = threading.Event()
    compare = Mock(side_effect=lambda *_: release.wait() and diff.Comparison("", "", (), ()))
    monkeypatch.setattr(diff, "compare", compare)
    site = serve(paths, milliseconds=1000)
    assert site.get(PAGE).status_code == 503
    release.set()
    assert (site.json(f"{PAGE}.json")["result"], compare.call_count) == ("equal", 1)


@pytest.mark.slow
def test_a_long_comparison_that_fails_says_so_before_it_starts_again(paths, monkeypatch):
    release = threading.Event()

    def fail(*_):
        release.wait()
        raise Failure("the disk is full")

    monkeypatch.setattr(diff, "compare", Mock(side_effect=fail))
    site = serve(paths, milliseconds=1000)
    assert site.get(PAGE).headers["refresh"] == "1"
    release.set()
    for calls in (1, 2):
        response = site.get(PAGE)
        assert "the disk is full" in response.text
        assert ("refresh" in response.headers, diff.compare.call_count) == (False, calls)


def test_a_backup_with_the_same_file_name_is_served_without_the_evidence(
    paths, tmp_path, monkeypatch
):
    monkeypatch.setenv(server.EVIDENCE, "")
    backup = shutil.copyfile(paths["b"], tmp_path / "a.db")
    datasette = server.instance(str(paths["a"]), str(tmp_path), compare_with=str(backup))
    assert asyncio.run(datasette.client.get(f"{PAGE}.json")).json()["b"] == "a_2"
    assert [databases.evidence_of(datasette, it) for it in ("a", "a_2")] == [str(tmp_path), None]
