"""What the replay of the transaction journal reports, and when it forgets a transaction."""

import json
import shutil
import zlib

import pytest
from support.journal_vectors import GOLDEN

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata.journal import PAYLOAD_START, Message, StagedRecord, Transaction
from cursus.replay.checks.journal_scan import JournalProblem, JournalScan
from cursus.replay.checks.transactions import (
    expire,
    replay_journal,
    report_scan_problem,
    without_topic,
)


def replay(log_dir):
    with LogDirectory.at(str(log_dir)) as evidence:
        return replay_journal(evidence)


@pytest.mark.parametrize(
    ("name", "complete", "later_complete", "later_versions"),
    [
        ("v1_states", True, False, ()),
        ("v1_torn_payload", True, False, ()),
        ("v1_middle_crc_corrupt", False, False, ()),
        ("v3_states", False, True, (3,)),
        ("v3_torn_payload", False, False, (3,)),
    ],
)
def test_which_release_reads_the_whole_journal(
    name, complete, later_complete, later_versions, tmp_path
):
    shutil.copy(GOLDEN / "journal" / f"{name}.journal", tmp_path / layout.JOURNAL)
    journal = replay(tmp_path)
    assert (journal.complete, journal.later_complete) == (complete, later_complete)
    assert journal.later_versions == later_versions


@pytest.mark.parametrize(
    ("version", "later_format"), [(None, None), (0, None), (1, None), (2, "journal version 2")]
)
def test_only_a_version_above_1_is_a_later_format(version, later_format):
    problem = JournalProblem("journal_version_unsupported", 0, "bad", repair=False, version=version)
    finding = report_scan_problem(JournalScan(100, problem=problem))
    assert finding.detail.get("later_format") == later_format


@pytest.mark.parametrize(
    ("code", "frames", "repair", "message"),
    [
        (
            "journal_version_unsupported",
            2,
            False,
            "bad. 2 complete frames can be read after this point",
        ),
        ("journal_version_unsupported", 0, False, "bad"),
        ("journal_version_unsupported", 2, True, "bad"),
        ("journal_corrupt_non_tail", 2, False, "bad"),
    ],
)
def test_a_refusal_counts_the_frames_after_the_damage(code, frames, repair, message):
    problem = JournalProblem(code, 0, "bad", repair)
    scan = JournalScan(100, problem=problem, frames_after_damage=[None] * frames)
    assert report_scan_problem(scan).message == message


@pytest.mark.parametrize(
    ("state", "revision", "expiration_ms", "now", "changed"),
    [
        ("aborted", 1, 1, 1_000_000, ()),
        ("aborted", 1, 1, 1_000_001, ("pay",)),
        ("aborted", 1, 0, 1_000_001, ()),
        ("aborted", 2**64 - 1, 1, 1_000_001, ()),
        ("committing", 1, 1, 1_000_001, ()),
    ],
)
def test_a_finished_transaction_expires_after_its_period(
    state, revision, expiration_ms, now, changed
):
    transaction = Transaction(id="pay", state=state, revision=revision, updated_at=0)
    assert expire({"pay": transaction}, now, expiration_ms)[1] == changed


def test_the_last_revision_cannot_forget_a_topic():
    transaction = Transaction(revision=2**64 - 1, messages=[StagedRecord("orders", 0, Message())])
    with pytest.raises(FormatError) as refusal:
        without_topic(transaction, "orders")
    assert refusal.value.code == "counter_exhausted"


@pytest.mark.parametrize(
    ("version", "members", "findings"), [(2, {"new": 1}, 1), (2, {}, 0), (3, {"new": 1}, 0)]
)
def test_unknown_members_are_reported_for_version_2(version, members, findings, tmp_path):
    payload = json.dumps({"version": version, "transaction": {"id": "pay"}, **members}).encode()
    frame = len(payload).to_bytes(4) + payload + zlib.crc32(payload).to_bytes(4)
    (tmp_path / layout.JOURNAL).write_bytes(frame)
    codes = [it.code for it in replay(tmp_path).findings]
    assert codes.count("journal_envelope_unknown_member") == findings


@pytest.mark.parametrize(("false_frames", "findings"), [(1, 0), (2000, 1)])
def test_a_search_that_stops_early_is_reported(false_frames, findings, tmp_path):
    false_frame = (1_000_000).to_bytes(4) + PAYLOAD_START
    (tmp_path / layout.JOURNAL).write_bytes(false_frame * false_frames + b"x" * 1_000_000)
    assert [it.code for it in replay(tmp_path).findings].count("check_limit_reached") == findings
