"""The verdict for a directory of today's upstream is what its broker did on that directory."""

import fcntl
import json
import struct

import pytest
from support.later_storage import frame, write_log
from support.upstream_logs import DAMAGED, HEALTHY, read_truth, unpack_log_dir

from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import log_start
from cursus.formats.timestamps import parse
from cursus.replay import later_start, startup
from cursus.replay.startup_config import StartupConfig
from inspect_db.check.judgement import judge

NOW = parse("2027-01-09T00:00:00Z")
FIRST_LOG = "orders/partition_0_segment_00000000000000000000.log"
STARTS = {"starts_clean", "starts_with_repairs"}
#: Upstream's retention leaves the same files, and records nothing.
UNPROVABLE = {"damaged/lost-first-segment"}
#: Upstream served all records, but lost what `truth.json` does not count: snapshots, versions of
#: aggregates, or an open transaction, which then blocks its partitions for good.
LOSES_OTHER_DATA = {
    "damaged/snapshot-flip",
    "damaged/snapshot-lost-reclaimed",
    "damaged/journal-lost",
}
ERASED_BY_START = {"damaged/epoch-marker-lost", "damaged/flip-length-beyond-end"}


def check(logs):
    return judge(str(logs), None, NOW)


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_directory_has_one_note_and_no_error(name, tmp_path):
    logs = unpack_log_dir(name, tmp_path)
    result = check(logs)
    assert result.verdict in STARTS
    assert [it.code for it in result.findings if it.severity != "info"] == []
    assert [it.code for it in result.findings].count("later_formats") == 1
    with LogDirectory.at(str(logs)) as evidence:
        assert startup.plan(evidence, None, NOW).verdict == "refuses"


@pytest.mark.parametrize("name", DAMAGED)
def test_verdict_is_what_upstream_did(name, tmp_path):
    truth = read_truth(name)
    result = check(unpack_log_dir(name, tmp_path))
    serves_less = truth.get("records_no_longer_served") or truth.get("offsets_changed")
    if truth["upstream_start"] != "ready":
        assert result.verdict == "refuses"
    elif (serves_less and name not in UNPROVABLE) or name in LOSES_OTHER_DATA:
        assert result.verdict == "starts_with_damage"
    else:
        assert result.verdict in STARTS
    assert any(map(later_start.erases_records, result.findings)) == (name in ERASED_BY_START)


def test_orphan_stops_upstream(tmp_path):
    result = check(unpack_log_dir("jan02-orphan", tmp_path))
    assert (result.verdict, result.first_cause.code) == ("refuses", "undeclared_persisted_topic")


@pytest.mark.parametrize(("enabled", "verdict"), [(True, "starts_clean"), (False, "refuses")])
def test_append_times_cannot_be_switched_off(enabled, verdict, tmp_path):
    logs = unpack_log_dir("jan02-timed", tmp_path)
    assert judge(str(logs), StartupConfig(retention_time=enabled), NOW).verdict == verdict


@pytest.mark.parametrize("position", [0, 1089])  # the first and the last of ten records
def test_every_flipped_bit_of_a_length_or_magic(position, tmp_path):
    logs = unpack_log_dir("jan02-minimal", tmp_path)
    intact = (logs / FIRST_LOG).read_bytes()
    for bit in range(64):
        data = bytearray(intact)
        data[position + bit // 8] ^= 1 << bit % 8
        (logs / FIRST_LOG).write_bytes(data)
        (length,) = struct.unpack_from(">I", data, position)
        is_cut = len(data) < position + 4 + length and length <= 64 << 20
        result = check(logs)
        assert result.verdict == ("starts_with_damage" if is_cut else "refuses"), bit
        assert any(map(later_start.erases_records, result.findings)) == is_cut, bit


@pytest.mark.parametrize(("position", "verdict"), [(0, "refuses"), (45, "starts_with_damage")])
def test_an_overlong_journal_frame_is_cut_off_unless_it_is_the_first(position, verdict, tmp_path):
    logs = unpack_log_dir("jan02-kill-in-commit", tmp_path)
    with (logs / "__transaction_state.journal").open("r+b") as journal:
        journal.seek(position)
        journal.write((1 << 20).to_bytes(4))
    result = check(logs)
    assert (result.verdict, result.first_cause.code) == (verdict, "journal_corrupt_non_tail")


def test_an_offsets_log_must_begin_at_zero(tmp_path):
    logs = unpack_log_dir("jan02-minimal", tmp_path)
    for path in logs.glob("__consumer_offsets/partition_0[._]*"):
        path.unlink()
    write_log(logs, "__consumer_offsets", [], base=7)
    result = check(logs)
    assert (result.verdict, result.first_cause.code) == ("refuses", "log_head_missing")


def test_torn_commit_is_a_loss_unlike_a_torn_membership(tmp_path):
    logs = unpack_log_dir("jan02-minimal", tmp_path)
    (path,) = (
        it
        for it in logs.glob("__consumer_offsets/*.log")
        if b'"type":"offset_snapshot"' in it.read_bytes()[-400:]
    )
    path.write_bytes(path.read_bytes()[:-20])
    assert check(logs).verdict == "starts_with_damage"


def test_one_changed_version_number_does_not_make_a_directory_upstreams(tmp_path):
    logs = tmp_path / "logs"
    logs.mkdir()
    (logs / "__topic_metadata.json").write_text(json.dumps({"version": 4, "topics": []}))
    assert check(logs).verdict == "refuses"


class TestFilesThatUpstreamNeverUpdates:
    """This project's broker has left checksums and a start record, and upstream ran after it."""

    def test_offsets_that_it_has_reused(self, tmp_path):
        logs = unpack_log_dir("py033-up-to-jan02", tmp_path)
        # A checksum accuses only a record of its own length. The later fields take 16 bytes.
        length = 4 + int.from_bytes((logs / FIRST_LOG).read_bytes()[:4])
        payload = bytes(length + 16 - len(frame(5, "orders", 0, b"")))
        write_log(logs, "orders", [frame(5, "orders", it, payload) for it in range(30)])
        (logs / FIRST_LOG).with_suffix(".index").write_bytes(b"")
        (logs / "orders/partition_0.producers").unlink()
        assert check(logs).verdict in STARTS

    def test_segments_that_its_retention_has_removed(self, tmp_path):
        logs = unpack_log_dir("py033-up-to-jan02", tmp_path)
        for suffix in (".log", ".index"):
            (logs / FIRST_LOG).with_suffix(suffix).unlink()
        write_log(logs, "orders", [frame(5, "orders", 90, b"new")], base=90)
        (logs / "orders/partition_0.start").write_bytes(
            log_start.encode(log_start.StartRecord(lifecycle_epoch=1))
        )
        assert check(logs).verdict in STARTS


def test_running_broker_may_be_rewriting_its_journal_manifest(tmp_path):
    logs = unpack_log_dir("jan02-minimal", tmp_path)
    (logs / "__transaction_state.manifest").write_bytes(b"")
    with open(logs / ".cursus.lock", "rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert {it.code for it in check(logs).findings} == {"later_formats", "storage_in_use"}
