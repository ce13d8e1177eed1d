"""Every page of every fixture answers, and its figures are the known ones.

What is known comes from the ground truth of a fixture (``expected.json``, the findings and the
verdict of ``case.json``), from the files themselves, or from the startup check of the directory;
never from the database that the pages show.
"""

import base64
import json
import os
import re
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from html import unescape
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from support import database_help as help_
from support.browse_help import Site, site

from cursus.catalogue import FINDINGS
from cursus.formats.record import Record, decode, encode_frame
from inspect_db.datasette import responses, urls
from inspect_db.datasette.charts import partition_chart
from inspect_db.incident import verdict
from inspect_db.pages.records.record_fields import fields_of
from inspect_db.sql.catalogue import named_queries
from inspect_db.values import from_name

HEALTHY = ["small-healthy", "shop-healthy", "shop-killed"]
CAPTURES = [name for name in help_.FIXTURES if (help_.ROOT / name / "expected.json").exists()]
#: The parts of a URL that do not tell which kind of page it is.
NAMED = r"(?:(?<=group/)|(?<=topic/)|(?<=ion/)|(?<=ory/)|(?<=ings/)|(?<=gate/))[^/.]+|\d+"
GIVEN = {
    "key": "quote-0001",
    "group": "billing",
    "moment": "2026-09-08T08:00:00Z",
    "topic": "orders",
}


def truth(name: str) -> dict[str, Any]:
    return json.loads((help_.ROOT / name / "expected.json").read_text("utf-8"))


def case(name: str) -> dict[str, Any]:
    return json.loads((help_.ROOT / name / "case.json").read_text("utf-8"))


def home(name: str) -> str:
    return f"/-/cursus/{part(name)}"


def part(value: str | bytes) -> str:
    return urls.encode(value)


def own_links(page: str, name: str) -> set[str]:
    """Addresses of pages of ours that a page links to."""
    return {
        link.replace("&amp;", "&")
        for link in re.findall(r'href="([^"#]+)"', page)
        if link.startswith(home(name))
    }


# -- every page of every fixture ------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(every=9)
@pytest.mark.parametrize("name", list(help_.FIXTURES))
def test_every_fixture(name: str) -> None:
    """Every page and query answers; the first page says what the case and the directory say."""
    every_page_answers(name)
    every_query_answers(name)
    the_first_page_says_what_the_case_expects(name)
    verdict_and_counts_are_those_of_the_directory(name)


@pytest.mark.slow
def test_the_name_of_a_database_can_have_a_dot_that_is_not_encoded() -> None:
    name = "written-by-0.2.0"
    for page, twin in (("", "overview"), ("inventory", "inventory/page")):
        text = site(name).page(f"/-/cursus/{name}/{page}")
        assert f"/-/cursus/written-by-0~2E2~2E0/{twin}.json" in own_links(text, name)
    every_page_answers(name)
    every_query_answers(name)


def every_page_answers(name: str) -> None:
    """From the first page by its links: groups, topics, partitions, the bytes of findings."""
    browser = site(name)
    seen: set[str] = set()
    kinds: Counter[str] = Counter()
    waiting = [f"{home(name)}/"]
    while waiting:
        path = waiting.pop(0)
        kind = re.sub(NAMED, "*", path.removeprefix(home(name)).strip("/").partition("?")[0])
        if path in seen or kinds[kind] >= (3 if kind in {"group/*", "record/*/*"} else 1):
            continue
        seen.add(path)
        kinds[kind] += 1
        response = browser.get(path, follow_redirects=True)
        assert response.status_code == 200, (path, response.text[-500:])
        if path.endswith(".json"):
            json.loads(response.text)
            continue
        waiting += sorted(own_links(response.text, name))
    assert {"", "verdict.json"} <= set(kinds)


