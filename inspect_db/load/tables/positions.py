"""The groups of a database: after the startup, and with what damage leaves proven."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from cursus.replay.checks.consumer_state import ConsumerResult, GroupState
from cursus.replay.checks.later_groups import LaterResult, with_staged
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.failure import Failure
from inspect_db.salvage import Directory, definitions


def after_startup(plan: Plan, replayed: ConsumerResult) -> ConsumerResult:
    """The groups after a broker has finished decided commits and truncations."""
    if plan.after is None:
        # A decided commit counts even if this broker does not start, as it does in a salvage.
        decided = "committed" if isinstance(replayed, LaterResult) else "committing"
        return with_staged(replayed, plan.journal, (decided,))
    groups, epochs = plan.after.groups, plan.after.epochs
    deleted = {name: epochs[name] for name in replayed.groups if name not in groups}
    return replace(replayed, groups=groups, deleted=replayed.deleted | deleted)


def proven(
    evidence: Evidence, plan: Plan, result: ConsumerResult
) -> tuple[ConsumerResult, dict[str, str]]:
    """Apply the salvage's proof of positions. Also return why each other group is in doubt.

    If the registration of a group's last epoch is lost, the replay ends with an earlier epoch. A
    broker that starts does use those offsets. Otherwise, nobody will, and the later ones count.
    """
    if plan.release.age != "current" or definitions.doubt_about_offsets(plan) is None:
        return result, {}
    groups, doubts = dict(result.groups), {}
    revisions: dict[tuple[str, int], dict[str, int]] = {}
    for (name, topic, epoch), history in result.snapshots.histories.items():
        revisions.setdefault((name, epoch), {})[topic] = max(it.run.last_revision for it in history)
    with suppress(Failure, OSError):  # a file has changed, which has a finding of its own
        epochs = result.highest_epochs
        for saved in Directory(evidence, plan).positions.groups:
            name, epoch = saved.group, epochs.get(saved.group, 0)
            if saved.doubt:
                doubts[name] = saved.doubt
            elif epoch <= result.epochs.get(name, 0):
                continue
            elif plan.after is not None or name not in groups:
                doubts[name] = f"it has commits of epoch {epoch}, whose registration is lost"
            else:
                last = dict.fromkeys(saved.offsets, 0) | revisions.get((name, epoch), {})
                groups[name] = GroupState(
                    name, saved.topic, saved.partitions, epoch, saved.offsets, last
                )
                for topic in saved.offsets:
                    result.snapshots.committed_at.pop((name, topic), None)
    return replace(result, groups=groups), doubts
