"""Which record of ``__consumer_offsets`` wins, at the boundaries of epochs and revisions."""

from dataclasses import replace

import pytest
from support.replayed_records import visit

from cursus.formats.consumer_offsets.keys import partition_of
from cursus.formats.consumer_offsets.records import (
    ConsumerRecord,
    OffsetItem,
    TopicSnapshot,
)
from cursus.replay.checks.consumer_groups import ConsumerReplay

REGISTRATION = ConsumerRecord(
    "group_registration",
    group="billing",
    epoch=2,
    topic="orders",
    partition_count=2,
    initial_offsets=(TopicSnapshot("orders", revision=5, offsets=(OffsetItem(0, 10),)),),
)


@pytest.fixture
def replay():
    replay = ConsumerReplay(4)
    visit(replay, REGISTRATION, 0)
    return replay


@pytest.mark.parametrize(
    ("revision", "offsets", "outcome"),
    [
        (4, {0: 11}, ("snapshot_stale_revision", None)),
        (5, {0: 10}, ("snapshot_equals_initial", None)),
        (5, {0: 11}, ("rejected", "initial_offset_revision_conflict")),
        (5, {1: 10}, ("rejected", "initial_offset_revision_conflict")),
        (6, {0: 10, 1: 0}, ("snapshot_current", None)),
        (6, {0: 9}, ("rejected", "snapshot_offset_regression")),
        (6, {1: 10}, ("rejected", "snapshot_dropped_partition")),
        (6, {0: 10, 2: 0}, ("rejected", "snapshot_partition_out_of_range")),
    ],
)
def test_a_snapshot_is_compared_with_the_initial_offsets(replay, revision, offsets, outcome):
    items = tuple(OffsetItem(*item) for item in offsets.items())
    snapshot = ConsumerRecord("offset_snapshot", "billing", 2, "orders", revision=revision)
    visit(replay, replace(snapshot, offsets=items), 1)
    assert list(replay.finish().snapshots.individual_outcomes.values()) == [outcome]


@pytest.mark.parametrize(
    ("offset", "changes", "disposition", "code"),
    [
        (1, {"epoch": 1}, "lifecycle_stale", None),
        (1, {}, "lifecycle_duplicate", None),
        (1, {"partition_count": 3}, "rejected", "lifecycle_conflict"),
        (1, {"epoch": 3}, "lifecycle_current", None),
        (0, {"epoch": 3}, "rejected", "record_offset_not_increasing"),
    ],
)
def test_a_second_registration_needs_a_higher_epoch(replay, offset, changes, disposition, code):
    visit(replay, replace(REGISTRATION, **changes), offset)
    row = replay.finish().non_snapshot_rows[-1]
    assert (row.disposition, row.code) == (disposition, code)


@pytest.mark.parametrize(("epoch", "partition_count"), [(1, 2), (2, 2), (3, 9)])
def test_a_migrated_registration_needs_a_higher_epoch(replay, epoch, partition_count):
    replay.add_migrated_records((replace(REGISTRATION, epoch=epoch, partition_count=9),))
    assert replay.finish().groups["billing"].partition_count == partition_count


@pytest.mark.parametrize(
    ("place", "changes", "state", "superseded"),
    [
        ({"deleted": True}, {"epoch": 3}, "deleted", set()),
        ({"reachable": False}, {"epoch": 3}, "unreachable", {"billing"}),
        ({"reachable": False}, {"epoch": 2}, "unreachable", set()),
        ({"reachable": False}, {"group": "other"}, "unreachable", set()),
    ],
)
def test_a_record_that_no_broker_reads_is_not_applied(replay, place, changes, state, superseded):
    visit(replay, replace(REGISTRATION, **changes), 1, **place)
    result = replay.finish()
    assert (result.epochs, result.findings) == ({"billing": 2}, ())
    assert (result.non_snapshot_rows[-1].state, result.superseded) == (state, superseded)


def test_a_key_in_another_partition_is_reported(replay):
    visit(replay, REGISTRATION, 1, partition=(partition_of(REGISTRATION.key(), 4) + 1) % 4)
    assert "unexpected_partition" in [it.code for it in replay.finish().findings]


def test_a_batch_of_an_ordinary_segment_is_ignored(replay):
    visit(replay, replace(REGISTRATION, epoch=3), 1, internal=False)
    assert replay.finish().epochs == {"billing": 2}
