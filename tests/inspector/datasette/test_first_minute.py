"""The first pages lead to the answers, and the answers leave nothing out."""

import html
import re
import shutil

import httpx
import pytest
from support import database_help as help_
from support.blockers import with_many_blockers
from support.browse_help import AMPLE_TIME_MS, Site, site

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.datasette import server
from inspect_db.schema import schema_objects

HOME = "/-/cursus/a"
CASE = "offset-goes-backwards"
SETTINGS = {
    "partitions": 1,
    "auth_policy": "acl",
    "read_acl": ["audit", "<b>"],
    "write_acl": ["shop"],
    "retention_hours": 37,
    "retention_bytes": 4096,
    "partitioner": "round_robin",
    "idempotent": True,
    "replication_factor": 2,
}


def words(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


def headings(page):
    return re.findall(r'<th [^>]*data-column="(\w+)"', page)


def served(logs):
    inspect_db.build(logs, logs.with_name("a.db"))
    return Site({"a": logs.with_name("a.db")}, {"a": logs})


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """Billing read 70 orders, was deleted, and read 100. The log that mail had read is lost."""
    logs = tmp_path_factory.mktemp("shop") / "logs"
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        storage.create_topic("private", SETTINGS)
        for topic, group, count, read in (("orders", "billing", 100, 70), ("news", "mail", 20, 10)):
            storage.create_topic(topic, {"partitions": 1})
            storage.publish(topic, 0, [Record(payload=b"x")] * count)
            storage.register_group(group, topic, 1)
            storage.commit_offsets(group, topic, {0: read})
        storage.delete_group("billing")
        storage.register_group("billing", "orders", 1)
        storage.commit_offsets("billing", "orders", {0: 100})
    for path in (logs / "news").iterdir():
        path.unlink()
    for name in ("orders copy", "orders.bak"):
        shutil.copytree(logs / "orders", logs / name)
    return served(logs)


@pytest.mark.slow
@pytest.mark.parametrize("base", ["/", "/cursus/"])
def test_the_root_of_the_server_leads_to_the_overview(base, monkeypatch):
    monkeypatch.setattr(server, "TIME_LIMIT_MS", AMPLE_TIME_MS)
    own = site(CASE)
    application = server.make_application(server.instance(str(help_.database_of(CASE)), None, base))
    client = httpx.AsyncClient(transport=httpx.ASGITransport(application), base_url="http://a")
    assert own.run(client.get(base)).headers["location"] == f"{base}-/cursus/broker"
    assert list(own.run(client.get(f"{base}.json")).json()) == ["broker"]


@pytest.mark.slow
def test_the_root_of_another_datasette_links_to_each_overview_that_the_user_may_see():
    paths = dict.fromkeys("abc", help_.database_of(CASE))
    page = Site(paths, metadata={"databases": {"c": {"allow": False}}}).page("/")
    assert re.findall(r'href="([^"]*)">Overview of', page) == ["/-/cursus/a", "/-/cursus/b"]


@pytest.mark.slow
def test_the_list_of_tables_has_each_once_and_begins_with_committed_records(shop):
    page = shop.page("/a")
    listed = re.findall(r'<li><span><a href="/a/(\w+)">.*?</span> <span>(.*?)</span>', page)
    assert sorted(name for name, _ in listed) == sorted(schema_objects())
    assert all(line.endswith(".") and "`" not in line for _, line in listed)
    assert [name for name, _ in listed[:3]] == ["committed_records", "group_lives", "consumer_lag"]
    shown, _, folded = page.partition('<details class="cursus-empty">')
    assert '"/a/query-unread"' in shown.partition("Start here")[2]
    assert ">0 rows" not in shown
    assert all(f'href="/a/{name}"' in folded for name in ("staged_records", "aggregates"))
    sql = html.unescape(re.search(r'name="sql">([^<]*)', page)[1])
    epochs = [row[:3] for row in shop.rows("a", sql)]
    assert epochs == [["billing", "orders", 1], ["billing", "orders", 3], ["mail", "news", 1]]


@pytest.mark.slow
def test_the_page_of_a_table_begins_with_its_main_columns(shop):
    page = shop.page("/a/offset_revisions")
    assert headings(page)[:3] == ["group_name", "topic", "partition"]
    offsets = re.findall(r'<td class="col-committed_offset[^>]*>(\d+)', page)
    assert sorted(map(int, offsets)) == [10, 70, 100]
    assert "`" not in page.partition('class="wrapped-sql"')[0]
    assert headings(shop.page("/a/topics/orders"))[:2] == ["topic", "state"]


def test_a_named_query_has_its_title_and_its_name(shop):
    page = shop.page("/a/query-topic_drift")
    assert "<title>Manifest and directories – a</title>" in page
    assert "inspect-db query DATABASE topic_drift" in page


def test_a_group_that_began_again_says_so_although_it_committed_more(shop):
    page = shop.page(f"{HOME}/group/billing")
    assert "orders / 0 began again 70 100 at most 70 Revision 1 of epoch 3" in words(page)
    assert "Epoch 3 (created again once)" in words(page)
    assert page.count("<title>The group began again in epoch 3</title>") == 1
    assert "began again" not in shop.page(f"{HOME}/group/mail")


def test_the_commit_axis_has_no_times(shop):
    page = shop.page(f"{HOME}/group/billing?axis=commits")
    assert re.findall(r'<text class="(?:first|last)"[^>]*>([^<]*)', page) == [
        *("first commit", "last commit")
    ]


@pytest.mark.parametrize("path", ["topic/news", "inventory"])
def test_a_missing_partition_has_a_row(shop, path):
    assert re.search("Partition 0 (– )*log missing", words(shop.page(f"{HOME}/{path}")))


def test_the_table_of_lags_warns_about_a_lost_partition(shop):
    assert 'The lag of group "mail" is unknown' in words(shop.page("/a/consumer_lag"))


def test_the_overview_states_an_unknown_loss_once(shop):
    assert "may be lost" not in words(shop.page(HOME)).partition("Data loss after")[2]


def test_a_copied_directory_is_not_called_harmless(shop):
    ((advice,),) = shop.rows("a", "select action from findings where path = 'orders copy'")
    assert "keep it, because its records may exist nowhere else" in advice


def test_the_page_of_a_topic_has_every_setting(shop):
    shown = words(shop.page(f"{HOME}/topic/private")).partition("Settings ")[2]
    assert shown.startswith(
        "Access policy acl only the listed principals have access Read ACL audit , <b> "
        "Write ACL shop Retention 37 hours, 4.0 KiB per partition Idempotence required "
        "Partitioner round_robin Replication factor 2 "
        "Other settings Declared partitions 1 Cleanup delete Event sourcing off "
        "Min. in-sync replicas not set Lifecycle epoch Epoch 1, never truncated Revision 1"
    )
    # A new column of `topics` must be on the page too.
    definition = shop.json(f"{HOME}/topic/private.json")["definition"]
    counts = {"topic", "segments", "partitions"}
    assert schema_objects()["topics"].columns.keys() - definition.keys() == counts


def test_the_inventory_and_the_search_name_a_folder_that_was_not_read(shop):
    for path in ("inventory", "search?q=nothing"):
        assert shop.page(f"{HOME}/{path}").count("orders copy") == 1
    assert shop.json(f"{HOME}/search.json?q=nothing")["complete"] is False


def test_no_page_gives_a_lag_of_0_for_a_lost_partition(shop):
    assert "mail partition lost news 1 unknown" in words(shop.page(f"{HOME}/groups?only=troubled"))
    group = words(shop.page(f"{HOME}/group/mail"))
    assert "Lag unknown" in group
    assert "news / 0 – 10 – unknown no log" in group
    assert "mail 10 unknown" in words(shop.page(f"{HOME}/topic/news/0"))
    assert "No group is behind the end" not in shop.page(HOME)


def test_the_pages_agree_that_a_copy_may_be_deleted(shop):
    for path in ("", "/findings", "/inventory", "/directory/orders~2Ebak", "/topic/orders~2Ebak"):
        page = shop.page(HOME + path)
        assert "only a copy" in page
        assert "Do not delete" not in page


@pytest.mark.slow
def test_a_harmless_torn_tail_is_not_called_damage():
    for name, topic, badge in (
        ("zero-tail-of-three-bytes", "orders", '"badge warn">torn tail'),
        ("damaged-cut-at-4096", "visits", '"badge bad">damaged'),
    ):
        for path in ("/topics", "/inventory", f"/topic/{topic}", f"/topic/{topic}/0"):
            page = site(name).page(f"/-/cursus/{name}{path}")
            assert set(re.findall('"badge warn">torn tail|"badge bad">damaged', page)) == {badge}


@pytest.mark.slow
def test_the_overview_names_every_kind_that_prevents_startup(tmp_path):
    own = served(with_many_blockers(tmp_path / "logs"))
    sql = "select distinct meaning from findings join finding_codes using (code) "
    blockers = own.rows("a", f"{sql} where findings.effect = 'refuses' and finding_id > 1")
    assert len(blockers) > 4
    page = html.unescape(own.page(HOME))
    assert [text for (text,) in blockers if text not in page] == []
