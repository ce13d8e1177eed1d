"""The search box, the timeline and the staged records, against what the applications have sent."""

import html
import json
import re
from collections import Counter
from urllib.parse import urlencode

import httpx
import pytest
from support import database_help as help_
from support.browse_help import SERVE, Site, site
from support.served import environment_of, free_port, running
from support.stored_databases import unpack_release
from support.timed_stores import TimedStore

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.runtime import Settings
from cursus.formats.metadata import journal as transaction_journal
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings
from inspect_db import load
from inspect_db.pages.records import search

SHOP = "shop-killed"
HOME = f"/-/cursus/{SHOP}"
TRUTH = json.loads((help_.ROOT / SHOP / "expected.json").read_text("utf-8"))
ABORTED = "checkout-00"
STAGED = [item["key"] for item in TRUTH["transactions"][ABORTED]["staged_messages"]]
ODD = "<b>\"x\" & 'y'</b>"


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    """Three orders that two groups have read in part, and an orphan."""
    logs = tmp_path_factory.mktemp("search") / "logs"
    city = json.dumps({"city": "Köln"}).encode()
    with BlockingRuntime.start(str(logs), Settings(LogSettings(log_index_size_bytes=1024))) as run:
        run.storage.create_topic("orders", {"partitions": 1})
        sent = [(b"a", city), (b"b", b"refund of a"), (ODD.encode(), ODD.encode())]
        run.storage.publish("orders", 0, [Record(key=key, payload=it) for key, it in sent])
        for group, offset in {"ahead": 2, "behind": 1, "idle": None}.items():
            run.storage.register_group(group, "orders", 1)
            if offset:
                run.storage.commit_offsets(group, "orders", {0: offset})
        manifest = (logs / layout.MANIFEST).read_bytes()
        run.storage.create_topic("left", {"partitions": 1})
        run.storage.publish("left", 0, [Record(key=b"b", payload=city)])
    (logs / layout.MANIFEST).write_bytes(manifest)
    load.build(str(logs), str(logs.parent / "a.db"), load.BuildOptions(0))
    return Site({"a": logs.parent / "a.db", "bare": logs.parent / "a.db"}, {"a": logs})


def found(own, database, text):
    return own.json(f"/-/cursus/{database}/search.json?{urlencode({'q': text})}")


def words(text):
    return " ".join(html.unescape(re.sub("<[^>]+>", " ", text)).split())


# -- search -----------------------------------------------------------------------------------


def test_a_hit_says_which_groups_have_passed_it(small):
    answer = found(small, "a", "b")
    hit = answer["logs"][0]
    assert (hit["record_offset"], hit["matches"], hit["payload"]) == (1, ["key"], "refund of a")
    assert [it["group_name"] for it in hit["groups"]["passed"]] == ["ahead"]
    assert [it["group_name"] for it in hit["groups"]["not_passed"]] == ["behind", "idle"]
    assert [(it["topic"], it["record_offset"]) for it in answer["orphans"]] == [("left", 0)]
    assert answer["complete"]
    text = small.page("/-/cursus/a/search?q=b")
    assert f'href="/-/cursus/a/record/{hit["file_id"]}/{hit["position"]}"' in text
    assert "ahead not by behind , idle" in words(text)


@pytest.mark.slow
def test_only_a_group_that_may_have_started_later_gets_a_remark(tmp_path):
    store = TimedStore(tmp_path / "logs")
    with store.running() as storage:
        store.write(0, 5, key=b"k")
        # The second of each registration, and the second and offset of the first commit.
        starts = {"latest": (10, 10, 5), "quick": (20, 20, 3), "slow": (30, 50, 5)}
        for group, (store.second, second, offset) in starts.items():
            storage.register_group(group, "orders", 2)
            store.second = second
            storage.commit_offsets(group, "orders", {0: offset})
        storage.register_group("waiting", "orders", 2)
        store.write(52, 1, key=b"k")
        for group in (*starts, "waiting"):
            storage.commit_offsets(group, "orders", {0: 6})
    load.build(str(store.log_dir), str(tmp_path / "a.db"), load.BuildOptions(0, payload_bytes=9))
    denied = {"b": {"tables": {"lifecycle_records": {"allow": False}}}}
    own = Site(dict.fromkeys("ab", tmp_path / "a.db"), metadata={"databases": denied})
    remarks = [
        [it["group_name"] for it in hit["groups"]["passed"] if it["start"]]
        for hit in found(own, "a", "k")["logs"]
    ]
    assert remarks == [["latest"]] * 5 + [[]]
    assert words(own.page("/-/cursus/a/search?q=k")).count("latest : read at once, or") == 5
    assert "started after it" not in own.page("/-/cursus/b/search?q=k")
    assert "compaction" not in own.page("/-/cursus/a/search?q=absent")


