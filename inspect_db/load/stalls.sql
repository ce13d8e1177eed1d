-- Fill _stalls: for each partition with unread records, find since when a group has had its current
-- offset. This follows totals.sql. A commit writes a snapshot of all of the group's offsets for one
-- topic, with the next revision. Here, the offset has stood since revision 3, for 2 commits:
--
--     revision   1    2    3    4    5
--     offset     10   20   30   30   30
--
-- If compaction has removed revision 2, the offset has stood *at least* since revision 3. Revisions go
-- on when a group grows, so the search covers the epochs of its life.
delete from _stalls;

insert into _stalls
-- The offsets of these groups may go back, which rules out a binary search.
with recursive irregular as materialized (
    select group_name from offset_losses where cause = 'moved_back'
    union
    select group_name from snapshots where code is not null
    union
    select group_name from consumer_groups where disputed
),
-- A binary search skips most of a long stall. Every snapshot from `high` on has the current offset,
-- and the last move is at most `width` revisions earlier.
search (group_name, topic, first_epoch, epoch, partition, committed_offset, unread, latest, high, width) as (
    select group_name, topic, @life(c.group_name, c.epoch), epoch, partition, committed_offset, unread,
        revision, revision,
        iif(typeof(revision) = 'integer' and group_name not in irregular, revision, 0)
    from committed_offsets as c
    -- A migrated database that was built without records has not counted the unread ones.
    where revision > 1 and coalesce(unread > 0, log_end > committed_offset)
    union all
    select group_name, topic, first_epoch, epoch, partition, committed_offset, unread, latest,
        high - width / 2 * (committed_offset is (
            select (
                select committed_offset from snapshot_offsets as o
                where (o.file_id, o.position, o.partition) = (s.file_id, s.position, c.partition)
            )
            from snapshots as s
            where (s.group_name, s.topic) = (c.group_name, c.topic) and s.epoch between c.first_epoch and c.epoch
              and s.revision >= high - width / 2 and @is_in_history(s.state)
            order by s.epoch, s.revision
        )),
        width - width / 2
    from search as c
    where width > 4
),
-- `before` is the last revision on disk without the current offset.
moves as materialized (
    select *, coalesce((
        select s.revision from snapshots as s
        where (s.group_name, s.topic) = (c.group_name, c.topic) and s.epoch between c.first_epoch and c.epoch
          and s.revision < high and @is_in_history(s.state)
          and c.committed_offset is not (
              select committed_offset from snapshot_offsets as o
              where (o.file_id, o.position, o.partition) = (s.file_id, s.position, c.partition)
          )
        order by s.epoch desc, s.revision desc
    ), 0) as before
    from search as c
    where width <= 4
),
stalls as materialized (
    select *, coalesce((
        select s.revision from snapshots as s
        where (s.group_name, s.topic) = (c.group_name, c.topic) and s.epoch between c.first_epoch and c.epoch
          and s.revision > before and s.revision <= latest and @is_in_history(s.state)
        order by s.epoch, s.revision
    ), latest) as since
    from moves as c
    where @minus(latest, before) > 1
)
select group_name, topic, partition, unread, (
        select min(s.committed_at) from snapshots as s
        where (s.group_name, s.topic) = (c.group_name, c.topic) and s.epoch between c.first_epoch and c.epoch
          and s.revision = since and @is_in_history(s.state)
    ), since, @minus(latest, since), @minus(since, before) > 1
from stalls as c;

-- A group that is stuck at the first record of a partition may have no offset for it. Its commits from
-- before it grew by that partition do not count.
insert into _stalls
select group_name, topic, partition, unread, null, null, (
        select iif(carried > 0, revision - carried, revision)
        from (
            select c.revision, (
                select i.revision
                from lifecycle_records as l
                cross join initial_offsets as i using (file_id, position)
                where (l.group_name, i.topic) = (c.group_name, c.topic)
                  and l.epoch between @life(c.group_name, c.epoch) and c.epoch
                  and l.partition_count > p.partition
                order by l.epoch
            ) as carried
            from committed_offsets as c
            where (c.group_name, c.topic) = (p.group_name, p.topic)
        )
    ) as commits, 0
from group_partitions as p
where committed_offset is null and coalesce(unread > 0, log_end > log_start) and commits > 0;
