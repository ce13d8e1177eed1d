"""What an operator did according to a test, to compare with the table ``operations``."""

import json
import os
import pwd
from itertools import groupby, zip_longest
from typing import NamedTuple

from support.database_help import rows

ACCOUNT = pwd.getpwuid(os.geteuid()).pw_name


class Action(NamedTuple):
    """An operation. ``at`` is its second, and ``who`` an account or the address of a client."""

    at: str
    kind: str
    topic: str | None = None
    group: str | None = None
    old: dict | None = None
    new: dict | None = None
    who: str = ACCOUNT


def by_partition(offsets):
    """Return offsets by partition, as in JSON."""
    return {str(partition): offset for partition, offset in enumerate(offsets)}


def list_moves(at, topic_of, before, after):
    """List the moves of the groups, from their offsets ``before`` to those ``after``."""
    moves = []
    for group, topic in topic_of.items():
        pairs = by_partition(zip_longest(before.get(group, ()), after.get(group, ())))
        if changed := {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}:
            old, new = ({key: pair[side] for key, pair in changed.items()} for side in (0, 1))
            moves.append(Action(at, "group_moved", topic, group, old, new))
    return moves


def read_actions(database, spans):
    """Read the table. A time within one of the ``spans`` counts as the beginning of that span."""
    actions = []
    for at, kind, topic, group, *values, who in rows(
        database,
        "select substr(at, 1, 19), kind, topic, group_name, old_values, new_values, "
        "coalesce(account, address) from operations order by position",
    ):
        began = next((first for first, last in spans if first <= at <= last), at)
        old, new = (it and json.loads(it) for it in values)
        actions.append(Action(began, kind, topic, group, old, new, who))
    return actions


def in_order(actions):
    """Keep the order of the seconds. Within one, a command may take the groups in any order."""
    seconds = groupby(actions, key=lambda it: it.at)
    return [
        sorted(its, key=lambda it: (it.kind, it.topic or "", it.group or "")) for _, its in seconds
    ]
