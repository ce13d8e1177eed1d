"""One later format does not prove who wrote a directory. It is refused, and nothing deletes it."""

import json
import shutil
import zlib
from pathlib import Path

import pytest
from support.database_help import log_dir

from cursus import layout
from cursus.cli import storage
from cursus.formats.record import Record, encode, encode_frame
from cursus.formats.segment.versions import crc32c
from inspect_db.bootstrap import plan
from inspect_db.cli.program import run

VECTORS = Path(__file__).resolve().parents[3] / "fixtures/golden/later/vectors.json"
SEGMENT = layout.segment_log(0, 0)


def add_length_prefix(data):
    return len(data).to_bytes(4) + data


def write_later_record(logs, magic):
    vectors = {item["magic"]: item for item in json.loads(VECTORS.read_bytes())["records"]}
    body = magic.encode() + encode(Record(b"visits"))[4:] + bytes(4)
    data = body + crc32c(body).to_bytes(4)
    if magic in vectors:
        data = bytes.fromhex(vectors[magic]["record_hex"])
    (logs / "visits" / SEGMENT).write_bytes(add_length_prefix(data))


def update_manifest(logs, members):
    path = logs / layout.MANIFEST
    path.write_text(json.dumps(json.loads(path.read_bytes()) | members))


def write_journal(logs, version):
    data = json.dumps({"version": version, "transaction": {"id": "t"}}).encode()
    (logs / layout.JOURNAL).write_bytes(add_length_prefix(data) + zlib.crc32(data).to_bytes(4))


def write_consumer_record(logs, version):
    value = {"version": version, "type": "group_lifecycle_snapshot", "group": "g", "epoch": 1}
    record = Record(b"__consumer_offsets", payload=json.dumps(value).encode())
    (logs / layout.INTERNAL_TOPIC / SEGMENT).write_bytes(encode_frame(record))


def list_step_commands(source, capsys):
    """No command may change the directory of a later release."""
    run(["verdict", source, "--json"])
    return [step["command"] for step in json.loads(capsys.readouterr().out)["way_out"]]


@pytest.fixture
def logs(tmp_path):
    return shutil.copytree(log_dir("small-healthy"), tmp_path / "logs")


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize(
    ("write", "value", "sign", "code"),
    [
        *(
            (write_later_record, f"CDM{n}", f"CDM{n} records", "unsupported_record_format")
            for n in "4567"
        ),
        (update_manifest, {"version": 4}, "manifest version 4", "manifest_version_unsupported"),
        (update_manifest, {"version": 4, "new": 1}, "manifest version 4", "manifest_unknown_field"),
        (update_manifest, {"retention_time": True}, "retention_time in", "manifest_unknown_field"),
        (write_journal, 3, "journal version 3", "journal_version_unsupported"),
        (write_journal, 4, "journal version 4", "journal_version_unsupported"),
        (write_consumer_record, 4, "consumer metadata version 4", "unsupported_record_version"),
    ],
)
def test_no_answer_deletes_it(logs, tmp_path, capsys, write, value, sign, code):
    write(logs, value)
    database = str(tmp_path / "later.db")
    assert run(["build", str(logs), "-o", database]) == 0
    assert sign in capsys.readouterr().err
    for source in (str(logs), database):
        assert run(["verdict", "--all", source]) == 5
        before, _, after = capsys.readouterr().out.partition("REFUSES")
        assert f"A later release of Cursus wrote this directory ({sign}" in before
        assert "not damage" not in before
        assert code in after
        assert list_step_commands(source, capsys) == [None]
    assert run(["query", database, "findings_by_code", "--json"]) == 0
    for row in json.loads(capsys.readouterr().out):
        assert row["action"].startswith("Keep the directory as it is")
    assert run(["bootstrap-plan", str(logs)]) == 1
    assert "cursus replace" not in capsys.readouterr().out
    assert run(["bootstrap-plan", str(logs), "--delete-later-release"]) == 0
    assert "--delete-later-release --execute" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "value"), [(write_later_record, "CDM5"), (update_manifest, {"version": 4})]
)
def test_a_report_that_demands_a_clean_bootstrap_has_a_warning(logs, capsys, write, value):
    write(logs, value)
    for words in (["manifest", "inspect"], ["backup", "validate"]):
        storage.main([*words, "--log-dir", str(logs)])
        assert capsys.readouterr().err.startswith("warning: a later release"), words


@pytest.mark.slow
@pytest.mark.parametrize("magic", [b"CDM3", b"CDM4", b"CDM5", b"CDM6"])
def test_a_damaged_magic_is_not_a_later_release(logs, capsys, magic):
    path = logs / "visits" / SEGMENT
    path.write_bytes(path.read_bytes().replace(b"CDM2", magic, 1))
    assert run(["verdict", str(logs)]) == 5
    assert capsys.readouterr().out.startswith("REFUSES")


def test_the_name_of_a_later_file_is_enough_to_stop_the_plan(logs):
    (logs / "visits/partition_0.lineage").write_bytes(b"CLIN0001")
    (danger,) = plan(str(logs)).dangers
    assert "a later release" in danger
    assert plan(str(logs), delete_later_release=True).safe


def mixed_log(magic, current):
    """Ten frames. The first ``current`` have CDM2, and the others the fields of a later format."""
    frames = []
    for offset in range(10):
        data = encode(Record(b"visits", 0, offset, payload=b"v" * 100))
        if offset >= current:
            data = magic + data[4:] + bytes(4)
            data += crc32c(data).to_bytes(4)
        frames.append(add_length_prefix(data))
    return frames


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("magic", ["CDM4", "CDM5", "CDM9"])
@pytest.mark.parametrize(
    ("current", "at", "junk"),
    [(5, 1, bytes(190)), (5, 4, bytes(300)), (0, 0, bytes(512)), (5, 4, b"\0\1\0\0\0\0\0\0")],
    ids=["among current records", "at the change", "at the start", "like a torn tail"],
)
def test_later_records_after_damage_are_recognised(logs, capsys, magic, current, at, junk):
    frames = mixed_log(magic.encode(), current)
    data = b"".join(frames[:at]) + junk + b"".join(frames[at:])[len(junk) :]
    (logs / "visits" / SEGMENT).write_bytes(data)
    assert run(["verdict", str(logs)]) == 5
    message = " ".join(capsys.readouterr().out.split())
    assert message.startswith(f"A later release of Cursus wrote this directory ({magic} records)")
    assert list_step_commands(str(logs), capsys) == [None]
    assert run(["bootstrap-plan", str(logs)]) == 1
    assert "cursus replace" not in capsys.readouterr().out
