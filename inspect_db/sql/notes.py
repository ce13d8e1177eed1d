"""Tell when the answer of a query lacks commits, usually because compaction has removed them.

The revisions of a group, topic and epoch are consecutive, and so are the epochs of a group. So a
gap shows that commits are gone, and the records around the gap show when they were made.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import apsw

from cursus.replay.limited import listed
from inspect_db.sql.catalogue import NamedQuery
from inspect_db.values import from_name

_CONSEQUENCES: Final = {
    "offsets_at": "An offset at this moment can be too low or missing",
    "offset_history": "The history lacks these commits",
}
#: Without a moment, every gap counts. An unknown time never rules out a gap.
_GROUPS: Final = """
with runs as (
    select *, max(last_revision) over (
        partition by group_name, topic, epoch order by first_revision
        rows between unbounded preceding and 1 preceding
    ) as previous
    from snapshot_runs
    where (:group is null or group_name = :group) and (:topic is null or topic = :topic)
)
select group_name from runs as r
where first_revision - 1 > coalesce(previous, 0)
  and first_revision - 1 > (
    select coalesce(max(i.revision), 0)
    from lifecycle_records as l
    join initial_offsets as i using (file_id, position)
    where (l.group_name, i.topic, l.epoch) = (r.group_name, r.topic, r.epoch)
  )
  and coalesce(:moment < first_committed_at, true)
  and coalesce(:moment >= coalesce(
    (select min(committed_at) from snapshots
     where (group_name, topic, epoch, revision) = (r.group_name, r.topic, r.epoch, r.previous)),
    (select min(written_at) from lifecycle_records
     where (group_name, epoch) = (r.group_name, r.epoch))
  ), true)
union
select group_name from lifecycle_records
where :group is null or group_name = :group
group by group_name
having min(epoch) > 1 and coalesce(:moment < min(written_at), true)
order by group_name
"""


def note(connection: apsw.Connection, query: NamedQuery, given: Mapping[str, str]) -> str | None:
    """What a reader of the answer must know, or ``None`` if the database shows no gap in it."""
    if query.name not in _CONSEQUENCES:
        return None
    values = query.bind(given)
    rows = connection.execute(_GROUPS, {k: values.get(k) for k in ("group", "topic", "moment")})
    if not (groups := [from_name(name) for (name,) in rows]):
        return None
    return (
        f"earlier revisions of group{'s' * (len(groups) > 1)} {listed(groups)} are no longer on "
        f"disk, usually because compaction has removed them. {_CONSEQUENCES[query.name]}"
    )
