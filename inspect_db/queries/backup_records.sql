-- title: Records missing from a backup
-- question: Which records would be lost if a given backup replaced this directory?
-- occasion: damage and backups
-- how to read: Each row is a partition that would lose records. A record is lost if the backup has
--   no record with the same offset, content and append time, or if the topic was truncated in
--   between. Build the databases of this directory and of the backup with the same value of
--   --payload-bytes, because the query also compares the payloads.
-- needs: payloads
-- parameter backup: Path of the database that was built from the backup. (required) [database]
with logs as (
    select topic, instance_id, @include(load, log_epoch.sql) as epoch
    from (select * from main.topics union all select * from backup.topics)
),
reset as (
    select topic from logs
    group by topic
    having min(epoch) <> max(epoch) or min(instance_id) <> max(instance_id)
),
both_sides as (
    select 0 as in_backup, * from main.records where state <> 'deleted'
    union all
    select 1, * from backup.records where state <> 'deleted'
)
select topic, partition, count(distinct record_offset) as records,
    min(record_offset) as first_offset, max(record_offset) as last_offset
from (
    select topic, partition, record_offset from both_sides
    group by topic, partition, record_offset, key, payload, metadata, event_type, schema_version,
        aggregate_version, producer, producer_epoch, sequence, transactional_id, transaction_state,
        transaction_marker, control_type, control_version, control_coordinator_epoch, control_key,
        control_value, named_topic, named_partition
    having not min(in_backup)
        and (not max(in_backup) or min(appended_at) <> max(appended_at) or topic in reset)
)
group by topic, partition
order by topic, partition
