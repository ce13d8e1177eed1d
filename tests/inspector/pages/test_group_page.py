"""The page of a group warns of records that it may have skipped, and is quiet otherwise."""

import re

import pytest
from support.browse_help import Site
from support.stored_databases import stored_database
from support.topic_epochs import World

import inspect_db


def text_of(page):
    return " ".join(re.sub("<[^>]*>", " ", page).split())


def list_headings(page):
    return re.findall(r"<h2[^>]*>(.*?)</h2>", page)


@pytest.fixture(scope="module")
def restarts():
    return Site({"a": stored_database(10, "old-offsets")})


def test_an_old_offset_in_a_new_log_is_shown_as_a_suspicion(restarts):
    page = restarts.page("/-/cursus/a/group/truncated")
    text = text_of(page)
    assert "This group may have skipped 45 offsets at the start of a new log" in text
    assert "The files cannot prove this" in text
    assert "truncated / 0 0 to 44 45 old offset possibly" in text
    assert "may have skipped offsets 0 to 44" in text
    assert "new epoch, possibly with old offsets" in text
    assert "The files show none" not in text
    assert "without its offsets" not in text
    assert 'href="/-/cursus/a/topic/truncated/0/offset/0"' in page


@pytest.mark.parametrize("group", ["began-at-0", "read-more", "restored-alone"])
def test_other_restarts_raise_no_suspicion(group, restarts):
    assert "may have skipped" not in restarts.page(f"/-/cursus/a/group/{group}")


def test_the_suspicion_needs_no_optional_table():
    rules = {"databases": {"a": {"tables": {"damage": {"allow": False}}}}}
    site = Site({"a": stored_database(10, "old-offsets")}, metadata=rules)
    assert "may have skipped offsets 0 to 44" in site.page("/-/cursus/a/group/truncated")


def test_the_suspicion_is_exact_in_json(restarts):
    document = restarts.json("/-/cursus/a/group/highest-offset.json")
    assert [item["last_offset"] for item in document["possibly_skipped"]] == [2**64 - 2]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """Compaction and retention have run. ``reset`` jumped after that, and ``late`` fell behind."""
    world = World(tmp_path_factory.mktemp("shop") / "data")
    world.create("orders")
    world.send("orders", 0, 80)
    for group in ("again", "healthy", "late", "reset"):
        world.register(group, "orders")
    world.read("again", 0, 2)
    world.delete_group("again")
    world.register("again", "orders")
    world.read("late", 0, 2)
    for _ in range(20):
        for group in ("again", "healthy", "reset"):
            world.read(group, 0, 2 if group == "reset" else 4)
    world.compact_offsets()
    for count in (2, 2, 2, 34):
        world.read("reset", 0, count)
    world.send("orders", 0, 2)
    world.retain("orders", 0)
    path = world.directory.with_name("a.db")
    inspect_db.build(world.close(), path, jobs=1)
    return Site({"a": path})


@pytest.mark.slow
def test_the_page_of_a_healthy_group_is_quiet(shop):
    page = shop.page("/-/cursus/a/group/healthy")
    text = text_of(page)
    assert 'class="notice"' not in page
    assert "possibly missed" not in text
    assert not {"Records this group missed", "Largest commits"} & {*list_headings(page)}
    assert "are no longer on disk, usually because compaction" in text
    assert "State registered" in text
    assert re.search(r"Last activity 13 Sep 2020, \d\d:\d\d:\d\d", text)
    assert "behind · Next record" in text
    assert "query-never_received?group=healthy" in page
    assert "query-forward_steps?group=healthy" in page
    document = shop.json("/-/cursus/a/group/healthy.json")
    assert document["state"] == "live"
    assert document["undecided"]
    assert document["forward_steps"]


def test_missing_commits_can_hide_a_loss_of_a_group_that_was_deleted(shop):
    assert "cannot show whether the group lost its offsets" in shop.page("/-/cursus/a/group/again")