def every_query_answers(name: str) -> None:
    browser, connection = site(name), sqlite3.connect(help_.database_of(name))
    for query in named_queries().values():
        if query.databases or "payloads" in query.needs:
            continue
        parameters = {p.name: GIVEN[p.name] for p in query.parameters if p.required}
        response = browser.get(f"/{part(name)}/query-{query.name}.json", params=parameters)
        if response.status_code == 400:  # as in the commands, a name that no table has is an error
            missing, sql = (
                ("topic 'orders'", "select 1 from topics where topic = 'orders'")
                if "topic" in parameters
                else ("group 'billing'", "select 1 from group_lives where group_name = 'billing'")
            )
            assert f"no {missing}" in response.json()["error"]
            assert not connection.execute(sql).fetchall()
            continue
        assert response.status_code == 200, (query.name, response.text)
        direct = connection.execute(query.sql, query.bind(parameters))
        rows = response.json()["rows"]
        assert rows == json.loads(json.dumps(direct.fetchmany(1000), default=as_datasette))
    connection.close()


def as_datasette(value: bytes) -> Any:
    """Bytes in the JSON of Datasette."""
    try:
        return value.decode("utf-8")
    except UnicodeDecodeError:
        pass
    return {"$base64": True, "encoded": base64.b64encode(value).decode("latin-1")}


def the_first_page_says_what_the_case_expects(name: str) -> None:
    document = site(name).json(f"{home(name)}/overview.json")
    broker = case(name)["broker"]
    word = {"starts": "starts_clean"}.get(broker["effect"], broker["effect"])
    if word == "undetermined" and os.geteuid() == 0:
        return  # this account may read everything
    headline = case(name)["inspector"]["facts"].get("headline", "")
    if headline in {"STARTS, BUT DATA MAY BE MISSING", "STARTS WITH DAMAGE"}:
        word = "starts_with_damage"
    assert document["build"]["verdict"] == word
    if broker["effect"] == "refuses":
        code = document["first_cause"]["code"]
        assert broker["code"] in {code, *FINDINGS[code].also_named}
        assert document["first_cause"]["step"] == broker["step"]
        outcomes = {step["step"]: step["outcome"] for step in document["steps"]}
        assert outcomes[broker["step"]] == "refuses"
        assert all(
            outcome == "passed" or step >= broker["step"] for step, outcome in outcomes.items()
        )


def verdict_and_counts_are_those_of_the_directory(name: str) -> None:
    browser, plan = site(name), help_.plan_of_fixture(name)
    response = browser.get(f"{home(name)}/verdict.json")
    assert response.headers["content-type"] == "application/json; charset=utf-8"
    # A plan has no assessment. tests/inspector/incident/test_assessment.py compares that.
    keys = ("incidents", "impact", "way_out", "incomplete_transactions")
    assessed = {key: response.json()[key] for key in keys}
    if assessed["impact"]:
        assessed["data_may_be_missing"] = True
        if plan.verdict.startswith("starts"):
            assessed["verdict"] = "starts_with_damage"
    assert response.text == json.dumps(verdict.verdict_json(plan) | assessed, indent=2) + "\n"
    document = browser.json(f"{home(name)}/overview.json")
    assert document["findings_total"] == len(plan.findings)
    assert [step["outcome"] for step in document["steps"]] == [s.outcome for s in plan.steps]
    assert sum(action["total"] for action in document["actions"]) == len(plan.actions)
    cause = document["first_cause"]
    assert (cause and cause["code"]) == (plan.first_cause and plan.first_cause.code)


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", CAPTURES)
def test_the_inventory_is_that_of_the_reference_byte_for_byte(name: str) -> None:
    reference = help_.ROOT / name / "inventory.json"
    response = site(name).get(f"{home(name)}/inventory.json")
    if reference.exists():
        assert response.content == reference.read_bytes()
    else:
        assert response.status_code == 404
        assert response.json()["ok"] is False


