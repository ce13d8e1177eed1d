-- title: Largest forward steps
-- question: Which commits advanced a group's offset the most?
-- occasion: offsets and groups
-- answer: partition first_offset last_offset offsets kind reset
-- how to read: The largest step is first. In each step, the group moved past the offsets from
--   `first_offset` to `last_offset`. If `reset` is 1, the table `operations` records its last commit
--   as an offset reset. Any other reset looks the same on disk as a fast consumer.
--   The `kind` is `commit`, `first_commit` (the first of a partition,
--   counted from where the group started), or `several_commits` if the commits in between are no
--   longer on disk. `removed` counts the offsets of the step that are before the current log start.
--   It is null for an earlier life of the group, which may have read an earlier log. Setting
--   `min_step` speeds up the query on a long history, but can miss a step after which the group
--   moved back. The offsets at which a group was registered to start are no step. Other new groups
--   commit their start at once, but nothing marks that commit. So two columns describe a first
--   commit that came within five seconds of the registration. If `at_start` is 1, the commit is at
--   or before the current log start, so it skips no record of the current log. If `may_be_start` is
--   1, the group may have begun at that commit, for example with a time as its `start`. In that
--   case, it did not receive the offsets of the step in this epoch. `offsets` leaves out those that a
--   repair has skipped after a lost end of the log.
-- if commits are missing: A step can consist of several commits
-- parameter group: Name of the group. (required)
-- parameter topic: Name of the topic; all topics if omitted.
-- parameter partition: Number of the partition; all partitions if omitted. [integer]
-- parameter min_step: Minimum number of offsets in a step. (default 1) [integer]
-- parameter limit: Maximum number of rows. (default 10) [integer]
-- The revisions of a life go on from `first_epoch` to `epoch`.
with recursive histories as (
    select topic, @life(:group, h.epoch) as first_epoch, max(epoch) as epoch, max(revision) as revision
    from (
        select topic, epoch, max(last_revision) as revision
        from snapshot_runs
        where group_name = :group and (:topic is null or topic = :topic)
          and typeof(last_revision) = 'integer'
        group by topic, epoch
    ) as h
    group by 1, 2
),
-- Offsets never go back within a life, so a span of revisions has no step that is larger than its
-- whole distance. Halve the spans until they are short. `found` is the offset at `middle`.
spans (topic, first_epoch, epoch, partition, low, before, middle, found, high, after) as (
    select h.topic, h.first_epoch, h.epoch, o.partition, 0, coalesce((
            select max(i.committed_offset)
            from lifecycle_records as l
            join initial_offsets as i using (file_id, position)
            where (l.group_name, i.topic, i.partition) = (:group, h.topic, o.partition)
              -- Inside the `or`, the upper bound would not limit the search in the index.
              and l.epoch between h.first_epoch and h.epoch
              and (l.epoch = h.first_epoch or i.revision = 0)
        ), 0), h.revision, max(o.committed_offset), h.revision, null
    from histories as h
    cross join offset_history as o
        on (o.group_name, o.topic, o.epoch, o.revision) = (:group, h.topic, h.epoch, h.revision)
    where @is_in_history(o.state) and (:partition is null or o.partition = :partition)
    group by h.topic, h.epoch, o.partition
    union all
    select topic, first_epoch, epoch, partition, iif(upper, middle, low), iif(upper, found, before),
        iif(upper, middle + (high - middle) / 2, low + (middle - low) / 2),
        coalesce((
            select (
                select committed_offset from snapshot_offsets as o
                where (o.file_id, o.position, o.partition) = (s.file_id, s.position, b.partition)
            )
            from snapshots as s
            where (s.group_name, s.topic) = (:group, b.topic) and s.epoch between b.first_epoch and b.epoch
              and s.revision > iif(upper, middle, low)
              and s.revision <= iif(upper, middle + (high - middle) / 2, low + (middle - low) / 2)
              and @is_in_history(s.state)
            order by s.epoch desc, s.revision desc
            limit 1
        ), iif(upper, found, before)),
        iif(upper, high, middle), iif(upper, after, found)
    from spans as b
    cross join (select 0 as upper union all select 1)
    where (high - low > 16 or after is null) and iif(upper, high > middle, middle > low)
      and (
        iif(upper, after - found, found - before) >= :min_step
        or :min_step <= 1 and (
            select disputed or exists (
                select 1 from offset_losses where group_name = :group and cause = 'moved_back'
            )
            from consumer_groups
            where group_name = :group
        )
      )
),
moves as (
    select b.topic, b.first_epoch, o.epoch, b.partition, o.revision, o.committed_offset as after,
        lag(o.committed_offset, 1, b.before) over (
            partition by b.topic, b.epoch, b.partition, b.low
            order by o.revision, o.committed_offset
        ) as before,
        o.file_id, o.position, o.committed_at
    from spans as b
    cross join offset_history as o
        on (o.group_name, o.topic, o.partition) = (:group, b.topic, b.partition)
        and o.epoch between b.first_epoch and b.epoch
        and o.revision > b.low and o.revision <= b.high
    where b.high - b.low <= 16 and b.after is not null and @is_in_history(o.state)
),
steps as (
    select *, (
        select revision from snapshots as s
        where (s.group_name, s.topic) = (:group, b.topic) and s.epoch between b.first_epoch and b.epoch
          and s.revision < b.revision and @is_in_history(s.state)
        order by s.epoch desc, s.revision desc
        limit 1
    ) as previous
    from (
        select * from moves
        where after > before and after - before >= :min_step
        order by after - before desc, epoch desc, revision desc, topic, partition
        -- The note on the limit counts this many further rows.
        limit min(:limit, 1000000000) + 10000
    ) as b
),
described as (
    select
        b.topic,
        b.partition,
        b.before as first_offset,
        @minus(b.after, 1) as last_offset,
        coalesce((
            select b.after - b.before
                - sum(min(l.last_offset + 1, b.after) - max(l.first_offset, b.before))
            from lost_offsets as l
            where (l.topic, l.partition, l.reason) = (b.topic, b.partition, 'unknown_end')
              and l.first_offset < b.after and l.last_offset >= b.before
        ), @minus(b.after, b.before)) as offsets,
        case
            when b.revision - coalesce(b.previous, 0) > 1 then 'several_commits'
            when (b.before = 0 or b.revision = 1) and not exists (
                select 1 from offset_history as o
                where (o.group_name, o.topic, o.revision, o.partition)
                    = (:group, b.topic, b.previous, b.partition)
                  and o.epoch between b.first_epoch and b.epoch
            ) then 'first_commit'
            else 'commit'
        end as kind,
        b.committed_at,
        b.epoch,
        b.revision,
        (
            select max(0, min(b.after, p.base_offset) - b.before)
            from consumer_groups as g, partitions as p
            where (g.group_name, p.topic, p.partition) = (:group, b.topic, b.partition)
              and @life(:group, g.epoch) = b.first_epoch
        ) as removed,
        b.file_id,
        b.position,
        b.before = 0 and exists (
            select 1 from group_lives as l
            where (l.group_name, l.epoch) = (:group, b.first_epoch) and @is_start(l.began, b.committed_at)
              and not exists (
                select 1 from lifecycle_records as r cross join initial_offsets using (file_id, position)
                where (r.group_name, r.epoch) = (:group, b.first_epoch)
              )
        ) as early
    from steps as b
)
select topic, partition, first_offset, last_offset, offsets, kind, committed_at, epoch, revision,
    removed, file_id, position,
    early and removed is offsets as at_start,
    early and removed is not offsets and kind <> 'commit' as may_be_start,
    exists (
        select 1 from operations as o
        where (o.group_name, o.revision, +o.topic, o.epoch) = (:group, d.revision, d.topic, d.epoch)
          and +o.kind = 'offsets_reset' and o.at >= d.committed_at
          and json_extract(o.details, '$.restored') is null
          and json_extract(o.new_values, '$.' || d.partition) - 1 = d.last_offset
    ) as reset
from described as d
where offsets >= max(:min_step, 1)
order by offsets desc, epoch desc, revision desc, topic, partition
limit :limit
