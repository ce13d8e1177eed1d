"""The verdict speaks to the operator of upstream's broker, and its steps keep what is left."""

import json
import shutil

import pytest
from support.rides import follow, verdict_document
from support.upstream_logs import HEALTHY, UPSTREAM, read_truth, unpack_log_dir

import inspect_db
from cursus.cli.backup import backup
from inspect_db.cli.program import run

UPSTREAM_CONFIG = """
broker_bind_address: 0.0.0.0
log_retention_time_enabled: true
transaction_marker_offsets: [{group: billing, topic: orders}]
added_next_month: 3
"""


@pytest.fixture(autouse=True)
def _work_elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def unpack(name, tmp_path):
    return unpack_log_dir(name, tmp_path / name)


def read_output(capsys):
    return " ".join("".join(capsys.readouterr()).split())


def follow_printed_steps(logs, *copies):
    follow(verdict_document(logs, *copies))
    assert verdict_document(logs)["verdict"] == "starts_clean"


def assert_equals_ledger(logs, name, topic, group):
    ledger = read_truth(read_truth(name).get("made_from", "jan02-minimal"))
    inspect_db.build(logs, "after.db", payload_bytes=1000)
    database = inspect_db.open("after.db")
    records = database.sql(f"select payload from committed_records where topic = '{topic}'")
    values = [it["payload"] for it in records.dicts()]
    assert sorted(values) == sorted(it["value"] for it in ledger["written"][topic])
    rows = database.sql(f"select * from committed_offsets where group_name = '{group}'").dicts()
    offsets = {"{topic}/{partition}".format_map(it): it["committed_offset"] for it in rows}
    assert offsets == ledger["commits"][group]


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_directory_raises_no_alarm(name, tmp_path):
    document = verdict_document(unpack(name, tmp_path))
    assert (document["broker"], document["own_broker_verdict"]) == ("upstream", "refuses")
    assert (document["impact"], document["offers"]) == ([], [])
    assert [it["kind"] for it in document["incidents"]] == ["crash"] * ("kill" in name)
    assert len(document["way_out"]) == ("kill" in name)


def test_every_output_begins_with_the_erasure_and_names_the_broker(tmp_path, capsys):
    logs = str(unpack("damaged/flip-length-beyond-end", tmp_path))
    for words, code in (
        (["verdict", logs], 4),
        (["build", logs, "-o", "built.db"], 0),
        (["verdict", "built.db"], 4),
    ):
        assert run(words) == code
        text = read_output(capsys)
        assert "ERASES RECORDS: upstream Cursus (by its rules of January 2027) would erase" in text
        assert "This project's broker does not start on the later formats" in text
        assert "not damage" not in text
    assert run(["verdict", "built.db", "--json"]) == 4
    document = json.loads(capsys.readouterr().out)
    assert document["start_erases_records"]
    programs = [" ".join(it["command"].split()[:2]) for it in document["way_out"][:4]]
    assert programs == ["cp -a", "inspect-db recover", "cursus replace", "systemctl start"]


@pytest.mark.parametrize(
    "name",
    [
        "damaged/flip-length-beyond-end",
        "damaged/journal-torn-first",
        "jan02-orphan",
        pytest.param("damaged/snapshot-flip", marks=pytest.mark.slow),
    ],
)
def test_steps_lose_nothing(name, tmp_path):
    logs = unpack(name, tmp_path)
    follow_printed_steps(logs)
    assert_equals_ledger(logs, name, "orders", "billing")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["damaged/flip-payload-last", "damaged/torn-tail"])
def test_steps_take_lost_records_from_a_healthy_copy(name, tmp_path):
    logs = unpack(name, tmp_path)
    follow_printed_steps(logs, unpack("jan02-minimal", tmp_path))
    assert_equals_ledger(logs, name, "orders", "billing")


def test_aborted_record_is_no_loss(tmp_path):
    logs = unpack("damaged/lost-last-segment", tmp_path)
    document = verdict_document(logs, unpack("jan02-roll", tmp_path))
    assert [it["measure"] for it in document["impact"]] == ["recoverable"]


