"""Recognise a ``default-group`` that nobody has used, for the verdict and for a rebuild.

The broker registers this group by itself, so most operators have never heard of it.
"""

from cursus.formats.consumer_offsets.keys import is_default_group
from cursus.replay.plan import Plan
from inspect_db.salvage.metadata.definitions import list_last_commits


def is_unused_default_group(plan: Plan, name: str) -> bool:
    """Is this a default group of which the startup check has read no commit?"""
    return is_default_group(name) and not (
        name in plan.journal.commits or any(it.group == name for it in list_last_commits(plan))
    )
