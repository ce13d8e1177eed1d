"""Every kind of page opens for every kind of database, and no page contradicts the way out."""

import html
import random
import re
from collections import Counter
from urllib.parse import parse_qsl, urlsplit

import pytest
from support import database_help, older_storage
from support.browse_help import Site
from support.stored_databases import KINDS, recorded_output_of, unpack_release

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.runtime import Settings
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings
from inspect_db import load
from inspect_db.check.judgement import judge
from inspect_db.datasette import server

HOME = "/-/cursus/db"
PARTIAL = ["topic", "consumer-offsets", "incremental-archive", "manifest-report", "orphan-report"]
PARTIAL += ["consumer-report", "event-topic"]
STORED = {"orphan", "older-release", "later-release", "topic", "orphan-report", "records-none"}
BEFORE_0_4 = {"8a1d6e4", "244212b", "0.2.0", "0.3.0"}
OLD_ADVICE = r"orphan archive|bootstrap-plan|before the clean bootstrap|-delete\b|empty the log dir"
ODD = [b"", b"\0", b"\0\0\0\0\x07\x0aplain\xac\x02", b"\xff\xfe", b"<script>", b"\xc3", b"{", b" "]
ODD += ["é\u202e\n".encode(), b"http://a/", b'{"a":1e999}', b"[" * 3000, b"\x1f\x8b" * 200]


def shape(address):
    """What the addresses of the same kind of page have in common."""
    parts = urlsplit(address)
    path = re.sub(r"/(topic|group|directory|transaction|aggregate|at)/[^/]+", r"/\1", parts.path)
    path = re.sub(r"^(/db/[^/]+)/.+", r"\1/row", re.sub(r"/\d+", "/N", path))
    return path, tuple(sorted(name for name, _ in parse_qsl(parts.query)))


def crawl(database, evidence=None, *, each=1, tables=100):
    """The text of up to ``each`` pages of each shape, by their addresses.

    ``tables`` is the percentage of Datasette's pages that are visited, besides those of records.
    """
    settings = {"suggest_facets": False}
    site = Site({"db": database}, evidence and {"db": evidence}, settings=settings)
    chance, taken, texts = random.Random(1), Counter(), {}
    waiting = [HOME, "/db", "/db/records", "/db/committed_records", f"{HOME}/search?q=e"]
    known = set(waiting)
    while waiting:
        address = waiting.pop(chance.randrange(len(waiting)))
        taken[shape(address)] += 1
        if taken[shape(address)] > each:
            continue
        answer = site.get(address, follow_redirects=True)
        assert answer.status_code < 500, (address, answer.text[-1500:])
        if "html" not in answer.headers["content-type"]:
            continue
        texts[address] = " ".join(html.unescape(re.sub("<[^>]+>", "", answer.text)).split())
        for link in map(html.unescape, re.findall(r'<a [^>]*href="(/[^"#]*)', answer.text)):
            # Datasette's own links sort, filter and export the rows that the table has shown.
            if link not in known and (link.startswith(HOME) or re.fullmatch(r"/db/[^?.]+", link)):
                known.add(link)
                if link.startswith(HOME) or chance.randrange(100) < tables:
                    waiting.append(link)
    assert {f"{HOME}/findings", f"{HOME}/queries"} <= set(texts)
    return texts


def advice_of(texts):
    """The outdated advice on our own pages. The tables show what was stored."""
    ours = {address: text for address, text in texts.items() if address.startswith(HOME)}
    return {at: found[0] for at, text in ours.items() if (found := re.search(OLD_ADVICE, text))}


@pytest.mark.slow
@pytest.mark.parametrize("copied", [65535, pytest.param(5, marks=pytest.mark.full_size)])
def test_binary_and_odd_payloads(copied, tmp_path, size):
    chance, logs = random.Random(copied), tmp_path / "logs"
    values = ODD + [chance.randbytes(chance.randrange(40)) for _ in range(10)]
    with BlockingRuntime.start(str(logs), Settings(LogSettings(log_index_size_bytes=1024))) as run:
        run.storage.create_topic("odd", {"partitions": 1})
        run.storage.publish("odd", 0, [Record(key=it[:20], payload=it) for it in values])
        run.storage.create_topic("events", {"partitions": 1, "event_sourcing": True})
        run.storage.append_event("events", 0, Record(key=b"c", payload=ODD[2], aggregate_version=1))
        run.storage.save_aggregate_snapshot("events", 0, b"c", 1, ODD[3])
    load.build(str(logs), str(tmp_path / "a.db"), load.BuildOptions(0, payload_bytes=copied))
    texts = crawl(tmp_path / "a.db", logs, each=size(1, 30), tables=size(20, 100))
    assert "<Binary: 2 bytes> ff fe" in texts["/db/records"]
    assert "<Binary: 2 bytes> ff fe" in texts["/db/committed_records"]


