"""All commands leave out an append whose blocks were never written, unless a file proves it.

``fallocate`` makes the same unwritten extents as a power cut on ext4.
"""

import errno
import fcntl
import hashlib
import json
import os
import sqlite3
import struct
from contextlib import closing

import pytest
from support.power_cuts import AUDIT, CARTS, COMMITS, EVENT_INDEX, SNAPSHOTS, build_store, zero_from
from support.rides import copy, kinds, verdict_document
from support.tellers import run_teller

from cursus import layout
from cursus.backup.replace import replacement
from cursus.backup.replace_plan import describe_steps
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.startup_report import count_losses
from cursus.evidence import parallel_scan
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.files import EvidenceFile
from cursus.formats.record import Record
from cursus.layout import JOURNAL
from cursus.replay.survey.survey import survey
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

BLOCK = 4096
VALUE = b"x" * 6000
ZEROS = b"x" + bytes(6000)


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    return build_store(tmp_path_factory.mktemp("store") / "logs")


@pytest.fixture
def logs(store, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return copy(store, tmp_path / "logs")


def mark(path, start=BLOCK):
    """Replace the end of a file with an unwritten extent."""
    size = path.stat().st_size
    assert size > start
    with path.open("r+b") as file:
        file.truncate(start)
        try:
            os.posix_fallocate(file.fileno(), start, size - start)
            reply = fcntl.ioctl(file, 0xC020660B, struct.pack("=QQI4xI60x", start, 1, 1, 1))
        except OSError, AttributeError:
            reply = bytes(88)
    if not struct.unpack_from("=I", reply, 72)[0] & 0x800:
        pytest.skip("this file system does not mark unwritten blocks")


def append(logs, write, *paths):
    """Let a broker write, but keep only its changes to ``paths``."""
    later = copy(logs, logs.with_name("later"))
    with run_teller(later) as teller:
        write(teller)
    for path in paths:
        copy(later / path, logs / path)


def publish(payload=VALUE, **fields):
    return lambda it: it.storage.publish("audit", 0, [Record(payload=payload, **fields)])


def save_snapshot(teller, payload=VALUE):
    teller.storage.save_aggregate_snapshot("carts", 0, b"cart", 3, payload)


def cut_power(logs, path=AUDIT, write=None):
    """Leave an append whose blocks after the first were not written. Return the old bytes."""
    old = (logs / path).read_bytes()
    if path in {COMMITS, JOURNAL}:  # a long frame, and the start of the next one
        before_payload = old[4 : old.index(b'{"') - 4] + (5000).to_bytes(4)
        frame = before_payload if path == COMMITS else old[4 : old.index(b"teller")]
        (logs / path).write_bytes(old + (5500).to_bytes(4) + frame + VALUE)
    else:
        append(logs, write or (save_snapshot if path == SNAPSHOTS else publish()), path)
    mark(logs / path)
    return old


def start(logs):
    with BlockingRuntime.start(logs) as runtime:
        assert runtime.ready, runtime.diagnostics
        assert not count_losses(runtime.plan)


def count_built_records(logs, *options):
    assert run(["build", str(logs), "-o", "logs.db", *options]) == 0
    with closing(sqlite3.connect("logs.db")) as database:
        return database.execute("select count(*) from records where topic = 'audit'").fetchone()[0]


def dump(path, capsys):
    capsys.readouterr()
    run(["dump", "--jsonl", str(path)])
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


@pytest.mark.parametrize(
    ("path", "write", "upstream_refuses"),
    [
        pytest.param(AUDIT, None, False, id="valid record"),
        pytest.param(AUDIT, publish(key=b"k"), True, id="invalid record"),
        pytest.param(SNAPSHOTS, None, False, id="snapshot"),
        pytest.param(COMMITS, None, True, id="commit"),
        pytest.param(JOURNAL, None, True, id="journal"),
    ],
)
def test_the_commands_agree_with_the_start(logs, capsys, path, write, upstream_refuses):
    old = cut_power(logs, path, write)
    found = verdict_document(logs)
    verdict = "starts_clean" if path == SNAPSHOTS else "starts_with_repairs"  # as for any torn one
    assert (found["verdict"], found["data_may_be_missing"]) == (verdict, False)
    assert set(kinds(found)) <= {"crash"}
    assert ("would refuse" in json.dumps(found)) == upstream_refuses
    *rows, torn = dump(logs / path, capsys)
    assert (torn["type"], torn["position"]) == ("finding", len(old))
    assert sum(it["length"] for it in rows) == len(old)
    assert salvage_with_report(str(logs), "saved").complete
    saved = b"".join(it.read_bytes() for it in logs.with_name("saved").rglob("*.jsonl"))
    assert b"3 teas" in saved
    assert b"xxxx" not in saved
    assert any(path in it for it in back_up(str(logs), "backup").warnings)
    assert (logs.with_name("backup") / path).read_bytes() == old
    start(logs)
    assert (logs / path).read_bytes() == old


@pytest.mark.parametrize("path", [AUDIT, SNAPSHOTS, JOURNAL])
def test_the_rest_of_the_old_block_can_be_unwritten_too(logs, path):
    old = cut_power(logs, path)
    zero_from(logs / path, len(old))
    mark(logs / path)
    start(logs)
    assert (logs / path).read_bytes() == old


@pytest.mark.parametrize("path", [AUDIT, SNAPSHOTS, JOURNAL])
def test_the_mark_excuses_no_zeroed_sector_before_it(logs, path):
    cut_power(logs, path)
    zero_from(logs / path, 0)
    mark(logs / path)
    for proof in ("audit/partition_0.hwm", COMMITS) if path == AUDIT else ():
        (logs / proof).unlink()
    assert "never written" not in json.dumps(verdict_document(logs))


def test_the_zeros_of_an_earlier_power_cut_do_not_keep_an_unwritten_snapshot(logs):
    with (logs / SNAPSHOTS).open("ab") as file:
        file.write(bytes(42))
    old = cut_power(logs, SNAPSHOTS)
    assert verdict_document(logs)["verdict"] == "starts_with_damage"
    assert not salvage_with_report(str(logs), "saved").complete
    assert not list(logs.parent.glob("saved/snapshots/*"))
    with BlockingRuntime.start(logs) as runtime:
        assert runtime.storage.aggregates("carts", 0).snapshot(b"cart") == (3, b"3 teas")
    assert (logs / SNAPSHOTS).read_bytes() == old


@pytest.mark.parametrize("path", [AUDIT, JOURNAL])
def test_a_log_and_the_journal_prove_each_other(logs, path):
    append(logs, lambda it: it.commit("teller", audit=VALUE.decode()), AUDIT, JOURNAL)
    mark(logs / path)
    assert verdict_document(logs)["verdict"] == "refuses"


def test_the_first_append_of_a_log_needs_no_checkpoint(logs):
    with run_teller(logs) as teller:
        teller.storage.create_topic("new", {"partitions": 1})
        teller.publish("new", ["first"])
    (logs / "new/partition_0.hwm").unlink()
    mark(path := logs / "new" / layout.segment_log(0, 0), 0)
    start(logs)
    assert path.read_bytes() == b""


@pytest.mark.slow
def test_builds_and_parallel_scans_follow_the_mark_although_the_bytes_stay(logs, monkeypatch):
    with run_teller(logs) as teller:  # so that an update does not become a full build
        teller.publish("credits", ["x" * 50_000])
    append(logs, publish(ZEROS), AUDIT)
    assert count_built_records(logs) == 4
    mark(logs / AUDIT)
    assert count_built_records(logs, "--update") == 3
    monkeypatch.setattr(parallel_scan, "_assign_processes", lambda files, _: [1] * len(files))
    with (
        LogDirectory.at(str(logs)) as evidence,
        parallel_scan.scan_in_processes(evidence, list(survey(evidence).segments), 2) as scans,
    ):
        assert next(scans).report.scan.record_count == 3
    (logs / "audit" / layout.segment_index(0, 4)).touch()  # proves the record
    assert count_built_records(logs, "--update") == 4


def test_a_salvage_leaves_the_tail_out_beside_other_damage(logs):
    cut_power(logs)
    zero_from(logs / CARTS, 0)
    salvage_with_report(str(logs), "saved")
    saved = b"".join(it.read_bytes() for it in logs.with_name("saved").rglob("*.jsonl"))
    assert (saved.count(b"hello world"), saved.count(b"xxxx")) == (3, 0)


def test_replace_installs_no_tail_and_warns_if_an_archive_loses_the_mark(logs, store):
    old, target = cut_power(logs), copy(store, logs.with_name("target"))
    (target / SNAPSHOTS).unlink()
    with replacement(str(target), str(logs), "archive") as job:
        job.execute()
    assert (target / AUDIT).read_bytes() == old
    with replacement(str(target), str(logs), "archive") as job:
        assert job.stage == "done"
    for copies in (True, False):
        with replacement(str(logs), None, "other", archive_only=copies) as job:
            assert ("without the mark" in " ".join(describe_steps(job))) == copies


def test_a_case_has_no_tail(logs, capsys):
    old = cut_power(logs)
    assert run(["fixture", "new", str(logs), "cut", "--into", "cases", "--no-redact"]) == 0
    assert hashlib.sha256(old).hexdigest() in (logs.parent / "cases/cut/case.json").read_text()
    assert "cannot keep that mark" in " ".join("".join(capsys.readouterr()).split())


def test_diff_explains_why_a_plain_copy_differs(logs, capsys):
    cut_power(logs)
    plain = copy(logs, logs.with_name("plain"))
    (plain / AUDIT).write_bytes((logs / AUDIT).read_bytes())
    assert run(["diff", str(logs), str(plain)]) == 3
    text = " ".join(capsys.readouterr().out.split())
    assert "B adds 1 application record" in text
    assert "only in A count as never written" in text


@pytest.mark.parametrize("lacking", ["FIEMAP", "method"])
def test_without_an_answer_the_record_stays(logs, monkeypatch, lacking):
    def refuse(*_):
        raise OSError(errno.EOPNOTSUPP, "not supported")

    cut_power(logs)
    if lacking == "FIEMAP":
        monkeypatch.setattr(fcntl, "ioctl", refuse)
    else:
        monkeypatch.delattr(EvidenceFile, "written_size")
    start(logs)
    assert (logs / AUDIT).stat().st_size > BLOCK


# -- real zeros in a preallocated copy: each function leaves one proof, and returns the file -----


def by_the_checkpoint(logs):
    append(logs, publish(ZEROS), AUDIT, "audit/partition_0.hwm")
    return AUDIT


def by_a_commit(logs):
    append(logs, publish(ZEROS), AUDIT)
    append(logs, lambda it: it.storage.commit_offsets("billing", "audit", {0: 4}), COMMITS)
    return AUDIT


def by_the_offset_index(logs):
    append(logs, publish(ZEROS), AUDIT)
    (logs / AUDIT).with_suffix(".index").write_bytes((3).to_bytes(8) + (300).to_bytes(8))
    return AUDIT


def by_a_producer(logs, path=AUDIT):
    write = publish(ZEROS, producer_id=b"till", sequence=1)
    append(logs, write, path, "audit/partition_0.producers")
    return path


def by_a_producer_after_retention(logs):
    with run_teller(logs) as teller:
        teller.storage.partition("audit", 0).roll()
        teller.storage.alter_topic("audit", {"retention_bytes": 1})
        assert teller.storage.retain("audit", 0).removed
    return by_a_producer(logs, f"audit/{layout.segment_log(0, 3)}")


def by_the_event_index(logs, proof=EVENT_INDEX):
    def write(teller):
        # The fields after the payload end with zeros, 2 of which are in the second block.
        size = BLOCK + 2 - (logs / CARTS).stat().st_size * 4 // 3 + len(b"tea")
        event = Record(key=b"cart", payload=b"x" * size, aggregate_version=4)
        teller.storage.append_event("carts", 0, event)
        teller.storage.save_aggregate_snapshot("carts", 0, b"cart", 4, b"4 teas")

    append(logs, write, CARTS, proof)
    return CARTS


def by_a_snapshot(logs):
    return by_the_event_index(logs, SNAPSHOTS)


def by_the_checksums_of_a_backup(logs):
    append(logs, lambda it: save_snapshot(it, ZEROS), SNAPSHOTS)
    back_up(str(logs), "backup")
    copy(logs.with_name("backup"), logs)
    return SNAPSHOTS


def by_being_a_withdrawal(logs):
    append(logs, lambda it: save_snapshot(it, b"x" * 4044), SNAPSHOTS)
    with (logs / SNAPSHOTS).open("ab") as file:
        file.write((logs / SNAPSHOTS).read_bytes()[:6] + bytes(12))
    return SNAPSHOTS


@pytest.mark.parametrize(
    "prove",
    [
        by_the_checkpoint,
        by_a_commit,
        by_the_offset_index,
        by_a_producer,
        by_a_producer_after_retention,
        by_the_event_index,
        by_a_snapshot,
        by_the_checksums_of_a_backup,
        by_being_a_withdrawal,
    ],
)
def test_proven_zeros_stay_while_another_tail_goes(logs, capsys, prove):
    path = logs / prove(logs)
    proven = path.read_bytes()
    other = f"debits/{layout.segment_log(0, 0)}"
    old = cut_power(logs, other, lambda it: it.publish("debits", [VALUE.decode()]))
    mark(path)
    assert path.read_bytes() == proven
    assert "finding" not in {it["type"] for it in dump(path, capsys)}
    start(logs)
    assert (path.read_bytes(), (logs / other).read_bytes()) == (proven, old)
