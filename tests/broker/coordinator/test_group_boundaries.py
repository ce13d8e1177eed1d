"""The epochs, limits and sessions of consumer groups, at their boundaries."""

from dataclasses import replace
from random import Random

import pytest

from cursus.broker.coordinator.group_membership import FencedError, Membership
from cursus.broker.coordinator.group_offsets import Groups
from cursus.replay.checks.consumer_state import GroupState
from cursus.storage.errors import StoreError

BILLING = GroupState("billing", "orders", partition_count=2, epoch=3)


@pytest.fixture
def groups():
    """Groups without a log, which is enough for the checks that precede a write."""
    epochs = {"billing": 3, "old": 2**64 - 2, "oldest": 2**64 - 1}
    return Groups({"billing": BILLING}, epochs, internal=None, partitions=4, clock=lambda: 0)


@pytest.mark.parametrize(
    ("topic", "group", "partitions", "code"),
    [
        ("", "new", 1, "empty_name"),
        ("orders", "", 1, "empty_name"),
        ("orders", "new", 0, "invalid_partition_count"),
        ("orders", "new", 2**63, "invalid_partition_count"),
        ("orders", "oldest", 1, "group_epoch_overflow"),
        ("other", "billing", 2, "topic_mismatch"),
        ("orders", "billing", 1, "group_partition_count_mismatch"),
    ],
)
def test_an_invalid_registration_is_refused(groups, topic, group, partitions, code):
    with pytest.raises(StoreError) as refusal:
        groups.build_registration(topic, group, partitions)
    assert refusal.value.code == code


def test_a_registration_may_reach_each_limit(groups):
    assert groups.build_registration("orders", "old", 2**63 - 1).epoch == 2**64 - 1
    assert groups.build_registration("orders", "g" * 1024, 1).epoch == 1


@pytest.mark.parametrize(
    ("group", "epoch"), [("billing", 0), ("billing", 2), ("billing", 4), ("old", 3)]
)
def test_prepared_offsets_need_the_current_group_epoch(groups, group, epoch):
    with pytest.raises(StoreError) as refusal:
        groups.commit_prepared(group, "orders", {0: 1}, epoch)
    assert refusal.value.code == "group_incarnation_mismatch"


@pytest.mark.parametrize("partition", [-1, 2])
def test_a_commit_outside_the_partitions_is_refused(groups, partition):
    with pytest.raises(StoreError) as refusal:
        groups.check_commit("billing", "orders", [(partition, 1)])
    assert refusal.value.code == "invalid_partition"


def test_a_group_that_is_registered_again_has_no_members():
    membership = Membership({"billing": BILLING}, lambda: 0, lambda: 0, Random(1), session_ns=10)
    membership.join(BILLING, "first")
    assert membership.members_of(replace(BILLING, epoch=5)).by_id == {}


@pytest.mark.parametrize(("now", "epoch", "expired"), [(10, 3, 0), (11, 3, 1), (11, 5, 0)])
def test_a_member_of_the_current_epoch_expires_after_its_session(now, epoch, expired):
    groups = {"billing": BILLING if epoch == BILLING.epoch else replace(BILLING, epoch=epoch)}
    times = [0]
    membership = Membership(groups, lambda: times[-1], lambda: 0, Random(1), session_ns=10)
    membership.join(BILLING, "first")
    times.append(now)
    assert membership.expire() == expired


def test_a_member_id_has_at_most_1024_characters():
    membership = Membership({"billing": BILLING}, lambda: 0, lambda: 0, Random(1), session_ns=10)
    assert len(membership.join(BILLING, "m" * 1019).id) == 1024
    with pytest.raises(FencedError, match="join_group_failed"):
        membership.join(BILLING, "m" * 1020)
