"""The start record tells retention from a loss. Without it, the cause is unknown."""

import json

import pytest
from support.repairs import FIRST, SECOND, here, made

from cursus.evidence.directory import LogDirectory
from cursus.formats.crc32c import crc32c
from cursus.replay import startup

__all__ = ["here", "made"]  # fixtures

RECORD = FIRST.with_name("partition_0.start")


def write_record(*ranges, epoch=1):
    removals = [{"first": first, "end": end, "cause": cause} for first, end, cause in ranges]
    line = json.dumps({"version": 1, "lifecycle_epoch": epoch, "removals": removals}).encode()
    RECORD.write_bytes(b"%b\n%08x\n" % (line, crc32c(line)))


def check_without(*logs):
    for path in (it for log in logs for it in log.parent.glob(f"{log.stem}.*")):
        path.unlink()
    with LogDirectory.at("log") as evidence:
        plan = startup.plan(evidence)
    removals = [(it.first, it.end, it.cause) for it in plan.partitions["orders", 0].log.removals]
    losses = [(it.lost.first_offset, it.lost.last_offset) for it in plan.findings if it.lost]
    return plan.verdict, removals, losses


@pytest.mark.parametrize(
    ("recorded", "removals", "losses"),
    [
        ([], [(0, 20, "lost")], [(0, 19)]),
        ([(0, 10, "retention")], [(0, 10, "retention"), (10, 20, "lost")], [(10, 19)]),
        ([(0, 20, "retention")], [(0, 20, "retention")], []),
        ([(0, 25, "retention")], [(0, 20, "retention")], []),
        ([(0, 20, "unknown")], [(0, 20, "unknown")], []),
        ([(0, 20, "accepted_loss")], [(0, 20, "accepted_loss")], []),
        ([(0, 10, "lost"), (10, 20, "retention")], None, [(0, 9)]),
    ],
)
def test_a_log_that_begins_at_20(recorded, removals, losses):
    write_record(*recorded)
    verdict = "starts_with_damage" if losses else "starts_clean"
    assert check_without(FIRST, SECOND) == (verdict, removals or recorded, losses)


def test_a_segment_that_is_back_is_no_loss():
    write_record((0, 10, "lost"))
    assert check_without() == ("starts_clean", [], [])


@pytest.mark.parametrize(
    "spoil",
    [
        RECORD.unlink,
        lambda: RECORD.write_bytes(b""),
        lambda: RECORD.write_bytes(RECORD.read_bytes().replace(b"10", b"20")),
        lambda: RECORD.unlink() or RECORD.mkdir(),
        lambda: write_record((0, 10, "retention"), epoch=2),
        lambda: write_record((5, 10, "retention")),
        lambda: write_record((0, 10, "magic")),
    ],
    ids=["missing", "empty", "changed", "directory", "stale", "not from 0", "other cause"],
)
def test_without_a_valid_record_the_cause_is_unknown_and_no_alarm(spoil):
    write_record((0, 10, "retention"))
    spoil()
    assert check_without(FIRST, SECOND) == ("starts_clean", [(0, 20, "unknown")], [])