def test_recovery_that_costs_offsets_is_only_offered_if_upstream_starts(tmp_path):
    document = verdict_document(unpack("damaged/journal-lost", tmp_path))
    assert [it["command"] for it in document["way_out"] if it["command"]] == [
        "systemctl start cursus"
    ]
    assert not any(it["group"] for it in document["impact"])  # upstream has changed no offset
    (offer,) = (it["text"] for it in document["way_out"] if "inspect-db recover" in it["text"])
    assert "cannot read past" in offer
    assert "Upstream Cursus starts on the result, but a recovery leaves out the group" in offer


def test_lost_compaction_markers_are_named_as_the_likely_cause(tmp_path):
    document = verdict_document(unpack("damaged/lost-marker", tmp_path))
    assert '"prices" may lack only compaction markers' in document["incidents"][0]["text"]
    assert "--new-series" not in json.dumps(document)  # upstream has no series


def test_lost_lifecycle_marker_can_be_written_again(tmp_path):
    name = "damaged/epoch-marker-lost"
    logs = unpack(name, tmp_path)
    document = verdict_document(logs)
    copy, build, *_ = document["way_out"]
    assert 'the group "both"' in build["text"]  # a recovery would leave it out
    assert 'still open ("tx-open")' in build["text"]
    written = read_truth("jan02-clean")["written"]
    again = {it["topic"]: it["records"] for it in document["impact"] if it["group"] == "both"}
    assert again == {topic: len(written[topic]) for topic in ("audit", "orders")}
    (command,) = (it for it in build["text"].split("`") if it.startswith("echo"))
    follow({"way_out": [copy, {"command": command}]})
    assert verdict_document(logs)["verdict"] == "starts_clean"
    assert_equals_ledger(logs, name, "reset", "g-reset")


def test_unknown_setting_gets_a_copy_before_the_start(tmp_path):
    logs = unpack("jan02-minimal", tmp_path)
    manifest = logs / "__topic_metadata.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_bytes()) | {"quota": 1}))
    document = verdict_document(logs)
    assert (document["verdict"], document["impact"]) == ("undetermined", [])
    commands = [it["command"][:14] for it in document["way_out"] if it["command"]]
    assert [it.split(" /")[0] for it in commands] == ["systemctl stop", "cp -a", "systemctl star"]


def test_configuration_is_read_as_that_of_the_writer(tmp_path, capsys):
    logs, config = unpack("jan02-timed", tmp_path), tmp_path / "upstream.yaml"
    config.write_text(UPSTREAM_CONFIG)
    assert run(["verdict", "--config", str(config), str(logs)]) == 0
    assert capsys.readouterr().err.startswith("warning: this release cannot check added_next_month")
    config.write_text(UPSTREAM_CONFIG.replace("true", "false"))
    assert run(["verdict", str(logs), "--config", str(config)]) == 5
    assert "log_retention_time_enabled" in capsys.readouterr().out
    assert inspect_db.build(logs, "built.db", config=config).verdict == "refuses"
    archive = UPSTREAM / "jan02-timed" / "logs.tar.xz"
    assert run(["fleet", "verdict", "--jobs=1", "--config", str(config), str(archive)]) == 5
    output = read_output(capsys)
    assert "retention_time_not_enabled" in output
    assert "not a setting" not in output
    config.write_text("log_dir: logs")  # this project's broker accepts that too
    assert run(["verdict", str(archive), "--config", str(config)]) == 5
    config.write_text(UPSTREAM_CONFIG)
    shutil.rmtree(logs)
    logs.mkdir()  # which is for this project's broker
    assert run(["verdict", str(logs), "--config", str(config)]) == 1
    assert "added_next_month is not a setting" in read_output(capsys)


def test_backup_is_checked_with_the_verdict(tmp_path, capsys):
    logs = unpack("jan02-minimal", tmp_path)
    backup(["--log-dir", str(logs), "-o", "copy"], standalone_mode=False)
    program, *words = read_output(capsys).partition("Check the backup with: ")[2].split()
    assert (program, run(words)) == ("inspect-db", 0)