@pytest.mark.slow
@pytest.mark.sample(every=len(older_storage.NAMES))
@pytest.mark.parametrize("name", older_storage.NAMES)
def test_storage_of_an_older_release(name, tmp_path, size):
    logs = older_storage.unpack_log_dir(name, tmp_path)
    load.build(str(logs), str(tmp_path / "a.db"), load.BuildOptions(0, payload_bytes=20))
    texts = crawl(tmp_path / "a.db", logs, tables=size(10, 100))
    assert not advice_of(texts)
    assert "inspect-db recover" in texts[HOME]
    if older_storage.read_truth(name)["commits"]:
        assert "There are no groups" not in texts[HOME]
    ours = (text for address, text in texts.items() if address.startswith(HOME))
    assert not [text for text in ours if re.search(r"\borphan\b|Orphaned", text)]


@pytest.mark.slow
@pytest.mark.sample(every=len(PARTIAL))
@pytest.mark.parametrize("kind", PARTIAL)
def test_partial_evidence(kind, tmp_path, size):
    words = recorded_output_of("0.3.0")[kind]["build"].split()
    load.build(
        str(unpack_release("0.3.0") / words[0]), str(tmp_path / "a.db"), load.BuildOptions(0)
    )
    texts = crawl(tmp_path / "a.db", tables=size(10, 100))
    assert "whether a broker starts" in texts[HOME].lower()
    assert not advice_of(texts)


@pytest.mark.full_size
@pytest.mark.parametrize(("release", "kind"), [it for it in KINDS if it[1] in STORED])
def test_databases_of_earlier_releases(release, kind):
    # The way out that recent releases have stored is still current, so the overview shows it.
    current = {HOME: "orphan archive"} if kind == "orphan" and release not in BEFORE_0_4 else {}
    assert advice_of(crawl(unpack_release(release) / f"{kind}.db")) == current


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "kind"),
    [("0.2.0", "orphan"), ("0.2.0", "older-release"), ("0.3.0", "older-release")],
)
def test_stored_advice_gives_way_to_the_current_one(release, kind):
    path = unpack_release(release) / f"{kind}.db"
    site, advice = Site({"db": path}), "select action from findings"
    assert re.search(OLD_ADVICE, str(database_help.rows(path, advice)))
    assert not re.search(OLD_ADVICE, str(site.rows("db", advice)))
    ((number, code),) = site.rows(
        "db", "select finding_id, code from findings, build where finding_id = first_cause"
    )
    for page in ("", "/findings", "/findings.json", f"/findings/{code}", f"/finding/{number}"):
        text = site.page(HOME + page)
        assert not re.search(OLD_ADVICE, text), page
        assert "inspect-db verdict" in text
        assert ("docs/clean-bootstrap.md" in text) == (kind == "older-release"), page


def test_the_way_out_of_0_3_0_is_withheld_as_out_of_date(caplog):
    path = unpack_release("0.3.0") / "older-release.db"
    assert not [it for it in judge(str(path)).findings if re.search(OLD_ADVICE, it.action)]
    assert "are out of date" in caplog.text
    site = Site({"db": path})
    assert site.json(f"{HOME}/verdict.json")["way_out"] == []
    assert "are out of date" in site.page(HOME)
    assert "<pre>" not in site.page(HOME)


@pytest.mark.slow
def test_serve_can_name_the_evidence_that_has_payloads(tmp_path):
    folder, path = unpack_release("0.3.0"), str(tmp_path / "a.db")
    for name in ("logs", "logs/parcels", "logs.tar/logs", "manifest.json"):
        load.build(str(folder / name), path, load.BuildOptions(0, force=True))
        option = None if name.endswith(".json") else f"--evidence {folder / name}"
        assert server.evidence_option(path) == option
    assert server.evidence_option(str(folder / "directory.db")) is None  # of another machine
