"""Say in SQL which groups have a problem, so that every list marks and prefers the same ones."""

from typing import Final

from inspect_db.sql.default_group import UNUSED_DEFAULT_GROUP

#: ``g`` is the table ``consumer_groups``, and ``s`` is ``_group_totals``.
HAS_PROBLEM: Final = (
    "g.disputed or g.state = 'conflict' or s.outside or s.unexplained or s.lost or s.skipped "
    f"or s.damage_ahead and not {UNUSED_DEFAULT_GROUP}"
)
#: Does the registration of the group ``g`` name ``:topic``, alone or in a list?
READS_TOPIC: Final = (
    "(g.topic = :topic or (g.group_name, g.epoch) in "
    "(select group_name, epoch from _listed_topics where topic = :topic))"
)
