-- title: Records missing from a backup
-- question: Which records would be lost if a given backup replaced this directory?
-- occasion: damage and backups
-- how to read: Each row is a partition that would lose records. A record is lost if the backup has
--   no record with the same offset and the same content. Build the databases of this directory
--   and of the backup with the same value of --payload-bytes, because the query also compares the
--   payloads.
-- needs: payloads
-- parameter backup: Path of the database that was built from the backup. (required) [database]
select
    topic,
    partition,
    count(distinct record_offset) as records,
    min(record_offset) as first_offset,
    max(record_offset) as last_offset
from (
    select topic, partition, record_offset, key, payload, metadata, event_type, schema_version,
        aggregate_version, producer, producer_epoch, sequence, transactional_id, transaction_state,
        transaction_marker, control_type, control_version, control_coordinator_epoch, control_key,
        control_value, named_topic, named_partition
    from main.records
    where state <> 'deleted'
    except
    select topic, partition, record_offset, key, payload, metadata, event_type, schema_version,
        aggregate_version, producer, producer_epoch, sequence, transactional_id, transaction_state,
        transaction_marker, control_type, control_version, control_coordinator_epoch, control_key,
        control_value, named_topic, named_partition
    from backup.records
    where state <> 'deleted'
)
group by topic, partition
order by topic, partition
