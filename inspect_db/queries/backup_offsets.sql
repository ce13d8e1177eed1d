-- title: Offsets in a backup
-- question: How would the offsets of the groups change if a given backup replaced this directory?
-- occasion: damage and backups
-- answer: offset_now offset_in_backup
-- how to read: After the restore, a group would continue at `offset_in_backup`. If this offset is
--   lower than `offset_now`, the group would receive records again. If `offset_in_backup` is null,
--   the group would start from the beginning. `registered_again` is 1 if the group was deleted and
--   registered again in between, as when its topic is truncated or deleted. The two offsets can
--   then belong to different logs, so the row is listed even if they are equal.
-- parameter backup: Path of the database that was built from the backup. (required) [database]
select
    group_name,
    topic,
    partition,
    max(offset_now) as offset_now,
    max(committed_now) as committed_now,
    max(offset_in_backup) as offset_in_backup,
    max(committed_in_backup) as committed_in_backup,
    max(first_epoch) > min(epoch) as registered_again
from (
    select group_name, topic, partition, committed_offset as offset_now,
        committed_at as committed_now, null as offset_in_backup, null as committed_in_backup,
        epoch, coalesce(grown_from, epoch) as first_epoch
    from main.committed_offsets left join (
        select group_name, epoch, grown_from from main.group_lives
    ) using (group_name, epoch)
    union all
    select group_name, topic, partition, null, null, committed_offset, committed_at,
        epoch, coalesce(grown_from, epoch)
    from backup.committed_offsets left join (
        select group_name, epoch, grown_from from backup.group_lives
    ) using (group_name, epoch)
)
group by group_name, topic, partition
having max(offset_now) is not max(offset_in_backup) or registered_again
order by group_name, topic, partition