@pytest.mark.slow
def test_compaction_leaves_the_start_of_a_later_group_unknown(tmp_path):
    store = TimedStore(tmp_path / "logs")
    with store.running() as storage:
        store.write(0, key=b"k")
        store.second = 10
        storage.register_group("late", "orders", 2)
        for offset in range(1, 5):
            storage.commit_offsets("late", "orders", {0: offset})
            store.write(store.second + 1, key=b"k")
        for partition in range(4):
            storage.partition(layout.INTERNAL_TOPIC, partition).roll()
            storage.compact(layout.INTERNAL_TOPIC, partition)
    load.build(str(store.log_dir), str(tmp_path / "a.db"), load.BuildOptions(0, payload_bytes=999))
    own = Site({"a": tmp_path / "a.db"})
    starts = [it["start"] for hit in found(own, "a", "k")["logs"] for it in hit["groups"]["passed"]]
    assert starts == ["unknown", None, None, None]
    assert own.page("/-/cursus/a/search?q=absent").count("compaction") == 1


def test_a_text_is_found_although_json_has_escaped_it(small):
    answer = found(small, "a", "Köln")
    assert [it["topic"] for it in answer["logs"] + answer["orphans"]] == ["orders", "left"]
    assert "<mark>" in small.page("/-/cursus/a/search?q=K%C3%B6ln")


@pytest.mark.slow
def test_the_filter_of_a_table_warns_about_escaped_letters(tmp_path):
    load.build(
        str(help_.log_dir("small-healthy")),
        str(tmp_path / "a.db"),
        load.BuildOptions(0, payload_bytes=65535),
    )
    own, address = Site({"a": tmp_path / "a.db"}), "/a/committed_records?payload__contains="
    assert re.search(
        'role="note">[^<]*<a href="/a/query-payload_search">', own.page(address + "K%C3%B6ln")
    )


def test_the_text_of_users_stays_text(small):
    assert found(small, "a", ODD)["logs"][0]["matches"] == ["key", "text"]
    for page in (f"search?{urlencode({'q': ODD})}", f"timeline?{urlencode({'who': ODD})}"):
        text = small.get(f"/-/cursus/a/{page}").text
        assert "<b>" not in text
        assert ODD in map(html.unescape, re.findall(r'value="([^"]*)"', text))


@pytest.mark.slow
@pytest.mark.parametrize("typed", ["%FF", "%00", "%5Cxff", "%20", "%E2%80%AE", "a" * 5000, ""])
def test_any_input_gets_an_answer(small, typed):
    for page in ("search?q=", "search.json?q="):
        small.page(f"/-/cursus/a/{page}{typed}")
    for field in ("since", "who", "topic", "skip"):
        assert small.get(f"/-/cursus/a/timeline?{field}={typed}").status_code in {200, 400}


def test_only_a_whole_search_says_that_there_is_no_record(small):
    assert "No readable record has" in small.page("/-/cursus/a/search?q=nowhere")
    text = words(small.page("/-/cursus/bare/search?q=refund"))
    assert "the search is incomplete" in text
    assert "Payloads in the logs were not searched" in text
    assert found(small, "bare", "b")["logs_total"] == 1


def test_a_search_that_stops_says_so(monkeypatch):
    monkeypatch.setattr(search, "MAX_HITS", 30)
    answer = found(site(SHOP), SHOP, "e")
    assert not answer["complete"]
    assert any("stopped" in note for note in answer["notes"])


@pytest.mark.slow
def test_each_aborted_record_is_found_and_opens_its_frame():
    own = site(SHOP)
    for key in STAGED:
        (hit,) = (it for it in found(own, SHOP, key)["journal"] if it["key"] == key)
        assert (hit["transactional_id"], hit["outcome"]) == (ABORTED, "aborted")
    section = own.page(f"{HOME}/search?q={key}").partition('id="journal"')[2]
    frame = own.page(html.unescape(re.search(r'href="([^"]+)"', section)[1]))
    assert key in frame.partition("<tbody>")[2].partition("</tr>")[0]


def test_the_page_of_a_transaction_has_its_staged_records():
    items = site(SHOP).json(f"{HOME}/transaction/{ABORTED}.json")["staged"]["items"]
    assert [it["key"] for it in items[: len(STAGED)]] == STAGED[::-1]
    assert all(len(it["payload"].encode()) == min(it["payload_bytes"], 1024) for it in items)


@pytest.mark.slow
@pytest.mark.parametrize("evidence", [False, True])
def test_a_user_who_may_not_view_records_sees_no_staged_record(evidence):
    own = Site({"a": help_.database_of(SHOP)})
    pages = [f"transaction/{ABORTED}", f"transaction/{ABORTED}.json", f"search?q={STAGED[0]}"]
    assert all(ABORTED in own.page(f"/-/cursus/a/{it}") for it in pages)
    rules = {"allow_sql": False, "tables": {"records": {"allow": False}}}
    if evidence:
        rules["plugins"] = {"cursus-storage": {"evidence": str(help_.log_dir(SHOP))}}
    own = Site({"a": help_.database_of(SHOP)}, metadata={"databases": {"a": rules}})
    answers = [own.get(f"/-/cursus/a/{it}") for it in [*pages, "timeline"]]
    history = 403 if evidence else 200
    assert [it.status_code for it in answers] == [history, history, 403, 200]
    assert not [key for key in STAGED[1:] for it in answers if key in it.text]


