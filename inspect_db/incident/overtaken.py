"""The groups whose next records are gone from the start of a log.

Retention leaves the same files as a person who deletes old segments, and only a backup tells them
apart. So this is an offer, which changes no verdict and is never stored.
"""

from __future__ import annotations

from collections.abc import Iterator

from cursus.console.terminal import counted
from cursus.replay.finding_limits import listed
from cursus.replay.plan import Plan
from inspect_db.incident.result import Offer


def offer_backup(plan: Plan, *, has_config: bool) -> Iterator[Offer]:
    """At most one offer, for all such groups."""
    groups, gone = set[str](), dict[str, int]()
    for item in plan.findings if plan.after else ():
        if item.code == "committed_offset_out_of_range":
            count = int(str(item.detail["log_start"])) - int(str(item.detail["offset"]))
            if count > 0:
                groups.add(str(item.detail["group"]))
                log = f"{item.detail['topic']}/{item.detail['partition']}"
                gone[log] = max(count, gone.get(log, 0))
    if groups:
        config = "" if has_config else "with --config, and "
        yield Offer(
            "overtaken_groups",
            f"{'Groups' if len(groups) > 1 else 'Group'} {listed(sorted(groups))} will miss up to "
            f"{counted(sum(gone.values()), 'unread record')} of {listed(sorted(gone))}. Retention "
            "may have removed them. If somebody has deleted segments, repeat this verdict before "
            f"consumers start, {config}with --fill-from for a backup that has them.",
            None,
        )
