"""Single incidents in a store without checksums, with the exact result of each salvage."""

import json
import shutil
import tempfile
from collections import Counter
from pathlib import Path

import pytest
from support import later_storage
from support.database_help import log_dir

from campaigns.incidents.campaign import deny_reading
from campaigns.incidents.history import copy_of, put
from campaigns.incidents.invariants import lines_in
from campaigns.incidents.stores import without_checksums
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record, encode_frame
from cursus.formats.recovery import salvage_report
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

FIXTURES = Path(__file__).resolve().parents[3] / "fixtures"
LOG = f"t/{layout.segment_log(0, 0)}"
VALUES = [letter * 100 for letter in (b"a", b"b", b"c", b"d", b"e")]
#: The size of each frame, and the positions of the topic and of the offset in a frame.
FRAME, TOPIC, OFFSET = 185, 10, 15


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    root = tmp_path_factory.mktemp("healthy")
    with BlockingRuntime.start(str(root)) as runtime:
        for topic in ("t", "u"):
            runtime.storage.create_topic(topic, {"partitions": 1})
            runtime.storage.publish(topic, 0, [Record(payload=value) for value in VALUES])
        runtime.storage.register_group("g", "t", 1)
        runtime.storage.commit_offsets("g", "t", {0: 4})
    return without_checksums(copy_of(root))


@pytest.fixture
def logs(healthy):
    # Another user cannot reach tmp_path.
    with tempfile.TemporaryDirectory() as work:
        put(healthy, Path(work, "logs"))
        yield Path(work, "logs")


@pytest.fixture
def save(logs, capsys):
    def saved():
        """The exit code, the messages, and the good values of the topic t."""
        status = run(["salvage", str(logs), "-o", str(logs.parent / "saved")])
        output = " ".join(capsys.readouterr().err.split())
        assert ("COMPLETELY" in output) == (status == 0 and "consumer offsets" not in output)
        return status, output, values_in(logs.parent / "saved")

    return saved


def values_in(folder):
    return [entry[3] for entry in lines_in(folder) if entry[0] == "t"]


def flip(path, at, bit=0):
    data = bytearray(path.read_bytes())
    data[at] ^= 1 << bit
    path.write_bytes(data)


def test_an_absent_topic_is_named(logs, save):
    shutil.rmtree(logs / "u")
    status, output, values = save()
    assert (status, values) == (3, VALUES)
    assert 'declares topic "u" with 1 partition, but its directory is missing' in output


@pytest.mark.parametrize("name", ["u", f"u/{layout.segment_log(0, 0)}", layout.JOURNAL])
def test_what_cannot_be_read_is_named(logs, save, name):
    with deny_reading(logs.parent, [logs / name]):
        status, output, values = save()
    assert (status, values) == (3, VALUES)
    assert f"{name}: " in output
    assert "Permission denied" in output


@pytest.mark.parametrize("offsets", [[0], [2], [4], [1, 2, 4]])
@pytest.mark.parametrize(("byte", "bit"), [(0, 7), (2, 0), (3, 0), (3, 1)])
def test_a_record_with_a_wrong_length_is_saved(logs, save, offsets, byte, bit):
    for offset in offsets:
        flip(logs / LOG, offset * FRAME + byte, bit)
    status, output, values = save()
    assert (status, values) == (0, VALUES)
    assert all(f"saved the record at offset {offset}, although" in output for offset in offsets)


@pytest.mark.parametrize("offset", [0, 2, 4])
@pytest.mark.parametrize("byte", [TOPIC, OFFSET, OFFSET + 7])
def test_a_record_with_a_wrong_address_is_doubtful(logs, save, offset, byte):
    flip(logs / LOG, offset * FRAME + byte)
    status, output, values = save()
    assert (status, values) == (3, VALUES[:offset] + VALUES[offset + 1 :])
    assert values_in(logs.parent / "saved/doubtful") == [VALUES[offset]]
    assert f"offset {offset} is damaged" in output


@pytest.mark.parametrize(("start", "good"), [(2 * FRAME, 2), (2 * FRAME - 41, 1)])
def test_a_record_that_zeros_have_reached_is_doubtful(logs, save, start, good):
    data = (logs / LOG).read_bytes()
    (logs / LOG).write_bytes(data[:start].ljust(3 * FRAME + 9, b"\0") + data[3 * FRAME + 9 :])
    status, _, values = save()
    assert (status, values) == (3, [*VALUES[:good], VALUES[4]])


