"""Each way out of a changed record, followed on a real broker up to the consumers."""

import json
import re

import pytest
from msgspec.structs import replace
from support.operator_site import make_names
from support.tellers import list_frames, run_teller, zero_frames

from cursus import layout
from cursus.formats.record import Record, encode_frame
from inspect_db.cli.program import run

LEDGER = make_names("order", 9)


def change(site, topic, old, new):
    (log,) = (it for it in (site.logs / topic).glob("*.log") if old in it.read_bytes())
    log.write_bytes(log.read_bytes().replace(old, new))


def list_keep_commands(verdict):
    return [it["command"] for it in verdict["offers"] if it["kind"] == "keep_record"]


def keep(site, verdict):
    (command,) = list_keep_commands(verdict)
    texts = [it["text"] for it in verdict["way_out"] if f"`{command}`" in it["text"]]
    texts += (it["text"] for it in verdict["offers"] if it["command"] == command)
    assert ["cannot undo" in it for it in texts] == [True, True]
    site.run(command)
    return site.ask()


def append_events(site):
    site.create("carts", event_sourcing=True)
    with site.storage() as storage:
        for version, value in enumerate(LEDGER, 1):
            event = Record(key=b"cart-%d" % (version % 2), payload=value.encode())
            storage.append_event("carts", 0, replace(event, aggregate_version=(version + 1) // 2))


@pytest.fixture
def show(site, capsys, monkeypatch):
    monkeypatch.chdir(site.work)

    def run_verdict(*options):
        run(["verdict", str(site.logs), *options])
        return capsys.readouterr().out

    return run_verdict


@pytest.mark.parametrize("topic", ["first", "carts"])
def test_the_verdict_names_them_and_calls_none_gone(site, show, topic):
    site.send("first", LEDGER) if topic == "first" else append_events(site)
    change(site, topic, b"order3", b"older3")
    change(site, topic, b"order8", b"older8")
    text = show()
    assert f"2 records have changed on disk: {topic}/0 at offset 3, {topic}/0 at offset 8." in text
    assert re.search(r"checksums cover (\d+) of \1 records", text)
    assert re.search(f"{topic}/0 +corrupt records that are left out +2", text)
    assert ("leaves out 2 later events" in text) == (topic == "carts")
    text = text.replace("If anything would be lost", "").replace(
        "Keep the events after a lost one", ""
    )
    text = re.sub("It holds back.*", "", text)
    assert not re.search("missing|lost", text), text


def test_the_coverage_counts_the_records_after_damage(site, show):
    site.send("first", LEDGER)
    zero_frames(site.logs, "first", [1])
    assert "checksums cover 8 of 8 readable records" in show()
    verdict = json.loads(show("--json"))
    assert (verdict["checked_records"], verdict["unchecked_records"]) == (8, 0)


def test_keeping_is_not_offered_where_the_incident_would_go_on(site, show):
    append_events(site)
    site.send("first", LEDGER)
    change(site, "first", b"order3", b"older3")
    assert "keep-record" in show()
    zero_frames(site.logs, "first", [6])
    verdict = json.loads(show("--json"))
    assert "keep-record" not in str(verdict["way_out"] + verdict["offers"])
    figures = {it["measure"]: it["records"] for it in verdict["impact"]}
    assert figures == {"changed": 1, "destroyed": 1}


def test_keeping_is_not_offered_for_an_event_with_a_changed_version(site, show):
    append_events(site)
    path, frames = list_frames(site.logs, "carts")
    start, stop, event = frames[2]
    wrong = encode_frame(replace(event, aggregate_version=66))
    change(site, "carts", path.read_bytes()[start:stop], wrong)
    text = show()
    assert "leaves out 1 corrupt record" in text
    assert "goes back from version 5 to 1" in text
    assert "keep-record" not in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "value"), [("backup", ["order4"]), ("omit", []), ("keep", ["older4"])]
)
def test_a_changed_record(site, route, value):
    site.send("first", LEDGER)
    site.commit("billing", "first", 6)
    if route == "backup":
        site.back_up("monday")
    change(site, "first", b"order4", b"older4")
    verdict = site.ask()
    assert bool(list_keep_commands(verdict)) == (route != "backup")
    if route == "keep":
        assert keep(site, verdict)["unchecked_records"] == 1
        site.run("systemctl start cursus")
    else:
        site.take(verdict)
    assert site.read("first") == [*LEDGER[:4], *value, *LEDGER[5:]]
    assert site.read("first", "billing") == LEDGER[6:]
    site.run("inspect-db verdict logs --strict")


@pytest.mark.slow
@pytest.mark.parametrize(("route", "starts"), [("backup", [6]), ("omit", [0, 2]), ("keep", [7])])
def test_a_changed_commit(site, route, starts):
    site.send("first", LEDGER)
    site.commit("billing", "first", 2)
    site.commit("billing", "first", 6)
    if route == "backup":
        site.back_up("monday")
    change(site, layout.INTERNAL_TOPIC, b'"offset":6', b'"offset":7')
    verdict = site.ask()
    assert verdict["verdict"] == "refuses"
    assert bool(list_keep_commands(verdict)) == (route != "backup")
    if route == "keep":
        assert "may skip or reprocess" in str(verdict["way_out"])
        assert keep(site, verdict)["verdict"] == "starts_clean"
        site.run("systemctl start cursus")
    else:
        site.take(verdict)
    assert site.read("first", "billing") in [LEDGER[it:] for it in starts]


@pytest.mark.slow
def test_only_records_without_a_copy_are_kept_and_the_others_come_back(site):
    site.send("first", LEDGER)
    site.back_up("monday")
    site.send("first", make_names("order", 1200, 9))
    with run_teller(site.logs) as teller:
        teller.commit("teller", debits="paid")
    change(site, "debits", b"paid", b"said")  # the journal has it
    change(site, "first", b"order", b"older")
    verdict = site.ask()
    assert list_keep_commands(verdict) == [f"cursus keep-record {site.logs} first 0 9-1199"]
    site.take(keep(site, verdict))
    assert site.read("first") == LEDGER + make_names("older", 1200, 9)
    assert site.read("debits") == ["paid"]
