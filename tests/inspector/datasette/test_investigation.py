"""Lists, pictures, records, transactions and downloads, against the ground truth of fixtures."""

import csv
import io
import json
import operator
import re
import shutil
import sqlite3
import subprocess
import sys
from datetime import datetime

import pytest
from support import database_help as help_
from support import later_storage
from support.browse_help import Site, site
from support.stored_databases import SCHEMAS
from support.stored_databases import stored_database as released

from cursus.formats.record import decode
from inspect_db import load
from inspect_db.datasette import filters, urls
from inspect_db.datasette.charts import axes, offset_chart
from inspect_db.pages.consumers import offset_history
from inspect_db.pages.records import record_list
from inspect_db.schema import read_sql_script

SHOP = "shop-killed"
TRUTH = json.loads((help_.ROOT / SHOP / "expected.json").read_text("utf-8"))


def page(path, name=SHOP):
    return site(name).page(f"/-/cursus/{name}/{path}")


def document(path, name=SHOP):
    address, mark, query = path.partition("?")
    return json.loads(page(f"{address}.json{mark}{query}", name))


def stored(topic, partition):
    """The records in the files of a partition without damage."""
    for log in sorted(help_.log_dir(SHOP).glob(f"{topic}/partition_{partition}_segment_*.log")):
        data = log.read_bytes()
        while data:
            end = 4 + int.from_bytes(data[:4], "big")
            yield decode(data[4:end])
            data = data[end:]


def changed(tmp_path, name, sql):
    """A site for the database of a fixture, after ``sql`` has changed it."""
    connection = sqlite3.connect(shutil.copy(help_.database_of(name), tmp_path / "b.db"))
    connection.executescript(f"{sql}; {read_sql_script('load', 'totals.sql')}")
    connection.close()
    return Site({"b": tmp_path / "b.db"})


# -- pictures ---------------------------------------------------------------------------------


def offset_at(image, y):
    """Read an offset from the chart as a person would, by the highest label of its axis."""
    highest = int(re.findall(r'<text x="100%"[^>]*>([\d,]+)<', image)[-1].replace(",", ""))
    return pytest.approx(
        highest * (offset_chart.BOTTOM - float(y)) / (offset_chart.BOTTOM - axes.TOP),
        abs=highest / 3000,
    )


@pytest.mark.slow
@pytest.mark.parametrize("group", ["loyalty", "archiver", "ab-tests", "session-counter"])
def test_each_line_of_the_chart_ends_at_the_committed_offset(group):
    known, text = TRUTH["consumer_groups"][group], page(f"group/{group}")
    ends = dict(re.findall(r'class="series s(\d)" d="[^"]*[V ]([\d.]+)h[\d.]+"', text))
    assert known["committed"][known["topic"]] == {n: offset_at(text, y) for n, y in ends.items()}
    assert re.findall(r"<title>epoch (\d+): current", text) == [str(known["epoch"])]
    assert 'class="rejected"' not in text


def test_a_band_reaches_from_the_registration_to_the_tombstone():
    own = [
        json.loads(record.payload)
        for partition in range(5)
        for record in stored("__consumer_offsets", partition)
        if b'"loyalty"' in record.payload
    ]
    times = sorted(datetime.fromisoformat(item["timestamp"]) for item in own)
    lives = sorted(
        datetime.fromisoformat(it["timestamp"]) for it in own if it["type"] != "offset_snapshot"
    )
    end = datetime.fromisoformat(site(SHOP).rows(SHOP, "select max(at) from events")[0][0])
    wanted = [2 + 96 * ((at - times[0]) / (end - times[0])) for at in (*lives, end)]
    bands = re.findall(r'band \w+" x="([\d.]+)%" width="([\d.]+)%', page("group/loyalty?axis=time"))
    edges = [edge for x, width in bands for edge in (float(x), float(x) + float(width))]
    assert edges == pytest.approx(wanted, abs=0.02)


@pytest.mark.parametrize("samples", [160, 1])
def test_a_rejected_revision_has_rings_at_its_offsets(monkeypatch, samples):
    monkeypatch.setattr(offset_history, "SAMPLES", samples)
    text = page("group/dispatch", "offset-goes-backwards")
    (mark,) = re.findall(r'<a class="rejected" href="[^"]+/1126">(.*?)</a>', text)
    assert "Revision 3 of shipments is rejected" in mark
    assert [offset_at(text, y) for y in re.findall(r'cy="([\d.]+)"', mark)] == [20, 12]
    assert ("a sample of the commits" in text) == (samples == 1)


