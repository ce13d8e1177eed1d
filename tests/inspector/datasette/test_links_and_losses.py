"""The overview and the findings lead to the evidence, and lists and downloads hide no gaps."""

import csv
import html
import io
import re
from urllib.parse import urlencode

import httpx
import pytest
from support import database_help as help_
from support.browse_help import SERVE, Site, site
from support.served import environment_of, free_port, running

from inspect_db.datasette import middleware

FLIPPED, GAP, SMALL = "damaged-length-bit-flip", "damaged-missing-segment", "small-healthy"


def links(text):
    found = re.findall(r'<a [^>]*href="([^"]*)"[^>]*>([^<]*)</a>', text)
    return {label: html.unescape(address) for address, label in found}


def between(text, start, end):
    return text.partition(start)[2].partition(end)[0]


def test_an_incident_links_to_its_bytes():
    path, position = "orders/partition_0_segment_00000000000000000501.log", 17138
    ((file,),) = help_.rows(
        help_.database_of(FLIPPED), "select file_id from files where path = ?", path
    )
    text = site(FLIPPED).page(f"/-/cursus/{FLIPPED}")
    address = links(between(text, "<dt>Incident", "</dd>"))["Show the bytes"]
    assert address == f"/-/cursus/{FLIPPED}/record/{file}/{position}"


@pytest.mark.slow
@pytest.mark.parametrize("name", [GAP, "segment-name-other-base", "journal-gone", "shop-killed"])
def test_every_incident_and_every_figure_has_a_link_that_opens(name):
    own, home = site(name), f"/-/cursus/{name}"
    text, found = own.page(home), own.json(f"{home}/overview.json")
    assert found["incidents"]
    assert all(item["place"] for item in found["incidents"])
    impact = links(between(text, "<h2>Data loss", "</table>"))
    for item in found["impact"]:
        if item["partition"] is not None:
            where = f"{item['topic']}/{item['partition']}"
            assert impact[where] == f"{home}/topic/{where}"
        if item["group"] is not None:
            assert impact[item["group"]] == f"{home}/group/{item['group']}"
    for address in (impact | links(between(text, "<dt>Incident", "</dd>"))).values():
        own.page(address)


def test_the_findings_link_to_the_way_out():
    home = f"/-/cursus/{FLIPPED}"
    text = site(FLIPPED).page(f"{home}/findings")
    assert links(text)["recovery steps on the overview"] == f"{home}#way-out"
    assert "inspect-db verdict" not in text
    assert 'id="way-out"' in site(FLIPPED).page(home)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["oldest", "newest"])
def test_the_records_and_the_lost_rows_cover_every_offset_once(order):
    ((topic, partition, end),) = help_.rows(
        help_.database_of(GAP),
        "select topic, partition, log_end from partitions where missing_offsets",
    )
    address = f"/-/cursus/{GAP}/topic/{topic}/{partition}/records?order={order}"
    seen, lost = [], 0
    while address:
        text = site(GAP).page(address)
        for kind, cell in re.findall(r"<tr( class=\"lost\")?><td[^>]*>(.*?)</td>", text):
            ends = [int(it) for it in re.findall(r"\d+", re.sub("<.*?>|,", "", cell))]
            seen += sorted(range(ends[0], ends[-1] + 1), reverse=order == "newest")
            lost += bool(kind)
        address = links(text).get("Older records →") or links(text).get("Newer records →")
    assert lost == 1
    assert seen == sorted(range(end), reverse=order == "newest")
    filtered = site(GAP).page(f"/-/cursus/{GAP}/topic/{topic}/{partition}/records?key=nobody")
    assert "This list may be incomplete" in filtered


def find_csv_address(page):
    """Datasette 0.65 has a link, and 1.0 a form."""
    if not (form := re.search(r'(?s)<form class="export-csv-form".*?</form>', page)):
        return links(page)["CSV"]
    fields = re.findall(r'type="hidden" name="([^"]+)" value="([^"]*)"', form[0])
    return re.search(r'action="([^"]+\.csv)"', form[0])[1] + "?" + urlencode(fields)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.65", pytest.param("1.0", marks=pytest.mark.full_size)])
def test_no_route_serves_or_offers_a_format_without_escapes(release, tmp_path):
    path, port = help_.database_of(SMALL), free_port()
    command = [*SERVE, path, "--host", "127.0.0.1", "--port", port]
    routes = ["/broker{}?sql=select+1", "/broker/records{}", "/broker/files/1{}"]
    routes += ["/broker/query-unread{}", *["/broker/-/query{}?sql=select+1"] * (release == "1.0")]
    with (
        running(command, port, tmp_path / "log", environment_of(release)) as root,
        httpx.Client(base_url=root, timeout=60, trust_env=False, follow_redirects=True) as client,
    ):
        for route in routes:
            answer = client.get(route.format(".tsv"))
            assert (answer.status_code, "use .csv or .json" in answer.text) == (400, True), route
            assert client.post(route.format(".tsv")).status_code == 405, route
            assert "\t" not in client.get(route.format("%2Etsv")).text, route
            assert client.get(route.format(".json")).status_code == 200, route
            page = client.get(route.format("")).text
            assert (".json" in page, ".tsv" in page) == (True, False), route
        assert client.get("/broker.csv?sql=select+'%3D1%2B1'+as+a").text == "a\r\n'=1+1\r\n"
        # Only the first rows have a blob.
        files = client.get("/broker/files.csv?_sort_desc=content&_size=max")
        assert len(files.text.splitlines()) - 1 == len(help_.rows(path, "select 1 from files"))
        assert (client.get("/broker/-/schema.md").status_code == 200) == (release == "1.0")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.65", pytest.param("1.0", marks=pytest.mark.full_size)])
def test_the_csv_link_of_any_page_gives_all_rows(release, tmp_path):
    path, port = help_.database_of(SMALL), free_port()
    command = [*SERVE, path, "--base-url", "/cursus/"]
    command += ["--host", "127.0.0.1", "--port", port]
    with (
        running(command, port, tmp_path / "log", environment_of(release)) as root,
        httpx.Client(base_url=root, timeout=60, trust_env=False) as client,
    ):
        answer = client.get(find_csv_address(client.get("/cursus/broker/records?_next=100").text))
    places = help_.rows(path, "select file_id, position from records")
    found = csv.DictReader(io.StringIO(answer.text))
    assert len(places) > 1000
    assert sorted((int(row["file_id"]), int(row["position"])) for row in found) == sorted(places)
    assert "incomplete" not in answer.headers.get("content-disposition", "")


@pytest.mark.parametrize("settings", [{}, {"allow_csv_stream": False, "max_returned_rows": 200}])
def test_a_csv_file_that_lacks_rows_says_so(settings, monkeypatch):
    if not settings:
        monkeypatch.setattr(middleware, "MAX_RESPONSE_BYTES", 20_000)
    answer = Site({"b": help_.database_of(SMALL)}, settings=settings).get(
        "/b/records.csv?_size=max"
    )
    count = len(list(csv.DictReader(io.StringIO(answer.text))))
    assert count > 50
    assert f"incomplete-first-{count}-rows.csv" in answer.headers["content-disposition"]
    assert f"only the first {count} rows" in answer.headers["cursus-note"]


def test_the_impact_has_a_space_between_a_group_and_its_topic():
    name = "damaged-older-offsets"
    impact = between(site(name).page(f"/-/cursus/{name}"), "<h2>Data loss", "</table>")
    assert re.search(r"group mailer on\s+orders", re.sub("<[^>]+>", "", impact))