# -- timeline ---------------------------------------------------------------------------------


def events(query):
    address, items = f"{HOME}/timeline.json?{urlencode(query)}", []
    while True:
        answer = site(SHOP).json(address)
        items += answer["items"]
        if answer["next"] is None:
            return items
        address = f"{HOME}/timeline.json?{urlencode(query | answer['next'])}"


@pytest.mark.slow
def test_the_pages_of_the_timeline_have_each_event_and_file_once():
    items = events({"files": "on"})
    kinds = Counter(it["event"].partition("_")[0] for it in items)
    files = sum(path.is_file() for path in help_.log_dir(SHOP).rglob("*"))
    assert kinds == {"offset": 508, "group": 32, "transaction": 198, "file": files}
    assert len({(it["file_id"], it["position"]) for it in items}) == len(items)
    assert [it["at"] for it in items] == sorted((it["at"] for it in items), reverse=True)
    assert "copying" in site(SHOP).page(f"{HOME}/timeline?files=on")


def test_the_timeline_takes_a_span_a_name_and_a_topic():
    own = events({"who": "archiver"})
    assert {it["who"] for it in own} == {"archiver"}
    known = TRUTH["consumer_groups"]["archiver"]["committed"]["orders"]
    assert all(known[str(it["partition"])] == it["committed_offset"] for it in own[0]["offsets"])
    assert events({"who": "archiver", "since": own[3]["at"], "until": own[1]["at"]}) == own[1:4]
    minute = own[3]["at"][:16]
    later = [it for it in own if it["at"] >= minute]
    assert events({"who": "archiver", "since": minute.replace("T", " ")}) == later
    assert events({"who": "archiver", "topic": "payments"}) == []


def test_a_mistake_keeps_the_form():
    answer = site(SHOP).get(f"{HOME}/timeline?who=archiverr&topic=orders")
    assert answer.status_code == 400
    assert "did you mean 'archiver'" in words(answer.text)
    assert 'value="orders"' in answer.text


@pytest.mark.slow
def test_an_initialisation_is_not_called_an_abort():
    data, states = (help_.log_dir(SHOP) / layout.JOURNAL).read_bytes(), []
    while data:
        end = 4 + int.from_bytes(data[:4], "big")
        states.append(transaction_journal.decode(data[4:end]).transaction)
        data = data[end + 4 :]
    own = [it for it in states if it.id == ABORTED and it.state == "aborted"]
    begun = sum(it.ready for it in own)
    assert begun
    text = words(site(SHOP).page(f"{HOME}/timeline?who={ABORTED}"))
    assert text.count("Producer initialised") == begun
    assert text.count("Transaction aborted") == len(own) - begun
    assert not re.search("transaction (aborted|committed|open)", text)
    assert words(site(SHOP).page(f"{HOME}/transaction/{ABORTED}")).count("initialised") == begun
    assert site(SHOP).page(f"/{SHOP}/events?who={ABORTED}").count("(initialisation)") == begun


# -- other databases and servers --------------------------------------------------------------


def test_a_database_of_an_earlier_release_says_what_it_lacks():
    path = unpack_release("0.4.0") / "directory.db"
    own, ((name,), *_) = (
        Site({"a": path}),
        help_.rows(path, "select * from (select transactional_id from transactions)"),
    )
    lack = own.json(f"/-/cursus/a/transaction/{name}.json")["staged"]["reason"]
    answer = found(own, "a", "nothing")
    assert not answer["complete"]
    assert lack in answer["notes"]
    assert own.json("/-/cursus/a/timeline.json")["items"]


@pytest.mark.full_size
@pytest.mark.parametrize("release", ["0.65", "1.0"])
def test_the_search_box_of_any_page_works_behind_a_prefix(release, tmp_path):
    port = free_port()
    command = [*SERVE, help_.database_of(SHOP), "--port", port]
    command += ["--host", "127.0.0.1", "--base-url", "/x/", "--evidence", help_.log_dir(SHOP)]
    with (
        running(command, port, tmp_path / "log", environment_of(release)) as root,
        httpx.Client(base_url=root, timeout=60, trust_env=False) as client,
    ):
        for page in ("/x/broker/files", "/x/broker/query-timeline", "/x/-/cursus/broker/timeline"):
            action = re.search(r'action="([^"]+)"[^>]*role="search"', client.get(page).text)[1]
            text = client.get(action, params={"q": STAGED[0]}).text
            assert "only in the journal" in text
        for link in set(re.findall(r'href="([^"#]+)', text)):
            assert link.startswith("/x/")
            assert client.get(html.unescape(link)).status_code == 200, link
