"""Correct the consumer groups and their offsets before a build stores them in the database.

The input is the result of replaying ``__consumer_offsets``. It can be wrong in two ways:

- A starting broker also finishes interrupted topic truncations, and transactions whose commit is
  already decided in the transaction journal. Both can change groups: :func:`groups_after_startup`.
- If the log is damaged, a group's latest records may be lost: :func:`verify_group_offsets`.

``plan`` is the result of simulating a broker's startup on the log directory (``evidence``).
``plan.after`` is the state afterwards, or ``None`` if the broker refuses to start.
"""

from contextlib import suppress
from dataclasses import replace

from cursus.replay.checks.consumer_state import ConsumerResult, GroupState
from cursus.replay.checks.later_groups import LaterResult
from cursus.replay.checks.staged_offsets import with_staged_offsets
from cursus.replay.checks.transactions import COMMITTING_STATES
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.failure import Failure
from inspect_db.salvage import DirectorySalvage
from inspect_db.salvage.metadata import definitions


def groups_after_startup(plan: Plan, replayed: ConsumerResult) -> ConsumerResult:
    """Return the groups after a broker has finished decided commits and truncations."""
    if plan.after is None:
        # This broker does not start, so apply the offsets of decided transactions here. A later
        # upstream release (``LaterResult``) can also have those of a finished commit only there.
        states = {"committed" if isinstance(replayed, LaterResult) else "committing"}
        if plan.release.is_judged_by_writer:  # only that broker finishes its own commits
            states |= COMMITTING_STATES
        return with_staged_offsets(replayed, plan.journal, states)
    groups, epochs = plan.after.groups, plan.after.epochs
    deleted = {name: epochs[name] for name in replayed.groups if name not in groups}
    return replace(replayed, groups=groups, deleted=replayed.deleted | deleted)


def verify_group_offsets(
    evidence: Evidence, plan: Plan, result: ConsumerResult
) -> tuple[ConsumerResult, dict[str, str]]:
    """Return the groups with their verified offsets, and why each other group is unverified.

    ``DirectorySalvage``, which recovers data from damaged directories, supplies each group's last
    offsets, or in ``inexact_reason`` the reason not to trust them.

    Each registration of a group begins an epoch. Suppose that the registration of epoch 3 is lost,
    but its commits remain. The replay then ends with the offsets of an earlier epoch. A broker that
    starts does use those, so they are kept, and the group is reported as unverified. If no broker
    can start, the offsets of epoch 3 replace them.
    """
    if plan.release.is_judged_by_writer and (doubt := definitions.find_doubt_about_offsets(plan)):
        return result, dict.fromkeys(result.groups, doubt)
    if plan.release.age != "current" or definitions.find_doubt_about_offsets(plan) is None:
        return result, {}
    groups, unverified_reasons = dict(result.groups), {}
    # The number of the last commit for each topic, by group and epoch.
    revisions: dict[tuple[str, int], dict[str, int]] = {}
    for (name, topic, epoch), history in result.snapshots.histories.items():
        revisions.setdefault((name, epoch), {})[topic] = max(
            stored_run.run.last_revision for stored_run in history
        )
    with suppress(Failure, OSError):  # a file has changed, which has a finding of its own
        highest_epochs = result.highest_epochs
        for salvaged in DirectorySalvage(evidence, plan).consumers.positions.groups:
            name, epoch = salvaged.group, highest_epochs.get(salvaged.group, 0)
            if salvaged.inexact_reason:
                unverified_reasons[name] = salvaged.inexact_reason
            elif epoch <= result.epochs.get(name, 0):
                continue  # the replay has reached the group's last epoch
            elif plan.after is not None or name not in groups:
                unverified_reasons[name] = (
                    f"it has commits of epoch {epoch}, whose registration is lost"
                )
            else:
                last_revisions = dict.fromkeys(salvaged.offsets, 0) | revisions.get(
                    (name, epoch), {}
                )
                groups[name] = GroupState(
                    name=name,
                    topic=salvaged.topic,
                    partition_count=salvaged.partitions,
                    epoch=epoch,
                    offsets=salvaged.offsets,
                    revisions=last_revisions,
                )
                # The replayed commit times belong to the offsets that were just replaced.
                for topic in salvaged.offsets:
                    result.snapshots.committed_at.pop((name, topic), None)
    return replace(result, groups=groups), unverified_reasons
