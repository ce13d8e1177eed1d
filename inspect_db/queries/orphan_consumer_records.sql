-- title: Orphan consumer records
-- question: Which records does the metric cursus_consumer_metadata_orphan_records count?
-- occasion: offsets and groups
-- answer: group_name epoch revision disposition
-- how to read: Each row is a record of __consumer_offsets that a broker reads at startup, but does
--   not use. Most are harmless: they belong to a deleted group or an earlier epoch, as after a
--   growth, or duplicate another record. But if the `disposition` is `snapshot_no_lifecycle`, the registration of the
--   group is lost, and its offsets with it. A commit that a later revision of the current epoch has
--   replaced is not an orphan. A broker sets the metric at startup, so the number of rows differs if
--   groups were deleted or records were compacted since then, or if the broker refuses to start.
--   A later upstream broker also counts each outdated record of members or reserved offsets.
--   These records have nothing to do with orphaned directories.
-- parameter group: Name of the group; all groups if omitted.
with unused as materialized (
    select group_name, topic, epoch, revision, file_id, position
    from snapshots
    where disposition not in ('snapshot_current', 'snapshot_superseded', 'rejected', 'evidence')
      and (:group is null or group_name = :group)
    union all
    select group_name, topic, epoch, null, file_id, position
    from lifecycle_records
    where disposition not in ('lifecycle_current', 'rejected', 'evidence')
      and (:group is null or group_name = :group)
    union all
    select group_name, topic, epoch, revision, file_id, position
    from later_consumer_records
    cross join consumer_records using (file_id, position)
    where disposition = 'state_superseded' and (:group is null or group_name = :group)
)
select u.group_name, u.topic, u.epoch, u.revision, r.disposition, r.type, r.log_partition,
    r.log_offset, f.path, r.position
from unused as u
cross join consumer_records as r on (r.file_id, r.position) = (u.file_id, u.position)
cross join files as f on f.file_id = r.file_id
order by u.group_name, u.epoch, u.topic, u.revision, r.log_partition, r.log_offset
