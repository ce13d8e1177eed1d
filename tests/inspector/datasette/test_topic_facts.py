"""The pages show the epoch of an orphan, and no placeholder as the time of a topic's activity."""

import html
import re
import shutil

import pytest
from support.browse_help import Site
from support.topic_epochs import World

import inspect_db
from cursus import layout

HOME = "/-/cursus/a"


def words(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    """`carts` is in epoch 3, and has three copies."""
    folder = tmp_path_factory.mktemp("orphans")
    world = World(folder / "logs")
    world.create("carts")
    for name in ("first", "second"):
        world.send("carts", 0, 2)
        shutil.copytree(world.directory / "carts", folder / name)
        world.truncate("carts")
    world.register("sync", "carts")
    world.send("carts", 0, 2)
    world.read("sync", 0, 1)
    logs = world.close()
    for name, source in (("first", "first"), ("second", "second"), ("garbled", "second")):
        shutil.copytree(folder / source, logs / name)
    (logs / "garbled" / layout.LIFECYCLE_EPOCH).write_bytes(b"?")
    inspect_db.build(logs, folder / "a.db", jobs=1)
    return folder / "a.db"


@pytest.fixture(scope="module")
def site(database):
    return Site({"a": database})


@pytest.mark.parametrize(("name", "epoch"), [("first", 1), ("second", 2), ("garbled", None)])
def test_the_pages_of_an_orphan_show_its_epoch(site, name, epoch):
    shown = epoch or "unknown"
    assert f"{name} orphan epoch {shown} " in words(site.page(f"{HOME}/inventory"))
    for page in ("topic", "directory"):
        assert f"Topic epoch {shown} " in words(site.page(f"{HOME}/{page}/{name}"))
        assert site.json(f"{HOME}/{page}/{name}.json")["directory_epoch"] == epoch


def test_without_the_list_of_files_only_an_epoch_that_was_read_is_known(database):
    rules = {"databases": {"a": {"tables": {"files": {"allow": False}}}}}
    text = words(Site({"a": database}, metadata=rules).page(f"{HOME}/inventory"))
    assert "first orphan epoch unknown" in text
    assert "second orphan epoch 2" in text


def test_a_report_has_no_epoch_files_and_no_times_of_commits(site, tmp_path):
    report = site.page(f"{HOME}/inventory.json")
    report = re.sub(r'"modified_unix_nano": \d+', '"modified_unix_nano": 0', report)
    (tmp_path / "inventory.json").write_text(report)
    inspect_db.build(tmp_path / "inventory.json", tmp_path / "a.db")
    own = Site({"a": tmp_path / "a.db"})
    assert {item["last_activity"] for item in own.json(f"{HOME}/topics.json")["items"]} == {None}
    for path in ("overview", "inventory/page", "directory/carts", "topic/carts", "group/sync"):
        assert '"0001-' not in own.page(f"{HOME}/{path}.json")
    assert own.json(f"{HOME}/topic/second.json")["directory_epoch"] is None
    page = own.page(f"{HOME}/topic/carts")
    assert "Group Lag sync 1" in words(page)
    assert "/topic/carts/records" not in page


def test_the_page_of_a_topic_leads_to_its_records_and_keys(site):
    links = re.findall(r'href="([^"]*)"', site.page(f"{HOME}/topic/second"))
    assert f"{HOME}/topic/second/records" in links
    assert "/a/query-keys_with_most_versions?topic=second" in links
    assert "/a/query-largest_records" not in links
