-- The gaps in the histories of groups. The revisions of a group, topic and life are consecutive,
-- and so are the epochs of a group. So a gap shows that records are gone, and the records around it
-- give the times at which it `began` and `ended`. The three parts find:
--
-- 1. Missing revisions. A row of `snapshot_runs` summarises commits with consecutive revisions.
-- 2. Missing registrations. A registration and its tombstone each take one epoch. Such a gap
--    `hides_commits` unless each of its epochs still has commits, which the first part examines.
-- 3. Ended epochs that have lost all commits in a topic. Commits and registrations can be in
--    different partitions, which are compacted separately.
--
-- Compaction keeps a group's last commit in each topic. So an epoch can have lost all its commits
-- only if a later epoch has some.
with runs as materialized (
    select *, (
        select revision from "{schema}".snapshots
        where (group_name, topic) = (r.group_name, r.topic) and epoch between r.first_epoch and r.epoch
          and revision < r.first_revision and @is_in_history(state)
        order by epoch desc, revision desc limit 1
    ) as previous
    from (
        select r.*, coalesce(l.grown_from, r.epoch) as first_epoch
        from "{schema}".snapshot_runs as r
        left join "{schema}".group_lives as l using (group_name, epoch)
    ) as r
    where +first_revision > 1 -- with the plus, SQLite reads the index of runs, not every commit
      and (:group is null or group_name = :group) and (:topic is null or topic = :topic)
),
epoch_gaps as materialized (
    select group_name, began, ended, exists (
        select 1 from "{schema}"._histories
        where group_name = l.group_name and epoch > l.first_missing
          and (:topic is null or topic = :topic)
    ) and (l.epoch - first_missing + 1) / 2 > (
        select count(*) from "{schema}".group_lives
        where group_name = l.group_name and epoch >= l.first_missing and epoch < l.epoch
          and commits > 0
    ) as hides_commits
    from (
        select group_name, epoch, lag(written_at) over by_epoch as began, written_at as ended,
            lag(epoch + iif(type = 'group_registration', 2, 1), 1, 1) over by_epoch as first_missing
        from "{schema}".lifecycle_records
        where :group is null or group_name = :group
        window by_epoch as (partition by group_name order by epoch, written_at)
    ) as l
    where epoch > first_missing
),
last_epochs as materialized (
    select group_name, topic, max(epoch) as epoch from "{schema}"._histories
    where (:group is null or group_name = :group) and (:topic is null or topic = :topic)
      and epoch > 1 and exists (
        select 1 from "{schema}".files
        where topic = '__consumer_offsets' and marker_bytes is not null
      )
    group by group_name, topic
)
select group_name, coalesce(
    (select min(committed_at) from "{schema}".snapshots
     where (group_name, topic, revision) = (r.group_name, r.topic, r.previous)
       and epoch between r.first_epoch and r.epoch),
    (select min(written_at) from "{schema}".lifecycle_records
     where (group_name, epoch) = (r.group_name, r.first_epoch))
) as began, first_committed_at as ended, true as hides_commits
from runs as r
where first_revision - 1 > coalesce(previous, 0)
  and first_revision - 1 > (
    select coalesce(max(i.revision), 0)
    from "{schema}".lifecycle_records as l
    join "{schema}".initial_offsets as i using (file_id, position)
    where (l.group_name, i.topic, l.epoch) = (r.group_name, r.topic, r.first_epoch)
  )
union all
select * from epoch_gaps as g
where hides_commits or :topic is null or (
    select @include(sql/notes/limits, _may_have_read_topic.sql)
    from "{schema}".lifecycle_records where group_name = g.group_name
)
union all
select l.group_name, l.began, coalesce(l.ended, (
    select written_at from "{schema}".lifecycle_records
    where group_name = l.group_name and epoch > l.epoch order by epoch limit 1
)), true
from last_epochs as t
cross join "{schema}".group_lives as l on l.group_name = t.group_name and l.epoch < t.epoch
where l.state = 'over'
  and (l.topic = t.topic or t.topic glob replace(substr(l.topic, 1, 10000), '[', '[[]'))
  and not exists (
    select 1 from "{schema}".snapshot_runs
    where (group_name, topic) = (l.group_name, t.topic)
      and epoch between coalesce(l.grown_from, l.epoch) and l.epoch
  )
