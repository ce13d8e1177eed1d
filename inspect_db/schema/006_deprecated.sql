-- The documented tables and views of schema 2, for programs that were written against it. No
-- listing shows them. docs/upgrading.md names their replacements.

create table unreachable_runs (
    file_id integer not null,
    position integer not null,
    length integer not null,
    records integer not null,
    first_offset any not null,
    last_offset any not null,
    primary key (file_id, position)
) strict, without rowid;

create table producer_runs (
    topic any not null,
    partition integer not null,
    producer any not null,
    epoch integer not null,
    first_sequence any not null,
    last_sequence any not null,
    first_offset any not null,
    last_offset any not null,
    records integer not null,
    gaps integer not null,
    duplicates integer not null,
    primary key (topic, partition, producer, epoch)
) strict, without rowid;

create view file_blocks as
select * from _file_blocks;

create view persistence_unit as
select path, kind, class, size, class <> 'derived' as needed, file_id
from files
where type = 'file'
  and class in ('authoritative', 'client_data', 'derived');

create view declared_without_storage as
select topic, partitions, partitions_on_disk - undeclared_partitions as storage_partitions
from topics
where missing_partitions > 0;

create view segment_sums as
select file_id, records, record_bytes as bytes, payload_bytes, largest_record as largest_bytes,
    keyed_records as keyed, transactional_records as transactional, control_records as control,
    unreachable_records as unreachable
from segments
where records > 0;

create view index_findings as
select row_number() over (order by finding_id) as index_finding_id, file_id, position, length, code,
    effect, message
from findings
where code glob 'index_*';

-- A shape is a header together with whether the record is reachable.
create view record_rows as
select r.file_id, r.position, r.length,
    iif(r.position < s.reachable_bytes, r.header_id, -r.header_id) as shape_id, r.record_offset,
    r.sequence, r.aggregate_version, r.key, r.payload_bytes,
    cast(r.payload as blob) as payload
from segments as s
join _record_rows as r on r.file_id = s.file_id;

create view record_shapes as
select u.shape_id, named_topic as topic, named_partition as partition, producer,
    producer_epoch as epoch, event_type, schema_version, transactional_id, transaction_state,
    transaction_marker, control_type, control_version, control_coordinator_epoch,
    u.shape_id > 0 as reachable
from (select distinct shape_id from record_rows) as u
join _record_headers on header_id = abs(u.shape_id);

create view aggregate_events as
select topic, partition, key, aggregate_version, record_offset, event_type, schema_version, file_id,
    position, length
from records
where key is not null
  and aggregate_version > 0
  and state = 'live';

create view recovered as
select not exists (
    select 1 from recovery_steps where step <= 3 and outcome in ('refuses', 'not_reached')
) as recovered;

create view consumer_status as
select phase, ready, failure, failure_code, restored_groups, restored_offsets, replayed_records,
    registration_records, offset_records, orphan_records, corrupt_records
from consumer_recovery;

create view replayed_groups as
select group_name, iif(topic is null, 'deleted', 'live') as state, topic, partition_count, epoch,
    floor
from consumer_groups;

create view replayed_offsets as
select group_name, topic, partition, committed_offset, log_start, log_end, lag, place, outside_by
from consumer_lag
where committed_offset is not null;

create view replayed_revisions as
select group_name, topic, max(revision) as revision
from (
    select group_name, topic, revision from snapshots where disposition = 'snapshot_current'
    union all
    select l.group_name, i.topic, i.revision
    from lifecycle_records as l
    join initial_offsets as i using (file_id, position)
    where l.disposition = 'lifecycle_current'
)
group by group_name, topic;

create view offset_snapshots as
select file_id, position, c.length, c.log_partition, c.log_offset, s.state, s.disposition, s.code,
    s.group_name, s.topic, s.epoch, s.revision, @short_time(s.committed_at) as timestamp,
    cast(s.content || ' ' || s.epoch || ' ' || s.revision || ' ' || s.group_name as blob) as canonical,
    s.previous_revision, @minus(s.revision, s.previous_revision) as revision_step
from _snapshot_chain as s
join consumer_records as c using (file_id, position);

create view offset_snapshot_items as
select file_id, position, item_partition, item_offset, previous_offset, change
from offset_revisions;

create view fenced_snapshots as
select s.group_name, s.topic, s.epoch, s.revision, s.disposition,
    case s.disposition
        when 'snapshot_no_lifecycle' then 'no registration of the group is in the log'
        when 'snapshot_fenced_deleted' then 'the group was deleted'
        when 'snapshot_fenced_epoch' then 'it belongs to another life of the group'
        when 'snapshot_stale_revision' then 'the registration carries newer offsets'
        when 'snapshot_equals_initial' then 'the registration carries the same offsets'
        when 'snapshot_duplicate' then 'the same record stands in the log already'
    end as reason,
    g.epoch as current_epoch, f.path, file_id, s.position, s.length
from offset_snapshots as s
join files as f using (file_id)
left join consumer_groups as g on g.group_name = s.group_name
where s.state = 'live'
  and s.disposition not in ('snapshot_current', 'snapshot_superseded', 'rejected', 'evidence');

create view epoch_conflicts as
select group_name, epoch, type, topic, partition_count, path, file_id, position, length
from lifecycle_epochs
where code = 'lifecycle_conflict';

create view revision_conflicts as
select group_name, s.topic, epoch, revision, code, path, file_id, position, length
from offset_snapshots as s
join files using (file_id)
where code in ('offset_snapshot_conflict', 'initial_offset_revision_conflict');

create view dropped_partitions as
select group_name, s.topic, epoch, revision, timestamp, path, file_id, position, length
from offset_snapshots as s
join files using (file_id)
where code = 'snapshot_dropped_partition';

-- A replay compares a snapshot with the last one that it accepted, which has the highest offsets.
create view offset_regressions as
select *
from (
    select group_name, topic, item_partition, epoch, revision, item_offset,
        coalesce((
            select max(h.committed_offset)
            from offset_history as h
            where (h.group_name, h.topic, h.epoch) = (r.group_name, r.topic, r.epoch)
              and h.partition = r.partition
              and h.revision < r.revision
              and h.disposition in ('snapshot_current', 'snapshot_superseded')
        ), previous_offset) as before_offset,
        timestamp, path, file_id, position, length
    from offset_revisions as r
    where code = 'snapshot_offset_regression'
)
where item_offset < before_offset;

create view producer_states as
select * from producers;

create view transaction_offsets as
select transactional_id, item, group_name, topic, partition, committed_offset as item_offset,
    registration_epoch
from staged_offsets;

create view open_transactions as
select t.transactional_id, t.producer, t.epoch, t.state, t.created_at, t.updated_at,
    t.staged_records, t.staged_offsets, count(p.topic) as partitions,
    count(p.topic) - count(p.marker) as partitions_without_marker
from transactions as t
left join transaction_partitions as p
    on p.transactional_id = t.transactional_id
   and p.producer_epoch = t.producer_epoch
   and p.staged_records > 0
where t.state not in ('committed', 'aborted')
  and t.expired = 0
  and t.ready = 0
group by t.transactional_id;