def test_the_marks_of_a_partition_are_at_the_true_offsets():
    known, text = TRUTH["topics"]["orders"]["partitions"][1], page("topic/orders/1")

    def offsets(shape):
        positions = re.findall(rf'class="{shape}" x1?="([\d.]+)"', text)
        return [round(float(x) * known["log_end"] / 1000) for x in positions]

    assert offsets(r"segment \w+") == [item["first_offset"] for item in known["segments"]]
    assert offsets("mark hwm") == [known["hwm_checkpoint"]]
    assert offsets("mark end") == [known["log_end"]]
    groups = TRUTH["consumer_groups"].values()
    commits = {
        it["committed"]["orders"]["1"] for it in groups if "orders" in it.get("committed", ())
    }
    assert offsets("mark commit") == sorted(commits)


def test_the_bars_of_the_inventory_have_the_true_sizes_and_ranges():
    parts = TRUTH["topics"]["payments"]["partitions"]
    most = max(sum(item["bytes"] for item in part["segments"]) for part in parts)
    high = max(part["log_end"] for part in parts)
    rows = re.findall(r'(?s)<tr class="leaf">.*?</tr>', page("inventory?q=payments"))
    segments = [item for part in parts for item in part["segments"]]
    for row, item in zip(rows, segments, strict=True):
        drawn = [float(share) for share in re.findall(r'(?:x|width)="([\d.]+)%"', row)]
        count = item["last_offset"] + 1 - item["first_offset"]
        shares = [item["first_offset"] / high, count / high, 0, item["bytes"] / most]
        assert drawn == pytest.approx([100 * share for share in shares], abs=0.06)
        assert f'title="{item["bytes"]:,} bytes"' in row


# -- lists ------------------------------------------------------------------------------------


def test_groups_are_sorted_by_their_true_lag_and_filtered():
    ends = [part["log_end"] for part in TRUTH["topics"]["clickstream"]["partitions"]]
    lag = {
        name: sum(ends) - sum(known["committed"]["clickstream"].values())
        for name, known in TRUTH["consumer_groups"].items()
        if known.get("topic") == "clickstream"
    }
    for query, reverse in (("", True), ("&sort=lag", False)):
        groups = document(f"groups?q=CLICK{query}")["items"]
        assert [(it["group_name"], it["lag"]) for it in groups] == sorted(
            lag.items(), key=lambda item: item[1], reverse=reverse
        )
    assert document("groups?only=deleted")["items_total"] == TRUTH["totals"]["deleted_groups"]
    (topic,) = document("topics?q=click")["items"]
    assert topic["lag"] == max(lag.values())


@pytest.mark.parametrize(
    "path",
    [
        *("groups?sort=1", "topics?only=x", "groups?page=-1", "group/mailer?axis=x"),
        *("topic/orders/0/records?offset=1e9", "topic/orders/0/records?as=pdf"),
    ],
)
def test_a_wrong_choice_is_refused_in_words(path):
    answer = site(SHOP).get(f"/-/cursus/{SHOP}/{path}")
    assert (answer.status_code, " must be " in answer.text) == (400, True)


@pytest.mark.parametrize(
    ("path", "meant"),
    [
        ("group/miler", "mailer"),
        ("topic/Order", "orders"),
        ("topic/orders/9", "orders / 3"),
        ("transaction/setle-1", "settle-1"),
        ("topic/carts/1/aggregate/cart-0010", "cart-0010"),
        ("grops", "Groups"),
    ],
)
def test_a_page_that_is_not_found_offers_the_nearest_names(path, meant):
    answer = site(SHOP).get(f"/-/cursus/{SHOP}/{path}.json")
    assert (answer.status_code, meant in answer.json()["nearest"]) == (404, True)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "/topics", "/topics/orders", "/query-unread", "/topcs"])
def test_the_pages_of_datasette_have_the_navigation_bar(path):
    assert f'href="/-/cursus/{SHOP}/inventory"' in site(SHOP).get(f"/{SHOP}{path}").text


# -- lost offsets -----------------------------------------------------------------------------


