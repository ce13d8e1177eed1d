-- The rules are those of docs/spec/journal.md, section 5. `payload` repeats two conditions, because
-- SQLite may evaluate a user's json_extract() before it has applied them.
create view committed_records ( -- The records that a read-committed consumer would receive from the log. It omits markers, aborted records, `__consumer_offsets`, and everything from the first undecided record of a partition onwards.
    topic, -- Name of the topic.
    partition, -- Number of the partition.
    record_offset, -- Offset of the record.
    key, -- Key, or null.
    payload, -- The whole payload, as text if it is UTF-8 without NUL, and otherwise as a BLOB. It is null if it is longer than the `--payload-bytes` of the build.
    payload_bytes, -- Size of the payload in bytes.
    metadata, -- Metadata, or null.
    event_type, -- Event type, or null.
    schema_version, -- Schema version of the event.
    aggregate_version, -- Version of the aggregate; 0 in topics without event sourcing.
    producer, -- Producer id, or null.
    transactional_id, -- Transactional id, or null.
    file_id, -- ID of the segment file.
    position -- Byte position of the record's length prefix in the file.
) as
with decided as not materialized (
    -- A broker completes a `committing` transaction at startup.
    select *, outcome = 'committing' or (outcome, marker) is ('committed', 'commit') as visible
    from transaction_partitions
),
stable as materialized (
    select topic, partition, min(first_offset) as end_offset
    from (
        select topic, partition, min(first_offset) as first_offset
        from decided
        where written_records > 0
        group by transactional_id, producer_epoch, topic, partition
        having not max(visible or (outcome, marker) is ('aborted', 'abort'))
    )
    group by topic, partition
)
select
    r.topic,
    r.partition,
    r.record_offset,
    r.key,
    case
        when r.state <> 'live' or r.transaction_marker is not null then null
        when r.payload_bytes = 0 then ''
        when length(cast(r.payload as blob)) = r.payload_bytes then r.payload
    end,
    r.payload_bytes,
    r.metadata,
    r.event_type,
    r.schema_version,
    r.aggregate_version,
    r.producer,
    r.transactional_id,
    r.file_id,
    r.position
from partitions as p
left join stable as s on (s.topic, s.partition) = (p.topic, p.partition)
cross join records as r on (r.topic, r.partition) = (p.topic, p.partition)
where p.topic <> '__consumer_offsets'
  and r.state = 'live'
  and r.transaction_marker is null
  and coalesce(r.record_offset < p.hwm_effective, true)
  and coalesce(r.record_offset < s.end_offset, true)
  and (
    (r.transactional_id is null and r.transaction_state is null)
    or r.transaction_state is not 'aborted' and exists (
        select 1
        from decided as d
        where (d.transactional_id, d.producer_epoch, d.topic, d.partition)
            = (r.transactional_id, r.producer_epoch, r.topic, r.partition)
          and d.visible
          and r.record_offset between d.first_offset and d.last_offset
    )
  );
