-- Select from when until when each epoch of a group is known to have read a topic that has a row in
-- offset_losses.
--
-- Truncating or deleting a topic ends all groups that are registered for it or have committed to it.
-- So the topic kept its log from `since` to `until`. A group on a pattern counts only from its first
-- commit. An epoch that has grown lasted until the next one. The time '9' is after all others.
select t.topic, l.group_name, l.epoch, l.state, l.began, l.ended, l.last_commit, l.ended_by, t.since,
    max(t.since, coalesce(l.last_commit, '')) as last_active,
    coalesce(l.grown_from, l.epoch) as first_epoch,
    case l.state
        when 'current' then '9'
        when 'grown' then max(t.since, coalesce(
            lead(t.since) over (partition by t.topic, l.group_name order by l.epoch), l.last_commit, ''
        ))
        else max(t.since, coalesce(l.ended, l.last_commit, ''))
    end as until
from (
    select topic, group_name, epoch, min(at) as since
    from (
        select topic, group_name, iif(type = 'group_tombstone', epoch - 1, epoch) as epoch,
            written_at as at
        from lifecycle_records
        where @is_in_history(state)
        union all
        select topic, group_name, epoch, first_committed_at from snapshot_runs
    )
    where at is not null and topic in (select topic from offset_losses)
    group by topic, group_name, epoch
) as t
cross join group_lives as l on (l.group_name, l.epoch) = (t.group_name, t.epoch)