def test_records_that_expired_unread_are_listed(shop):
    page = shop.page("/-/cursus/a/group/late")
    assert "Records this group missed" in list_headings(page)
    assert "The log starts after the position of the group." in page


def test_expired_records_are_possibly_missed_after_an_unusual_step(shop):
    assert "1 range possibly missed" in shop.page("/-/cursus/a/group/reset")


def test_only_a_commit_that_stands_out_is_listed(shop):
    steps = text_of(shop.page("/-/cursus/a/group/reset")).partition("Largest commits")[2]
    assert re.findall(r"orders / 0 (\d+ to \d+)", steps) == ["46 to 79"]


def test_queries_and_the_search_mention_the_suspicion(tmp_path):
    world = World(tmp_path / "data")
    world.create("carts")
    for _ in range(2):
        world.truncate("carts")
        world.register("sync", "carts")
        world.send("carts", 0, 20)
        world.read("sync", 0, 12, reset=True)
    world.read("sync", 0, 8)
    inspect_db.build(world.close(), tmp_path / "a.db", payload_bytes=200)
    with inspect_db.open(tmp_path / "a.db") as database:
        for query in ("offset_losses", "never_received"):
            assert 'group "sync" may have skipped' in " ".join(database.query(query).notes)
    page = Site({"a": tmp_path / "a.db"}).page("/-/cursus/a/search?q=xxx")
    assert page.count("possibly skipped") == 12


@pytest.mark.slow
def test_a_group_that_may_have_skipped_records_needs_attention(restarts):
    troubled = restarts.json("/-/cursus/a/groups.json?only=troubled")["items"]
    skipping = {it["group_name"] for it in troubled if it["skipped"]}
    assert {"truncated", "began-at-0"} & skipping == {"truncated"}
    for path in ("groups", "topic/truncated"):
        assert "may have skipped records" in restarts.page(f"/-/cursus/a/{path}")


@pytest.mark.slow
def test_a_pause_beyond_the_retention_is_named_first(tmp_path):
    """Retention has long passed the loss, and the idle topic has a pause of the same length."""
    world = World(tmp_path / "data", pause=3600)
    topics = {"a-healthy": "orders", "b-idle": "retries", "c-short": "orders", "d-stood": "orders"}
    for topic in ("orders", "retries"):
        world.create(topic)
        world.storage.alter_topic(topic, {"retention_hours": 48, "retention_bytes": 0})
    for group, topic in topics.items():
        world.register(group, topic)

    def work(rounds, *absent):
        for _ in range(rounds):
            for topic in {topics[it] for it in topics.keys() - absent}:
                world.send(topic, 0, 4)
            for group in sorted(topics.keys() - absent):
                world.read(group, 0, 1000)
        for topic in ("orders", "retries"):
            world.retain(topic, 0)

    work(5)
    work(4, "b-idle", "c-short", "d-stood")
    work(60, "b-idle", "d-stood")
    work(25)
    lost = set(range(world.logs["orders"][0][1])) - world.live["d-stood"].got[0]
    assert min(lost) == 20
    inspect_db.build(world.close(), tmp_path / "a.db")
    site = Site({"a": tmp_path / "a.db"})
    first, *others = site.json("/a/query-never_received.json?_shape=array")
    assert (first["group_name"], first["certainty"]) == ("d-stood", "unknown")
    assert first["stood_still_hours"] > 48
    assert "the retention of 48 hours" in first["pause"]
    assert first["first_offset"] <= min(lost) <= max(lost) <= first["last_offset"]
    assert {it["stood_still_hours"] for it in others} == {None}
    assert {it["group_name"] for it in others} == set(topics)
    for group in topics:
        text = text_of(site.page(f"/-/cursus/a/group/{group}"))
        assert ("The group stood still at 20 from" in text) == (group == "d-stood")
        assert group != "d-stood" or "show none" not in text