# -- captures with ground truth ---------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", HEALTHY)
def test_group_pages_match_the_ground_truth(name: str) -> None:
    browser, expected = site(name), truth(name)["consumer_groups"]
    assert browser.json(f"{home(name)}/overview.json")["groups_total"] == len(expected)
    for group, want in expected.items():
        page = browser.json(f"{home(name)}/group/{part(group)}.json")
        assert (page["group"], page["state"], page["epoch"]) == (
            group,
            want["state"],
            want["epoch"],
        )
        if want["state"] != "live":
            continue
        assert (page["topic"], page["partition_count"]) == (
            want["topic"],
            want["partition_count"],
        )
        committed: dict[str, dict[str, int]] = {}
        for item in page["committed"]:
            committed.setdefault(item["topic"], {})[str(item["partition"])] = item[
                "committed_offset"
            ]
            assert item["revision"] == want["revisions"][item["topic"]]
        assert committed == {
            topic: offsets for topic, offsets in want["committed"].items() if offsets
        }
        assert page["committed_total"] == sum(map(len, want["committed"].values()))
        (current,) = [r for e in page["epochs"] for r in e["records"] if r["mark"] == "counts"]
        assert current["epoch"] == want["epoch"]
        counted_epochs = {
            epoch["epoch"]
            for epoch in page["epochs"]
            for revision in epoch["revisions"]
            if revision["mark"] == "counts"
        }
        assert counted_epochs <= {want["epoch"]}


@pytest.mark.slow
@pytest.mark.parametrize("name", HEALTHY)
def test_topic_and_partition_pages_match_the_ground_truth(name: str) -> None:
    browser, known = site(name), truth(name)
    for topic, want in known["topics"].items():
        topic_page = browser.json(f"{home(name)}/topic/{part(topic)}.json")
        assert topic_page["parts_total"] == len(want["partitions"])
        if want.get("definition"):
            assert (
                topic_page["definition"]["declared_partitions"] == want["definition"]["partitions"]
            )
            policy = want["definition"]["policy"]["cleanup_policy"]
            assert topic_page["definition"]["cleanup_policy"] == policy
        consumers = [
            g for g, item in known["consumer_groups"].items() if item.get("topic") == topic
        ]
        assert {item["group_name"] for item in topic_page["groups"]} == set(consumers)
        for item in want["partitions"]:
            page = browser.json(f"{home(name)}/topic/{part(topic)}/{item['partition']}.json")
            assert page["log_start"] == item["first_offset"]
            assert page["log_end"] == item["log_end"]
            assert page["live_records"] == item["records"]
            assert page["hwm_checkpoint"] == item["hwm_checkpoint"]
            live = [s for s in page["segments"] if s["state"] == "live"]
            assert [(s["base_offset"], s["first_offset"], s["last_offset"]) for s in live] == [
                (s["base_offset"], s["first_offset"], s["last_offset"]) for s in item["segments"]
            ]


def frames(path: Path) -> Iterator[tuple[int, bytes]]:
    """Position and bytes of each frame of a log that is whole."""
    data, at = path.read_bytes(), 0
    while at < len(data):
        end = at + 4 + int.from_bytes(data[at : at + 4], "big")
        yield at, data[at:end]
        at = end


@cache
def ids(name: str) -> dict[str, int]:
    paths: Any = help_.rows(help_.database_of(name), "select path, file_id from files")
    return {from_name(path): number for path, number in paths}


@pytest.mark.parametrize("log", ["orders/partition_1_segment_00000000000000000000.log"])
def test_records_and_their_neighbours(log: str) -> None:
    name = "small-healthy"
    browser = site(name)
    known = list(frames(help_.log_dir(name) / log))
    file_id = ids(name)[log]
    neighbours = []
    for at in (0, 1, -1):
        position, data = known[at]
        page = browser.json(f"{home(name)}/record/{file_id}/{position}.json")
        record = decode(data[4:])
        assert page["bytes"]["hex"] == data.hex()
        assert (
            page["bytes"]["decoded"]["offset"] == record.offset == page["record"]["record_offset"]
        )
        assert page["bytes"]["decoded"]["payload"].encode() == record.payload
        assert "".join(field["raw"] for field in page["bytes"]["fields"]) == data.hex()
        neighbours.append(page["neighbours"])
    first, second, last = neighbours
    places = [{"file_id": file_id, "position": position} for position, _ in known]
    assert (first["previous"], first["next"]) == (None, places[1])
    assert (second["previous"], second["next"]) == (places[0], places[2])
    assert last["previous"] == places[-2]


