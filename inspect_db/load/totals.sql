-- Fill what follows from the other tables. This is a last step of a build, an update and a
-- conversion.

-- Part 1 explains each row of offset_losses: a consumer group had committed offset_before in
-- epoch_before, and then committed a lower offset or was registered again, in epoch_after. Each
-- registration and each deletion (tombstone) of a group takes the next epoch: registered 1, deleted
-- 2, registered 3. group_lives has a row for 1 and for 3. So a skipped epoch shows a deletion, even
-- if compaction has removed the tombstone. The macro @minus subtracts unsigned 64-bit numbers, the
-- largest of which are stored as zero-padded text.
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
-- A topic's lifecycle_epoch begins at 1, and rises with each truncation. At 1, an intact log that
-- ends before the old commit suggests that the topic was deleted and created again. If the manifest
-- is older than a truncation, only marker_epoch shows it.
set cause = iif(t.lifecycle_epoch > 1 or t.marker_epoch > 1, 'topic_truncated', 'topic_recreated')
from topics as t
left join (
    select topic, min(began) as began from group_lives where state = 'current' group by topic
) as oldest using (topic)
where t.topic = o.topic
  and o.cause = 'group_deleted'
  and coalesce(oldest.began > o.committed_before, 1)
  and (t.lifecycle_epoch > 1 or t.marker_epoch > 1 or t.lifecycle_epoch = 1 and exists (
      select 1 from partitions as p
      where (p.topic, p.partition) = (o.topic, o.partition)
        and p.log_end < o.offset_before and p.damaged_offsets = 0 and p.missing_offsets = 0
  ));

-- Compute how many records the group may process twice. In a new epoch, it may have read from
-- offset 0, so the bound is its highest commit in any earlier epoch: the running maximum of
-- offset_before. If the files give no bound, `obstacle` says why.
with internal (damaged, compacted) as materialized (
    select exists (select 1 from damage where topic = '__consumer_offsets' and kind <> 'unreachable'),
        exists (select 1 from segments where topic = '__consumer_offsets' and compacted)
        or exists (select 1 from partitions where topic = '__consumer_offsets' and base_offset > 0)
),
-- The first epoch of each group that follows one whose commits may be gone. A deletion takes an epoch
-- of its own, so the registrations of a group are at most two epochs apart.
gaps as materialized (
    select group_name, min(epoch) as epoch
    from internal, (
        select group_name, epoch, lag(epoch, 1, -1) over lives as previous,
            lag(commits) over lives as previous_commits
        from group_lives
        window lives as (partition by group_name order by epoch)
    )
    where epoch > 1 and @minus(epoch, previous) > 2 or compacted and previous_commits = 0
    group by group_name
),
bounds as materialized (
    select group_name, topic, partition, epoch_before, offset_before, epoch_after,
        max(offset_before) over (
            partition by group_name, topic, partition order by epoch_before
        ) as highest,
        case
            when cause = 'moved_back'
            then 'The group gets the records between the two offsets again. The files do not show '
                || 'whether it went further back before the later commit.'
            when cause in ('topic_truncated', 'topic_recreated')
            then 'The group began again, probably in a new log. The files do not show whether '
                || 'producers sent the earlier records again.'
            when damaged
            then 'The group began again, and damage may hide how far it had got before.'
            when gaps.epoch <= epoch_after
            then 'The group began again. The commits of an earlier epoch may no longer be on disk, '
                || 'so the files do not show how far it had got before.'
        end as obstacle
    from internal
    cross join offset_losses
    left join gaps using (group_name)
)
update offset_losses as o
set began_again = o.cause <> 'moved_back',
    repeated_at_most = iif(b.obstacle is null, b.highest, null),
    explanation = coalesce(
        b.obstacle,
        'The group began again without its offsets, so it can get every record before offset '
        || ltrim(b.highest, '0') || iif(b.highest = 0, '0', '') || ' again.'
        || iif(b.highest > b.offset_before, ' It had committed that offset earlier.', '')
    )
from bounds as b
where (o.group_name, o.topic, o.partition, o.epoch_before, o.offset_before, o.epoch_after)
    = (b.group_name, b.topic, b.partition, b.epoch_before, b.offset_before, b.epoch_after);

