-- Fill what follows from the other tables. This is a last step of a build, an update and a
-- conversion.

-- A broker gives a new registration the next epoch. So if an epoch was skipped, a tombstone had it,
-- even if compaction has removed that tombstone.
update offset_losses as o set cause = case
    when o.epoch_after = o.epoch_before then 'moved_back'
    when exists (
        select 1 from lifecycle_records as l
        where l.group_name = o.group_name and l.type = 'group_tombstone'
          and l.epoch > o.epoch_before and l.epoch < o.epoch_after
    ) then 'group_deleted'
    when @minus(o.epoch_after, o.epoch_before) > 1 and not exists (
        select 1 from group_lives as l
        where l.group_name = o.group_name and l.epoch > o.epoch_before and l.epoch < o.epoch_after
    ) then 'group_deleted'
    else 'unexplained'
end;

-- Truncating or deleting a topic deletes all its groups. So a group that is older than the loss, and
-- still exists, rules out both.
update offset_losses as o
set cause = iif(t.lifecycle_epoch > 1, 'topic_truncated', 'topic_recreated')
from topics as t
left join (
    select topic, min(began) as began from group_lives where state = 'current' group by topic
) as oldest using (topic)
where t.topic = o.topic
  and o.cause = 'group_deleted'
  and coalesce(oldest.began > o.committed_before, 1)
  and (t.lifecycle_epoch > 1 or t.lifecycle_epoch = 1 and exists (
      select 1 from partitions as p
      where (p.topic, p.partition) = (o.topic, o.partition)
        and p.log_end < o.offset_before and p.damaged_offsets = 0 and p.missing_offsets = 0
  ));

create temp table sizes (topic, partition, bytes, record_bytes, modified_at, primary key (topic, partition));

insert into sizes
select s.topic, s.partition, total(s.size), total(s.size) / nullif(total(s.records), 0),
    max(iif(f.mtime_ns > 0, f.modified_at, null))
from segments as s
join files as f using (file_id)
group by s.topic, s.partition;

-- Reports have no unread records, and they have the log end only together with the inventory.
create temp table readers as
with known (counted) as (
    select not exists (select 1 from findings where finding_id = 1 and code = 'only_reports')
),
parts as (
    select group_name, topic, partition, committed_offset, committed_at, place,
        iif(counted, coalesce(unread, lag), lag) as lag
    from known cross join group_partitions
)
select p.group_name, p.topic,
    iif(count(s.topic), total(p.lag), null) as lag,
    iif(count(s.topic), total(p.lag * s.record_bytes), null) as bytes,
    max(p.committed_at) as committed_at,
    count(*) filter (where p.place in ('below_start', 'beyond_end')) as outside
from parts as p
left join sizes as s on (s.topic, s.partition) = (p.topic, p.partition)
group by p.group_name, p.topic;

delete from _topic_totals;

insert into _topic_totals
select t.topic, cast(coalesce(s.bytes, 0) as integer),
    (select coalesce(sum(live_records), 0) from partitions where topic = t.topic),
    coalesce(r.groups, 0), cast(r.lag as integer),
    nullif(max(coalesce(s.modified_at, ''), coalesce(r.committed_at, '')), ''),
    (select coalesce(sum(coalesce(data_records, live_records)), 0) from partitions where topic = t.topic)
from topics as t
left join (
    select topic, total(bytes) as bytes, max(modified_at) as modified_at from sizes group by topic
) as s using (topic)
left join (
    select topic, count(*) as groups, max(lag) as lag, max(committed_at) as committed_at
    from readers
    group by topic
) as r using (topic);

delete from _group_totals;

insert into _group_totals
select g.group_name, cast(r.lag as integer), cast(r.bytes as integer),
    nullif(max(coalesce(r.committed_at, ''), coalesce((
        select max(written_at) from lifecycle_records where group_name = g.group_name
    ), '')), ''),
    coalesce(r.outside, 0),
    (
        select count(*) from offset_losses
        where group_name = g.group_name and cause in ('moved_back', 'unexplained')
    )
from consumer_groups as g
left join (
    select group_name, sum(lag) as lag, sum(bytes) as bytes, max(committed_at) as committed_at,
        sum(outside) as outside
    from readers
    group by group_name
) as r using (group_name);

drop table readers;
drop table sizes;

-- Reports have no times of commits.
update _group_totals set last_activity = null
where exists (select 1 from findings where finding_id = 1 and code = 'only_reports');
