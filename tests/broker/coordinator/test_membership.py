"""Generations fence the members of a group."""

from random import Random

import pytest

from cursus.broker.coordinator.group_membership import FencedError, Membership
from cursus.replay.checks.consumer_state import GroupState


@pytest.mark.parametrize("generation", [1, 3])
def test_only_the_current_generation_is_accepted(generation):
    group = GroupState("billing", "orders", partition_count=2, epoch=1)
    membership = Membership({"billing": group}, lambda: 0, lambda: 0, Random(1), session_ns=10**9)
    first = membership.join(group, "first")
    membership.join(group, "second")
    assert membership.require_member("billing", first.id, 2) is first
    with pytest.raises(FencedError) as refusal:
        membership.require_member("billing", first.id, generation)
    assert refusal.value.code == "GEN_MISMATCH"