def test_neighbours_go_over_the_border_of_a_segment() -> None:
    name, folder = "small-healthy", help_.log_dir("small-healthy")
    first = "orders/partition_0_segment_00000000000000000000.log"
    second = sorted(folder.glob("orders/partition_0_segment_*.log"))[1]
    last = list(frames(folder / first))[-1][0]
    other = ids(name)[f"orders/{second.name}"]
    page = site(name).json(f"{home(name)}/record/{ids(name)[first]}/{last}.json")
    assert page["neighbours"]["next"] == {"file_id": other, "position": 0}
    back = site(name).json(f"{home(name)}/record/{other}/0.json")
    assert back["neighbours"]["previous"] == {"file_id": ids(name)[first], "position": last}


def test_the_page_of_a_torn_record_shows_its_remaining_fields() -> None:
    fault = truth("shop-killed")["fault"]
    browser, file_id = site("shop-killed"), ids("shop-killed")[fault["file"]]
    at = fault["torn_at_byte"]
    page = browser.json(f"{home('shop-killed')}/record/{file_id}/{at}.json")
    data = (help_.log_dir("shop-killed") / fault["file"]).read_bytes()
    assert page["bytes"]["state"] == "raw"
    assert page["bytes"]["hex"] == data[at : at + 256].hex()
    assert f"{fault['torn_bytes'] - 4:,} bytes are left" in page["bytes"]["reason"]
    fields = {field["name"]: field for field in page["bytes"]["fields"]}
    assert fields["offset"]["value"] == fault["lost_record"]["offset"]
    assert fields["frame length"]["value"] == fault["lost_record"]["frame_bytes"] - 4
    assert fields["payload, cut off"]["end"] == fault["torn_bytes"]
    assert [item["code"] for item in page["findings"]] == ["torn_record_body"]
    end = browser.page(f"{home('shop-killed')}/record/{file_id}/{len(data)}")
    assert "The file ends here." in end


def test_conflicting_and_fenced_records_are_marked() -> None:
    """A record that a broker refuses, and those that another life of the group sets aside."""
    back = site("offset-goes-backwards").json(
        f"{home('offset-goes-backwards')}/group/dispatch.json"
    )
    marks = {r["revision"]: r["mark"] for e in back["epochs"] for r in e["revisions"]}
    assert marks[3] == "refused"
    moved = [
        i for e in back["epochs"] for r in e["revisions"] if r["revision"] == 3 for i in r["items"]
    ]
    assert [(i["committed_offset"], i["change"]) for i in moved if i["partition"] == 1] == [
        (12, -40)
    ]
    assert [item["code"] for item in back["findings"]] == ["snapshot_offset_regression"]
    killed = site("shop-killed").json(f"{home('shop-killed')}/group/etl-nightly.json")
    fenced = [r for e in killed["epochs"] for r in e["revisions"] if r["mark"] == "fenced"]
    assert fenced
    assert all(r["epoch"] != killed["epoch"] for r in fenced)


# -- addresses and names ------------------------------------------------------------------------


@pytest.mark.slow
def test_hostile_names_have_pages() -> None:
    """Whatever a name is, its page is found by the link, and says the name."""
    name = "group-names-hostile"
    known = case(name)["special_facts"]["committed_offset_of_name"]
    browser = site(name)
    names = [
        from_name(row[0])
        for row in help_.rows(help_.database_of(name), "select group_name from consumer_groups")
    ]  # type: ignore[arg-type]
    assert len(names) == case(name)["special_facts"]["group_count"]
    first = browser.page(f"{home(name)}/groups")
    for group in names:
        link = f"{home(name)}/group/{part(group)}"
        assert f'href="{link}"' in first
        document = browser.json(f"{link}.json")
        assert document["group"] == group
        if group in known:
            assert document["committed"][0]["committed_offset"] == known[group]
        page = browser.page(link)
        assert "<script" not in page
        assert "\u202e" not in page
        # A named query is asked for the same group through its form.
        typed = urls.PageUrls(browser.datasette.urls, name, name).query("unread", group=group)
        if typed is not None:
            assert browser.json(typed.replace("query-unread?", "query-unread.json?"))["rows"], group
    assert any(len(group) > 5000 for group in names)


