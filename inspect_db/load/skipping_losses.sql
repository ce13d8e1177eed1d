-- Select the keys of the rows of offset_losses after which a group may have skipped records.
--
-- A consumer that keeps its offsets elsewhere can commit its old offset in a new log, and so skip
-- the records before it. The only sign is a first commit that equals the old one. If the log is still
-- the same, that commit has merely restored the offset.
with restarts as materialized (
    select o.group_name, o.topic, o.epoch_before, o.epoch_after,
        coalesce(old.ended, o.committed_before) as ended,
        coalesce(new.began, min(o.committed_after)) as came_back,
        min(o.offset_after = o.offset_before) as all_equal
    from offset_losses as o
    left join group_lives as old on (old.group_name, old.epoch) = (o.group_name, o.epoch_before)
    left join group_lives as new on (new.group_name, new.epoch) = (o.group_name, o.epoch_after)
    where o.cause in ('group_deleted', 'topic_truncated', 'topic_recreated')
    group by o.group_name, o.topic, o.epoch_before, o.epoch_after
    having max(o.offset_after = o.offset_before)
),
-- A log lasted at least as long as each of its groups, and the present log has existed since its
-- marker or its oldest segment was written. The time '9' is after all others. As in topic_history,
-- the time of a file can be 2 seconds off.
lifetimes (topic, since, until) as (
    select topic, since, until
    from (
        @include(load, topic_readers.sql)
    )
    where topic in (select topic from restarts)
    union all
    select t.topic, strftime('%Y-%m-%dT%H:%M:%f', min(f.modified_at), '+2 seconds'), '9'
    from files as f
    cross join topics as t on t.topic = f.topic
    where t.topic in (select topic from restarts) and f.mtime_ns > 0
      and iif(
          t.lifecycle_epoch > 1 or t.marker_epoch > 1,
          f.kind = 'lifecycle_epoch' and t.marker_epoch >= t.lifecycle_epoch,
          f.kind = 'segment_log'
      )
    group by t.topic
),
-- For each restart, until when the log that the group had read is known to have lasted.
old_logs as materialized (
    select *, max(until) over (partition by topic order by at) as lasted_until
    from (
        select topic, since as at, until, null as group_name, null as epoch_before,
            null as epoch_after, null as came_back, null as all_equal
        from lifetimes
        where since is not null
        union all
        select topic, ended, null, group_name, epoch_before, epoch_after, came_back, all_equal
        from restarts
    )
)
select o.group_name, o.topic, o.partition, o.epoch_before, o.offset_before, o.epoch_after
from old_logs as l
cross join offset_losses as o
where (o.group_name, o.topic, o.epoch_before, o.epoch_after)
    = (l.group_name, l.topic, l.epoch_before, l.epoch_after)
  and o.offset_after = o.offset_before
  and coalesce((
      select recorded_new_log from returns as r
      where (r.group_name, r.topic, r.epoch_before, r.epoch_after)
          = (+o.group_name, +o.topic, +o.epoch_before, +o.epoch_after)
  ), coalesce(l.lasted_until, '') < l.came_back)
  -- A restore has put the records back together with the offset.
  and not exists (
      select 1 from operations as r
      where (r.group_name, +r.topic, r.epoch) = (o.group_name, o.topic, o.epoch_after)
        and json_extract(r.details, '$.restored') and r.at >= o.committed_after
        and json_extract(r.new_values, '$.' || o.partition) = o.offset_after
  )
  -- Small offsets are often equal by chance, so they count only if the other partitions agree.
  and (l.all_equal or o.offset_after >= 10)