def test_deliberate_losses_are_told_apart_from_unexplained_ones(tmp_path):
    sql = "select distinct group_name, cause from offset_losses"
    causes = dict(help_.rows(help_.database_of(SHOP), sql))
    assert causes.pop("session-counter") == "topic_truncated"  # only its topic has epoch 2
    assert set(causes.values()) == {"group_deleted"}
    assert help_.rows(help_.database_of("offset-goes-backwards"), sql) == [
        ("dispatch", "moved_back")
    ]
    own = changed(
        tmp_path,
        SHOP,
        "update offset_losses set epoch_after = 2 where group_name = 'billing';"
        "update topics set lifecycle_epoch = iif(topic = 'orders', 2, 1), marker_epoch = null;"
        "update partitions set log_end = 9 where topic = 'sessions'",
    )
    causes = dict(own.rows("b", sql))
    assert (causes["billing"], causes["session-counter"]) == ("unexplained", "topic_recreated")
    assert causes["loyalty"] == "group_deleted", "other groups of its topic are older"


# -- records, transactions and aggregates -----------------------------------------------------


def listed(query):
    """The records of all pages of a list."""
    listing = document(f"topic/inventory/0/records?{query}")
    while True:
        yield from listing["items"]
        if listing["next"] is None:
            return
        place = "file={file_id}&position={position}".format(**listing["next"])
        listing = document(f"topic/inventory/0/records?{query}&{place}")


@pytest.mark.parametrize(
    ("order", "step", "is_listed"),
    [("order=oldest", 1, operator.ge), ("order=newest", -1, operator.le)],
)
def test_records_are_listed_from_an_offset_and_by_key(monkeypatch, order, step, is_listed):
    known = list(stored("inventory", 0))[::step]
    assert len(known) < max(record.offset for record in known), "compaction has left gaps"
    for offset in (0, known[3].offset + 1, known[400].offset, known[-3].offset - 1, 2**64 - 1):
        wanted = [it for it in known if is_listed(it.offset, offset)]
        records = document(f"topic/inventory/0/records?{order}&offset={offset}")["items"]
        assert [
            (it["record_offset"], it["payload"].encode("utf-8", "surrogateescape"))
            for it in records
        ] == [(it.offset, it.payload[:1024]) for it in wanted[:25]]
    monkeypatch.setattr(record_list, "MAX_SEARCHED", 100)
    key = next(record.key for record in known[400:] if record.key)
    assert [it["record_offset"] for it in listed(f"{order}&key={key.decode()}")] == [
        record.offset for record in known if record.key == key
    ]


def test_payloads_are_cut_and_need_the_evidence():
    large = next(record for record in stored("orders", 0) if len(record.payload) > 2000)
    path = f"topic/orders/0/records?offset={large.offset}&as=hex"
    left = len(large.payload) - 1024
    assert f'{large.payload[:1024].hex(" ")}</span> <span class="quiet">… {left:,} ' in page(path)
    text = Site({SHOP: help_.database_of(SHOP)}).page(f"/-/cursus/{SHOP}/{path}")
    assert 'class="payload"' not in text
    assert "--evidence" in text


@pytest.mark.parametrize(
    ("form", "payload", "shown"),
    [
        ("json", '{"a":"<"}', "{\n  &#34;a&#34;: &#34;&lt;&#34;\n}"),
        ("text", "\udcff\n", "\\xff\\n"),
        ("auto", "\udcffa", "ff 61"),
    ],
)
def test_the_forms_of_a_payload(form, payload, shown):
    item = {"payload": payload, "payload_bytes": len(payload)}
    assert str(filters.render_payload(item, form)) == f'<span class="payload">{shown}</span>'


def test_a_transaction_has_its_frames_and_what_it_blocks():
    transaction = document("transaction/settle-1")
    assert transaction["frames"][0]["state"] == "committing"
    written = {
        (topic, record.offset, record.payload.decode())
        for topic in ("orders", "payments")
        for record in stored(topic, 1)
        if record.transactional_id == b"settle-1"
    }
    staged = {it["topic"]: it["payload"] for it in transaction["frames"][0]["content"]["records"]}
    blocked = {
        (it["topic"], it["first_offset"], staged[it["topic"]]) for it in transaction["blocking"]
    }
    assert blocked == written != set()
    assert document("transaction/checkout-01")["blocking"] == []