@pytest.mark.parametrize(
    "value",
    [
        "plain",
        "",
        "a b",
        "ü",
        "~",
        "~sha256-00",
        "a/b.json",
        b"\xff\x00",
        "x" * 65_535,
        b"\x80" * 65_535,
    ],
    ids=lambda value: repr(value[:8]),
)
def test_a_name_survives_url_encoding(value: str | bytes) -> None:
    connection = sqlite3.connect(":memory:")
    for table, column in (
        ("consumer_groups", "group_name"),
        ("lifecycle_records", "group_name"),
        ("snapshots", "group_name"),
        ("historical_offsets", "group_name"),
    ):
        connection.execute(f"create table {table} ({column} any)")
    connection.execute("insert into snapshots values (?)", (value,))
    text = urls.encode(value)
    assert re.fullmatch(r"[A-Za-z0-9_~-]{1,600}", text)
    assert urls.decode(connection, "group", text) == value  # type: ignore[arg-type]
    connection.close()


@pytest.mark.parametrize(
    "value", ["a\\nb", "a\nb", "\x85", b"\x85", b"a\0", "\u202e", "\\x41", "\xad"]
)
def test_a_name_survives_form_escaping(value: str | bytes) -> None:
    assert urls.unescape_form_name(urls.escape_form_name(value)) == value


# -- bytes with names, and diagrams --------------------------------------------------------------


def test_fields_cover_every_byte_of_every_record() -> None:
    """Names and values are those of the decoder, and no byte is left without a name."""
    for log in sorted(help_.log_dir("small-healthy").glob("*/*.log")):
        for _, data in list(frames(log))[:20]:
            fields = list(fields_of(data))
            assert fields[0].start == 0
            assert fields[-1].end == len(data)
            assert all(a.end == b.start for a, b in pairwise(fields))
            record = decode(data[4:])
            values = {field.name: field.value for field in fields}
            for field in record.__struct_fields__:
                assert values.get(field, b"") == getattr(record, field), field


def a_frame() -> bytes:
    return encode_frame(Record(topic=b"orders", offset=7, payload=b"{}", key=b"k"))


@pytest.mark.parametrize("cut", [0, 3, 4, 7, 9, 30, 60])
def test_fields_of_a_cut_record_end_where_it_ends(cut: int) -> None:
    whole = a_frame()
    fields = list(fields_of(whole[:cut]))
    assert fields[-1].end == cut


def test_a_damaged_length_shows_where_it_goes_wrong() -> None:
    data = encode_frame(
        decode(next(frames(next(help_.log_dir("small-healthy").glob("orders/*.log"))))[1][4:])
    )
    bad = bytearray(data)
    bad[8:10] = b"\xff\xff"
    last = list(fields_of(bytes(bad)))[-1]
    assert (last.name, last.is_cut, last.start, last.end) == ("topic", True, 10, len(data))


GOLDEN = help_.ROOT / "golden" / "segments"
VECTORS = json.loads((GOLDEN / "vectors.json").read_text("utf-8"))
OTHERS = [item for item in VECTORS["older_records"] + VECTORS["later_records"] if "message" in item]


@pytest.mark.parametrize("vector", OTHERS, ids=lambda item: item["file"])
def test_fields_of_other_generations_are_named_too(vector: dict[str, Any]) -> None:
    data = (GOLDEN / vector["file"]).read_bytes()
    frame = len(data).to_bytes(4, "big") + data
    fields = list(fields_of(frame, unversioned="magic" not in vector))
    assert all(a.end == b.start for a, b in pairwise(fields))
    assert fields[-1].end == len(frame)
    values = {field.name: field.value for field in fields}
    assert "left over" not in values
    message = vector["message"]
    assert values["offset"] == message["offset"]
    assert values["payload"] == bytes.fromhex(message["payload_hex"])
    assert values.get("key", b"") == bytes.fromhex(message["key_hex"])
    assert values.get("event_id", b"") == vector.get("event_id", "").encode()
    if vector.get("magic") == "CDM4":
        assert values["checksum"] == int.from_bytes(data[-4:], "big")


def test_a_record_of_an_older_build_is_decoded_as_evidence() -> None:
    name, log = "legacy-august", "orders/partition_0_segment_00000000000000000000.log"
    file_id = ids(name)[log]
    position, data = next(frames(help_.log_dir(name) / log))
    page = site(name).json(f"{home(name)}/record/{file_id}/{position}.json")
    assert page["bytes"]["generation"] == "unversioned"
    assert page["bytes"]["hex"] == data.hex()
    assert page["bytes"]["decoded"]["topic"] == "orders"
    assert page["record"]["state"] == "live"
    text = site(name).page(f"{home(name)}/record/{file_id}/{position}")
    assert "has an older or newer format (unversioned)" in text