@pytest.mark.parametrize("torn", [False, True])
def test_a_frame_inside_a_value_is_no_record(logs, save, torn):
    inner = encode_frame(Record(b"t", 0, 6, payload=b"inner"))
    outer = encode_frame(Record(b"t", 0, 5, payload=inner))
    with (logs / LOG).open("ab") as file:
        file.write(outer[:-9] if torn else b"\1" + outer[1:])
    status, _, values = save()
    assert (status, values) == ((3, VALUES) if torn else (0, [*VALUES, inner]))


def test_a_group_shows_that_a_topic_is_an_older_copy(logs, save):
    (logs / LOG).write_bytes((logs / LOG).read_bytes()[: 2 * FRAME])
    (logs / "t" / layout.hwm_file_name(0)).write_text("2\n")
    status, output, _ = save()
    assert status == 3
    assert 'ends at offset 2, but the committed offset of group "g" implies 4' in output


def test_a_directory_in_use_is_not_complete(logs, save):
    with BlockingRuntime.start(str(logs)):
        status, output, values = save()
    assert (status, values) == (3, VALUES)
    assert "a broker is using the directory" in output


def test_records_of_an_unknown_later_format_are_not_damaged(logs, save):
    frame = later_storage.frame(7, "other", 1, "value")
    (logs / LOG).write_bytes((logs / LOG).read_bytes()[:FRAME] + 4 * frame)
    status, output, values = save()
    assert (status, values) == (3, VALUES[:1])
    assert output.startswith("a later release wrote")
    assert "damaged" not in output
    found = json.loads((logs.parent / "saved/salvage.json").read_bytes())["partitions"][0]
    assert (found["undecoded"], found["unread_bytes"]) == (4, 0)
    assert found["gaps"] == [{"first": 1, "last": 4, "reason": "later_release"}]


def test_offsets_from_damaged_metadata_are_not_saved(logs, save):
    for path in (logs / layout.INTERNAL_TOPIC).glob("*.log"):
        path.write_bytes(path.read_bytes() + bytes(16))
    assert "committed offsets are not saved" in save()[1]
    report = json.loads((logs.parent / "saved/salvage.json").read_bytes())
    assert not report["offsets_replayed"]
    assert [(it["topic"], it["offsets"]) for it in report["groups"] if it["group"] == "g"] == [
        ("t", {})
    ]


def test_the_shop_is_saved_with_all_that_a_new_broker_needs(tmp_path):
    report = salvage_with_report(str(log_dir("shop-healthy")), str(tmp_path))
    data = (tmp_path / "salvage.json").read_bytes()
    assert salvage_report.decode(data) == report
    assert (report.complete, report.offsets_replayed) == (True, True)
    lines = Counter()
    for path in tmp_path.glob("*.jsonl"):
        lines[path.name.rpartition("-")[0]] += path.read_bytes().count(b"\n")
    assert (lines["orders"], lines["payments"]) == (22_216, 8_886)
    assert len(lines_in(tmp_path / "snapshots")) == 513
    truth = json.loads((FIXTURES / "shop-healthy/expected.json").read_bytes())
    saved = {item["topic"]: item["definition"] for item in json.loads(data)["topics"]}
    for name in truth["topics"].keys() - {layout.INTERNAL_TOPIC}:
        wanted = truth["topics"][name]["definition"]
        assert wanted.pop("policy").items() <= saved[name]["policy"].items()
        assert wanted.items() <= saved[name].items()
    assert {item.group: item.topic for item in report.groups} == {
        name: group["topic"]
        for name, group in truth["consumer_groups"].items()
        if group["state"] == "live"
    }


def test_a_commit_that_only_the_journal_holds_is_no_loss(tmp_path):
    """The producer checkpoint knows the record and its marker, but the log has neither."""
    report = salvage_with_report(str(log_dir("commit-lost-by-producers")), str(tmp_path))
    assert (report.complete, sum(item.from_journal for item in report.partitions)) == (True, 1)
