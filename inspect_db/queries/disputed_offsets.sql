-- title: Disputed offsets
-- question: Which groups have two offset histories on disk, and what are their last offsets?
-- occasion: offsets and groups
-- answer: epoch committed_offset
-- how to read: Each row shows one partition in one history. The two histories are in different
--   segment files, with different offsets for the same epoch and revision. The usual cause is a
--   restore over a newer directory. Decide which file is correct before you rely on the offsets of
--   these groups.
with history as (
    select
        h.*,
        rank() over (partition by h.group_name, h.topic, h.path order by epoch desc, revision desc) as place
    from offset_history as h
    where @is_in_history(h.state)
      and (h.group_name, h.topic) in (select group_name, topic from snapshots where disputed = 1)
),
disputes as (
    select
        *,
        rank() over (partition by group_name, topic order by epoch desc, revision desc) as last
    from history
    where disputed = 1
)
select distinct group_name, topic, partition, path, epoch, revision, committed_offset, committed_at
from history
where place = 1
  and (group_name, topic, path) in (select group_name, topic, path from disputes where last = 1)
order by group_name, topic, path, partition