def segment(base: int, end: int, **more: Any) -> dict[str, Any]:
    return {
        "base_offset": base,
        "first_offset": base,
        "last_offset": end - 1,
        "previous_last": None,
        "active": 0,
        "state": "live",
        "compacted": 0,
        "seam": "contiguous",
        **more,
    }


PARTITION = {"log_start": 0, "hwm_effective": None, "hwm_checkpoint": 90, "log_end": 100}


def drawn(
    segments: list[dict[str, Any]],
    damage: Iterable[tuple[str, int, int]] = (),
    committed: Iterable[int] = (),
    **more: Any,
) -> str:
    """The diagram of a partition."""
    names = ("kind", "first_offset", "last_offset")
    shape = {
        "segments": segments,
        "damage": [dict(zip(names, item, strict=True)) for item in damage],
        "committed": [{"committed_offset": offset} for offset in committed],
    }
    return str(partition_chart.draw_partition({**PARTITION, **more}, shape))


def marks(image: str) -> dict[str, str]:
    return dict(re.findall(r'<line class="mark (\w+)" x1="([\d.]+)"', image))


def shapes(image: str, kind: str) -> list[tuple[float, float]]:
    """Start and width of the shapes of a class."""
    rectangles = re.findall(rf'<rect class="{kind}" x="([\d.]+)" y="\d+" width="([\d.]+)"', image)
    return [(float(x), float(width)) for x, width in rectangles]


def test_gaps_and_overlaps_are_drawn_where_they_are() -> None:
    overlap = segment(50, 100, seam="overlap", previous_last=59, active=1)
    segments = [segment(0, 20), segment(40, 60, seam="gap", previous_last=19), overlap]
    image = drawn(segments, [("missing", 20, 39)])
    assert shapes(image, "missing") == [(200.0, 200.0)]
    assert shapes(image, "overlap") == [(500.0, 100.0)]
    assert [start for start, _ in shapes(image, "segment plain")] == [0.0, 400.0]
    assert [start for start, _ in shapes(image, "segment active")] == [500.0]
    assert len(set(re.findall(r'class="segment \w+" x="[\d.]+" y="(\d+)"', image))) == 2
    assert marks(image) == {"start": "0.00", "hwm": "900.00", "end": "1000.00"}


def test_damage_is_a_mark_in_a_segment_whose_good_part_has_its_usual_colour() -> None:
    image = drawn(
        [segment(0, 60, active=1)], [("damaged", 60, 60), ("unreachable", 61, 79)], log_end=60
    )
    assert shapes(image, "segment active") == [(0.0, pytest.approx(666.7, abs=2))]
    assert shapes(image, "damaged") == [(pytest.approx(667, abs=1), pytest.approx(11, abs=1))]
    assert shapes(image, "unreachable") == [(pytest.approx(678, abs=1), pytest.approx(211, abs=1))]


def test_the_axis_reaches_to_the_highest_offset_that_anything_has() -> None:
    for more in ({"damage": [("unreachable", 100, 199)]}, {"committed": [20, 200]}):
        image = drawn([segment(0, 100)], **more)
        assert marks(image)["end"] == "500.00"
    assert re.findall(r'class="mark commit" x1="([\d.]+)"', image) == ["100.00", "1000.00"]
    assert marks(drawn([segment(0, 100)], hwm_checkpoint=200))["end"] == "500.00"


def test_exchanged_files_are_drawn_where_they_say_and_where_they_belong() -> None:
    names = {"seam": "misnamed"}
    exchanged = [segment(20, 90, first_offset=60, **names), segment(60, 60, first_offset=20)]
    exchanged[1] |= {"last_offset": 59, **names}
    image = drawn([segment(0, 20), *exchanged, segment(90, 100, active=1)])
    assert [start for start, _ in shapes(image, "segment named")] == [200.0, 600.0]
    assert [start for start, _ in shapes(image, "segment misnamed")] == [200.0, 600.0]
    rows = re.findall(r'class="segment (\w+)" x="[\d.]+" y="(\d+)"', image)
    assert {row for kind, row in rows if kind == "misnamed"}.isdisjoint(
        {row for kind, row in rows if kind != "misnamed"}
    )