-- A group that came back only on other topics gets no record of this one, whatever it had committed.
update offset_losses as o
set repeated_at_most = 0,
    explanation = 'The group was registered again for another topic, so it gets no record of this '
        || 'topic in that epoch.'
where (
      select min(
          l.state <> 'conflict' and coalesce(l.topic, '') not in ('', o.topic)
          and o.topic not glob replace(substr(l.topic, 1, 10000), '[', '[[]')
      )
      from group_lives as l
      where l.group_name = o.group_name and l.epoch > o.epoch_before and l.epoch <= o.epoch_after
  )
  and not exists (
      select 1 from _histories as h
      where (h.group_name, h.topic, h.epoch) = (o.group_name, o.topic, o.epoch_after)
  );

update offset_losses set possibly_skipped = offset_after
where (group_name, topic, partition, epoch_before, offset_before, epoch_after) in (
    @include(load, skipping_losses.sql)
);

-- Part 2 stores sums for each topic and group, which would take too long for each page request.
-- `sizes` has the bytes of each partition, and the mean size of its records. An empty segment is no
-- activity, because a broker also rolls the segment of an idle topic.
create temp table sizes (topic, partition, bytes, record_bytes, modified_at, primary key (topic, partition));

insert into sizes
select s.topic, s.partition, total(s.size), total(s.size) / nullif(total(s.records), 0),
    max(iif(f.mtime_ns > 0 and s.size > 0, f.modified_at, null))
from segments as s
join files as f using (file_id)
group by s.topic, s.partition;

-- `readers` has the lag of each group in each topic. If the database was not built from a `whole`
-- log directory, its first finding says so, and an absent log does not count as `lost`. If it was
-- built from JSON reports of cursus-storage, unread records were not `counted`. The lag is then the
-- distance to the log end, if the reports include that.
create temp table readers as
with known (counted, whole) as materialized (
    select not exists (select 1 from findings where finding_id = 1 and code = 'only_reports'),
        not exists (select 1 from findings where finding_id = 1 and code in (
            'only_reports', 'only_one_topic', 'incremental_archive'
        ))
),
parts as (
    select group_name, topic, partition, committed_offset, committed_at, place,
        iif(counted, coalesce(unread, lag), lag) as lag,
        -- A group can be registered for more partitions than its topic ever had.
        iif(whole and place = 'no_log', exists (
            select 1 from topics as t
            where t.topic = g.topic
              and coalesce(g.partition < t.declared_partitions, g.committed_offset is not null)
        ), 0) as lost
    from known cross join group_partitions as g
)
select p.group_name, p.topic,
    iif(count(s.topic), total(p.lag), null) as lag,
    iif(count(s.topic), total(p.lag * s.record_bytes), null) as bytes,
    max(p.committed_at) as committed_at,
    count(*) filter (where p.place in ('below_start', 'beyond_end')) as outside,
    sum(p.lost) as lost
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
    select topic, count(*) as groups, iif(sum(lost), nullif(max(lag), 0), max(lag)) as lag,
        max(committed_at) as committed_at
    from readers
    group by topic
) as r using (topic);

delete from _group_totals;

-- With a lost partition, a lag of 0 becomes null: the group may not have read all lost records.
insert into _group_totals
select g.group_name, cast(iif(r.lost, nullif(r.lag, 0), r.lag) as integer),
    cast(iif(r.lost, nullif(r.bytes, 0), r.bytes) as integer),
    nullif(max(coalesce(r.committed_at, ''), coalesce((
        select max(written_at) from lifecycle_records where group_name = g.group_name
    ), '')), ''),
    coalesce(r.outside, 0),
    (
        select count(*) from offset_losses
        where group_name = g.group_name and cause in ('moved_back', 'unexplained')
    ),
    coalesce(r.lost, 0),
    (
        select count(possibly_skipped) from offset_losses
        where group_name = g.group_name and epoch_after = g.epoch
    ),
    exists (select 1 from committed_offsets where group_name = g.group_name)
from consumer_groups as g
left join (
    select group_name, sum(lag) as lag, sum(bytes) as bytes, max(committed_at) as committed_at,
        sum(outside) as outside, sum(lost) as lost
    from readers
    group by group_name
) as r using (group_name);

drop table readers;
drop table sizes;

-- Reports have no times of commits.
update _group_totals set last_activity = null
where exists (select 1 from findings where finding_id = 1 and code = 'only_reports');