def test_an_aggregate_has_its_events_and_snapshots():
    known = TRUTH["topics"]["carts"]["partitions"][0]
    aggregate = document("topic/carts/0/aggregate/cart-0031")
    versions = [item["aggregate_version"] for item in aggregate["events"]["items"]]
    assert versions == list(range(known["streams"]["cart-0031"], 0, -1))
    newest = aggregate["snapshots"][0]
    assert known["latest_snapshots"]["cart-0031"] == {
        "version": newest["version"],
        "payload_bytes": len(newest["payload"].encode()),
    }
    assert json.loads(newest["payload"])


# -- downloads and hostile names --------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("report", "command", "name"),
    [
        ("consumer-records", "consumer-metadata", "offset-goes-backwards"),
        ("orphans", "orphan", "orphan-with-a-checkpoint"),
    ],
)
def test_a_report_is_what_cursus_storage_prints(report, command, name):
    main = "import sys; from cursus.cli.storage import main; sys.exit(main())"
    words = [sys.executable, "-c", main, command, "inspect", "--log-dir", help_.log_dir(name)]
    printed = subprocess.run(words, capture_output=True, text=True, check=False).stdout
    assert page(f"{report}.json", name) == printed


@pytest.mark.slow
def test_csv_files_have_no_formulas_and_no_control_characters(tmp_path):
    own = changed(tmp_path, SHOP, "update files set path = '=1+1' || char(27, 10) || file_id")
    labelled = own.page("/b/segments.csv?_labels=on&_stream=on&_size=3")
    rows = list(csv.DictReader(io.StringIO(labelled)))
    assert len(rows) == help_.rows(tmp_path / "b.db", "select count(*) from segments")[0][0]
    assert all(row["file_id_label"] == f"'=1+1\\x1b\\n{row['file_id']}" for row in rows)
    answer = own.get("/b.csv", params={"sql": """select -5 as "@a", '-x', 'a,"b"', null"""})
    header, row = csv.reader(io.StringIO(answer.text))
    assert (header[0], row) == ("'@a", ["-5", "'-x", 'a,"b"', ""])


def test_a_hostile_name_stays_text_in_the_chart(tmp_path):
    hostile = "'</title></svg><script>' || char(8238)"
    own = changed(tmp_path, "offset-goes-backwards", f"update _histories set topic = {hostile}")
    text = own.page(f"/-/cursus/b/group/{urls.encode('dispatch')}")
    assert "Revision 3 of &lt;/title&gt;&lt;/svg&gt;&lt;script&gt;\\u202e is rejected" in text
    assert "<script" not in text


# -- other databases and other releases -------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("schema", SCHEMAS)
def test_an_older_database_has_the_same_lists(schema):
    name = "damaged-older-offsets"
    own = Site({"old": released(schema, name)})
    for path in ("groups", "transactions"):
        assert own.json(f"/-/cursus/old/{path}.json")["items"] == document(path, name)["items"]
    for path in ("inventory", "topics", "directory/orders", "topic/orders/0/records"):
        assert "orders" in own.page(f"/-/cursus/old/{path}")


@pytest.mark.slow
def test_the_storage_of_a_later_release(tmp_path):
    logs = later_storage.write_upgraded_directory(tmp_path / "logs")
    load.build(str(logs), str(tmp_path / "b.db"), load.BuildOptions(help_.FIXTURES[SHOP].as_of))
    own = Site({"b": tmp_path / "b.db"}, {"b": logs})
    records = own.json("/-/cursus/b/topic/parcels/0/records.json")["items"]
    assert [it["payload"] for it in records] == [f"parcel {n}" for n in range(len(records))] != []
    aggregate = own.json("/-/cursus/b/topic/ledger/0/aggregate/a.json")
    assert [it["payload"] for it in aggregate["snapshots"]] == ["three", "two", "one"]
    assert "Records of a later upstream release" in own.page("/-/cursus/b/group/audit")
    waiting, seen = ["/-/cursus/b"], set()
    while waiting:
        path = waiting.pop()
        if (kind := re.sub(r"\d+", "", path)) not in seen:
            seen.add(kind)
            answer = own.get(path, follow_redirects=True)
            assert answer.status_code == 200, path
            waiting += re.findall(r'href="(/-/cursus/b/[^"?.]+)"', answer.text)


def test_a_silence_too_short_to_see_does_not_force_the_time_axis():
    assert ">last commit</text>" in page("group/loyalty")