@pytest.mark.parametrize(
    "name", ["damaged-length-bit-flip", "damaged-swapped-segments", "small-healthy"]
)
def test_the_legend_lists_what_is_drawn(name: str) -> None:
    for partition in (0, 1):
        text = site(name).page(f"{home(name)}/topic/orders/{partition}")
        image = text[text.index("<svg") : text.index("</svg>")]
        legend = text[text.index("<figcaption") : text.index("</figcaption>")]
        kinds = set(re.findall(r'class="key ([\w ]+)"', legend))
        assert kinds == set(re.findall(r'<(?:rect|line) class="(?!hatch)([\w ]+)"', image))


def test_a_drawing_of_thousands_of_segments_stays_small() -> None:
    image = drawn([segment(at, at + 1) for at in range(5000)], log_end=5000)
    assert len(image) < 100_000


def test_offsets_at_the_edge_are_drawn() -> None:
    top = 2**64 - 1
    image = drawn([segment(top - 5, top)], log_start=top - 5, hwm_checkpoint=None, log_end=top)
    assert "nan" not in image
    assert "inf" not in image


@pytest.mark.parametrize(
    "value", [[], {}, {"a": [1, {"b": None}]}, 2**70, 1.5, "\udcff", {"x": "\udc80"}, "é\u202e\\"]
)
def test_documents_are_written_as_the_commands_write_them(value: Any) -> None:
    assert responses.json_response(value).body == json.dumps(value, indent=2) + "\n"


# -- twins and limits -----------------------------------------------------------------------------


def test_a_page_links_to_its_json() -> None:
    browser, name = site("small-healthy"), "small-healthy"
    for path in ("group/billing", "topic/orders", "topic/orders/0", "record/9/0"):
        page = browser.page(f"{home(name)}/{path}")
        assert f'href="{home(name)}/{path}.json"' in page
        browser.json(f"{home(name)}/{path}.json")


@pytest.mark.slow
def test_every_link_of_the_first_page_leads_somewhere() -> None:
    browser, name = site("small-healthy"), "small-healthy"
    text = browser.page(f"{home(name)}/") + browser.page(f"{home(name)}/queries")
    links = set(re.findall(r'href="([^"#]+)"', text))
    assert len(links) > len(named_queries())
    for link in links:
        response = browser.get(unescape(link))
        if response.status_code == 302:  # an offset redirects to the page of its record
            response = browser.get(response.headers["location"])
        assert response.status_code == 200, link


def test_a_checkpoint_that_is_absent_has_no_link() -> None:
    browser = site("shop-killed")
    text = browser.page("/shop-killed/query-checkpoints")
    links = {it for it in re.findall(r'href="([^"#]+)"', text) if "/at/" in it}
    assert "partition_4.hwm" in text
    assert [link for link in links if browser.get(unescape(link)).status_code >= 400] == []


@pytest.mark.full_size
def test_ten_thousand_topics_are_paginated() -> None:
    name = "manifest-ten-thousand-topics"
    browser = site(name)
    document = browser.json(f"{home(name)}/overview.json")
    assert document["topics_total"] > 9_000
    page = browser.page(f"{home(name)}/topics")
    assert page.count('data-label="Topic"') == 50
    assert f"1 to 50 of {document['topics_total']:,} topics" in page
    assert len(page) < 200_000


def test_a_base_url_is_kept_in_every_link() -> None:
    browser = Site(
        {"broker": help_.database_of("small-healthy")},
        settings={"base_url": "/cursus/"},
    )
    page = browser.page("/-/cursus/broker/")
    links = re.findall(r'(?:href|src|action)="([^"#]+)"', page)
    assert [link for link in links if not link.startswith("/cursus/")] == []
    for link in ("/-/cursus/broker/group/billing", "/-/cursus/broker/topic/orders/0"):
        assert f'href="/cursus{link}.json"' in browser.page(link)
