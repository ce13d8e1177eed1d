"""Adjust the replayed consumer groups before :mod:`inspect_db.load.pipeline` stores them.

Replaying ``__consumer_offsets`` alone is not enough. A starting broker also finishes decided
transactions and topic truncations. And if that log is damaged, the salvage code knows which
committed offsets can still be verified.

A transaction is *decided* if the journal has its decision to commit. ``plan.after`` is the state
after startup, or ``None`` if the broker refuses to start. A ``LaterResult`` is the replay of a
later upstream release's log.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from cursus.replay.checks.consumer_state import ConsumerResult, GroupState
from cursus.replay.checks.later_groups import LaterResult, with_staged_offsets
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.failure import Failure
from inspect_db.salvage import DirectorySalvage, definitions


def groups_after_startup(plan: Plan, replayed: ConsumerResult) -> ConsumerResult:
    """Return the groups after a broker has finished decided commits and truncations."""
    if plan.after is None:
        # A decided commit counts even if this broker does not start, as it does in a salvage.
        decided_state = "committed" if isinstance(replayed, LaterResult) else "committing"
        return with_staged_offsets(replayed, plan.journal, (decided_state,))
    groups, epochs = plan.after.groups, plan.after.epochs
    deleted = {name: epochs[name] for name in replayed.groups if name not in groups}
    return replace(replayed, groups=groups, deleted=replayed.deleted | deleted)


def verify_group_offsets(
    evidence: Evidence, plan: Plan, result: ConsumerResult
) -> tuple[ConsumerResult, dict[str, str]]:
    """Return the groups with their verified offsets, and why each other group is unverified.

    If the registration of a group's last epoch is lost, the replay ends with an earlier epoch. A
    broker that starts does use those offsets. If no broker can start, the offsets of the last epoch
    count instead.
    """
    if plan.release.age != "current" or definitions.find_doubt_about_offsets(plan) is None:
        return result, {}
    groups, unverified_reasons = dict(result.groups), {}
    revisions: dict[tuple[str, int], dict[str, int]] = {}
    for (name, topic, epoch), history in result.snapshots.histories.items():
        revisions.setdefault((name, epoch), {})[topic] = max(
            stored_run.run.last_revision for stored_run in history
        )
    with suppress(Failure, OSError):  # a file has changed, which has a finding of its own
        highest_epochs = result.highest_epochs
        for salvaged in DirectorySalvage(evidence, plan).positions.groups:
            name, epoch = salvaged.group, highest_epochs.get(salvaged.group, 0)
            if salvaged.doubt:
                unverified_reasons[name] = salvaged.doubt
            elif epoch <= result.epochs.get(name, 0):
                continue
            elif plan.after is not None or name not in groups:
                unverified_reasons[name] = (
                    f"it has commits of epoch {epoch}, whose registration is lost"
                )
            else:
                last_revisions = dict.fromkeys(salvaged.offsets, 0) | revisions.get(
                    (name, epoch), {}
                )
                groups[name] = GroupState(
                    name,
                    salvaged.topic,
                    salvaged.partitions,
                    epoch,
                    salvaged.offsets,
                    last_revisions,
                )
                for topic in salvaged.offsets:
                    result.snapshots.committed_at.pop((name, topic), None)
    return replace(result, groups=groups), unverified_reasons
