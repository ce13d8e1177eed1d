-- title: Offsets at a given time
-- question: Which offsets had each group committed by a given time?
-- occasion: offsets and groups
-- answer: committed_offset
-- how to read: `committed_at` is the time of the commit. If compaction removed a group's last
--   commit before the given time, the query shows an earlier commit or none, so the offset can be
--   too low or missing. If compaction removed the tombstone of a deleted group, the group is still
--   shown. Groups and partitions without a commit on disk for that time have no row, but a note
--   lists them.
-- if commits are missing: An offset at this time can be too low or missing
-- parameter moment: A time, for example 2026-09-08T08:00:00Z. A day, minute or second means its beginning. (required) [time]
-- parameter group: Name of the group; all groups if omitted.
/*<*/with begun as materialized (
    select group_name, topic, max(epoch) as epoch, max(last_revision) as at_most,
        @life(r.group_name, r.epoch) as life
    from snapshot_runs as r
    where first_committed_at <= :moment and (:group is null or group_name = :group)
    group by group_name, topic, life order by group_name, topic
),
lives as materialized (
    select group_name, max(epoch) as epoch
    from (
        select group_name, epoch, 0 as ended from begun
        union all
        select group_name, epoch, type = 'group_tombstone' from lifecycle_records
        where written_at <= :moment and @is_in_history(state)
          and (:group is null or group_name = :group)
    )
    group by group_name
    having max(epoch) is not max(iif(ended, epoch, null))
)/*>*/
select distinct b.group_name, b.topic, s.partition, s.epoch, s.committed_offset, s.committed_at, s.backup
from begun as b
cross join offset_history as s using (group_name, topic, epoch)
where (+b.group_name, +b.life) in (select group_name, @life(l.group_name, l.epoch) from lives as l)
  and s.committed_at <= :moment and @is_in_history(s.state) and s.revision = (
    select revision from snapshots
    where (group_name, topic, epoch) = (b.group_name, b.topic, b.epoch)
      and revision <= b.at_most and committed_at <= :moment and @is_in_history(state)
    order by revision desc
  )
order by b.group_name, b.topic, s.partition
