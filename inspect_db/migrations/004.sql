-- adds: build(first_cause records) files(modified_at changed_at) topics(declared_partitions
-- adds: partitions_on_disk missing_partitions undeclared_partitions segments)
-- adds: partitions(base_offset live_segments deleted_segments live_records unreachable_records
-- adds: damaged_offsets) segments(state records record_bytes reachable_records reachable_bytes
-- adds: payload_bytes largest_record keyed_records transactional_records control_records) damage
-- adds: consumer_recovery consumer_records(type generation) lifecycle_records(written_at content)
-- adds: snapshots snapshot_offsets initial_offsets(partition committed_offset)
-- adds: historical_offsets(committed_offset) group_lives offset_losses
-- adds: journal_frames(producer_epoch updated_at_written after_damage) transactions(producer_epoch
-- adds: began_at began_at_written changed_at changed_at_written after_damage)
-- adds: transaction_partitions(producer_epoch outcome written_records first_offset last_offset
-- adds: staged_offsets) staged_offsets producers producer_gaps inventory offset_history events
-- removes: build(records_mode) consumer_status(phase ready failure failure_code restored_groups
-- removes: restored_offsets replayed_records registration_records offset_records orphan_records
-- removes: corrupt_records) file_blocks(file_id block position length sha256) topics(directory
-- removes: partitions storage_partitions) partitions(internal first_offset record_count
-- removes: segment_count deleted_count damaged) segments(deleted record_count expected_next
-- removes: missing_offsets unreachable_records) unreachable_runs(file_id position length records
-- removes: first_offset last_offset) segment_sums(file_id records bytes payload_bytes largest_bytes
-- removes: keyed transactional control unreachable) index_findings(index_finding_id file_id
-- removes: position length code effect message) record_shapes(shape_id topic partition producer
-- removes: epoch event_type schema_version transactional_id transaction_state transaction_marker
-- removes: control_type control_version control_coordinator_epoch reachable) record_rows(file_id
-- removes: position length shape_id record_offset sequence aggregate_version key payload_bytes
-- removes: payload) kept_scans(file_id state) kept_batches(file_id batch data)
-- removes: consumer_records(shape newer_version) lifecycle_records(length log_partition log_offset
-- removes: timestamp canonical) offset_snapshots(file_id position length log_partition log_offset
-- removes: state disposition code group_name topic epoch revision timestamp canonical
-- removes: previous_revision revision_step) offset_snapshot_items(file_id position item_partition
-- removes: item_offset previous_offset change) initial_offsets(item_partition item_offset)
-- removes: historical_offsets(item_offset) replayed_groups(group_name state topic partition_count
-- removes: epoch floor) replayed_revisions(group_name topic revision) replayed_offsets(group_name
-- removes: topic partition committed_offset log_start log_end lag place outside_by)
-- removes: journal_frames(epoch salvage) transactions(epoch created_at updated_at)
-- removes: transaction_partitions(epoch open_records first_open_offset)
-- removes: transaction_offsets(transactional_id item group_name topic partition item_offset
-- removes: registration_epoch) producer_states(topic partition producer log_epoch log_sequence
-- removes: checkpoint_epoch checkpoint_sequence effective_epoch effective_sequence)
-- removes: producer_runs(topic partition producer epoch first_sequence last_sequence first_offset
-- removes: last_offset records gaps duplicates) aggregate_gaps(length) offset_snapshots_by_group
-- removes: aggregate_events recovered consumer_lag lifecycle_epochs offset_revisions
-- removes: fenced_snapshots epoch_conflicts revision_conflicts dropped_partitions
-- removes: orphan_directories declared_without_storage open_transactions persistence_unit cm_record
-- removes: cm_item check_q1 check_q2 check_q3 cm_current cm_held check_q4 cm_live check_q8 check_q7
-- removes: cm_state_item cm_chain check_q5 check_q6 check_q9 check_q10 check_q11 check_q12
-- removes: offset_regressions

-- schema2.py defines the functions, renames each table that this script reads as _old_NAME, and
-- fills _reached, _log_ends, _unread and damage.

alter table file_blocks rename to _file_blocks;
alter table consumer_status rename to consumer_recovery;
alter table producer_states rename to producers;
alter table record_rows rename to _record_rows;
alter table _record_rows rename shape_id to header_id;
alter table _record_rows add metadata any;

-- Schema 2 stored every payload as a BLOB, which the JSON functions do not read as text.
alter table _record_rows rename payload to blob_payload;
alter table _record_rows add payload any;
update _record_rows set payload = to_sql_name(blob_payload) where blob_payload is not null;

create table _record_headers as
select *, shape_id as header_id, topic as named_topic, partition as named_partition,
    epoch as producer_epoch
from _old_record_shapes;

create index _headers_by_id on _record_headers (header_id);

create table build as
select *, records_mode as records,
    (
        select min(finding_id) from findings where effect = cause_of(verdict) and step is not null
    ) as first_cause
from _old_build;

update build set built_at = long_time(built_at), as_of = long_time(as_of);
update recovery_actions set detail = json_insert(detail, '$.files', json_array());

create table files as
select *, unix_time(mtime_ns) as modified_at, unix_time(ctime_ns) as changed_at
from _old_files;

-- Logs

create table segments as
select s.*, iif(s.deleted, 'deleted', 'live') as state, coalesce(m.records, 0) as records,
    coalesce(m.bytes, 0) as record_bytes, r.records as reachable_records, r.bytes as reachable_bytes,
    coalesce(m.payload_bytes, 0) as payload_bytes, coalesce(m.largest_bytes, 0) as largest_record,
    coalesce(m.keyed, 0) as keyed_records, coalesce(m.transactional, 0) as transactional_records,
    coalesce(m.control, 0) as control_records
from _old_segments as s
join _reached as r using (file_id)
left join _old_segment_sums as m using (file_id);

create table partitions as
select p.topic, p.partition, min(s.base_offset) as base_offset,
    coalesce(p.first_offset, max(s.base_offset), 0) as log_start, e.log_end, p.next_offset,
    p.hwm_checkpoint, p.hwm_effective, p.segment_count as live_segments,
    p.deleted_count as deleted_segments, coalesce(sum(s.reachable_records), 0) as live_records,
    coalesce(sum(s.records - s.reachable_records), 0) as unreachable_records, e.missing_offsets,
    e.damaged_offsets, p.cut_position, p.readable
from _old_partitions as p
join _log_ends as e using (topic, partition)
left join segments as s on (s.topic, s.partition, s.state) = (p.topic, p.partition, 'live')
group by p.topic, p.partition;

create table topics as
select *, partitions as declared_partitions,
    coalesce(partitions, 0) - expected as missing_partitions,
    partitions_on_disk - expected as undeclared_partitions
from (
    select t.*, count(*) filter (where p.segment_count > 0) as partitions_on_disk,
        count(*) filter (where p.segment_count > 0 and p.partition < t.partitions) as expected,
        coalesce(sum(p.segment_count + p.deleted_count), 0) as segments
    from _old_topics as t
    left join _old_partitions as p using (topic)
    group by t.topic
);

-- Schema 2 calls a topic `undeclared` only if the manifest could be read.
update topics
set declared = null, state = 'unknown', missing_partitions = null, undeclared_partitions = null
where not exists (select 1 from _old_topics where declared or state = 'undeclared');

update topics set state = 'undeclared' where declared = 0;

-- Groups

create table lifecycle_records as
select *, long_time(timestamp) as written_at, short_digest(canonical) as content
from _old_lifecycle_records;

create table snapshots as
select group_name, topic, epoch, revision, long_time(timestamp) as committed_at, state, disposition,
    code, short_digest(canonical) as content, file_id, position,
    @is_in_history(state) and exists (
        select 1
        from _old_offset_snapshots as o
        where (o.group_name, o.topic, o.epoch, o.revision)
            = (s.group_name, s.topic, s.epoch, s.revision)
          and @is_in_history(o.state)
          and o.canonical <> s.canonical
    ) as disputed
from _old_offset_snapshots as s;

create table snapshot_offsets as
select file_id, position, item_partition as partition, item_offset as committed_offset
from _old_offset_snapshot_items;

create table initial_offsets as
select *, item_partition as partition, item_offset as committed_offset from _old_initial_offsets;

create table historical_offsets as
select *, item_offset as committed_offset from _old_historical_offsets;

create table consumer_records as
select c.*, coalesce('version ' || c.newer_version, c.shape) as generation,
    iif(s.file_id is null, l.type, 'offset_snapshot') as type
from _old_consumer_records as c
left join _old_lifecycle_records as l using (file_id, position)
left join _old_offset_snapshots as s using (file_id, position);

create temp table disputes as
select distinct group_name, topic, epoch from snapshots where disputed;

create temp table lifecycles as
select group_name, epoch, count(distinct content) > 1 as conflicting,
    min(topic) filter (where type = 'group_registration') as topic,
    min(written_at) filter (where type = 'group_registration') as began,
    min(written_at) filter (where type = 'group_tombstone') as deleted,
    @minus(epoch, 1) as epoch_before
from lifecycle_records
where @is_in_history(state)
group by group_name, epoch;

create index temp.lifecycles_by_group on lifecycles (group_name, epoch);

create table consumer_groups as
select group_name, iif(l.conflicting, 'conflict', g.state) as state, g.topic, g.partition_count,
    epoch, g.floor as next_epoch, group_name in (select group_name from disputes) as disputed
from _old_replayed_groups as g
left join lifecycles as l using (group_name, epoch);

create table committed_offsets as
select o.group_name, o.topic, o.partition, o.committed_offset, g.epoch, v.revision,
    (
        select long_time(timestamp)
        from _old_offset_snapshots as s
        where (s.group_name, s.topic, s.epoch, s.revision, s.disposition)
            = (o.group_name, o.topic, g.epoch, v.revision, 'snapshot_current')
    ) as committed_at,
    (o.group_name, o.topic) in (select group_name, topic from disputes) as disputed,
    u.place, u.unread, u.unreachable, p.base_offset as log_start,
    iif(p.base_offset is null, null, p.log_end) as log_end
from _old_replayed_offsets as o
join _unread as u using (group_name, topic, partition)
left join partitions as p using (topic, partition)
left join _old_replayed_revisions as v using (group_name, topic)
join _old_replayed_groups as g using (group_name);

create table group_lives as
with commits as (
    select group_name, epoch, max(committed_at) as last_commit, max(disputed) as disputed,
        count(distinct revision || ' ' || hex(topic)) as commits
    from snapshots
    where @is_in_history(state)
    group by group_name, epoch
),
lives as (
    select group_name, epoch from commits
    union select group_name, epoch from lifecycles where topic is not null
    union select group_name, epoch_before from lifecycles where deleted is not null
)
select v.group_name, v.epoch, l.topic,
    case
        when l.conflicting or c.disputed then 'conflict'
        when v.epoch < (select max(epoch) from lifecycles where group_name = v.group_name) then 'over'
        when l.epoch is not null then 'current'
        else 'unregistered'
    end as state,
    l.began, n.deleted as ended, c.last_commit, coalesce(c.commits, 0) as commits
from lives as v
left join commits as c using (group_name, epoch)
left join lifecycles as l using (group_name, epoch)
left join lifecycles as n on (n.group_name, n.epoch_before) = (v.group_name, v.epoch);

create table offset_losses as
with pairs as (
    select group_name, topic, item_partition as partition, epoch as epoch_before,
        item_offset as offset_before, committed_at as committed_before,
        lead(epoch) over history as next_epoch, lead(item_offset) over history as offset_after,
        lead(committed_at) over history as committed_after
    from snapshots
    join _old_offset_snapshot_items using (file_id, position)
    where @is_in_history(state)
      and (group_name, topic) not in (select group_name, topic from disputes)
    window history as (partition by group_name, topic, item_partition order by epoch, revision)
)
select p.*, coalesce(p.next_epoch, l.epoch) as epoch_after
from pairs as p
left join (
    select group_name, max(epoch) as epoch, topic from lifecycles group by group_name
) as l using (group_name)
where p.offset_after < p.offset_before
   or (p.next_epoch is null and l.topic is not null and l.epoch > p.epoch_before)
group by p.group_name, p.topic, p.partition, p.epoch_before, p.offset_before, epoch_after;

-- Transactions and producers

create table journal_frames as
select file_id, position, length, version, kind, nullif(transactional_id, '') as transactional_id,
    epoch as producer_epoch, revision, nullif(state, '') as state,
    long_time(updated_at) as updated_at,
    iif(long_time(updated_at) is null, updated_at, null) as updated_at_written,
    salvage as after_damage
from _old_journal_frames;

create table transactions as
select *, epoch as producer_epoch, 0 as after_damage, long_time(created_at) as began_at,
    iif(long_time(created_at) is null, created_at, null) as began_at_written,
    long_time(updated_at) as changed_at,
    iif(long_time(updated_at) is null, updated_at, null) as changed_at_written
from _old_transactions;

create table staged_offsets as
select *, item_offset as committed_offset from _old_transaction_offsets;

create temp view live_records as
select s.topic, s.partition, s.transactional_records, r.record_offset, r.sequence, h.producer,
    h.epoch, h.transactional_id, h.control_type, h.transaction_marker
from segments as s
cross join _record_rows as r on r.file_id = s.file_id
cross join _old_record_shapes as h on h.shape_id = r.header_id
where s.state = 'live';

create table transaction_partitions as
with transactional as materialized (
    select * from live_records where transactional_records > 0 and transactional_id is not null
),
markers as (
    select transactional_id, epoch, topic, partition, transaction_marker as marker,
        max(record_offset) as marker_offset
    from transactional
    where control_type is not null
    group by 1, 2, 3, 4
),
written as (
    select transactional_id, epoch, topic, partition,
        iif(record_offset < marker_offset, marker, null) as marker,
        iif(record_offset < marker_offset, marker_offset, null) as marker_offset,
        count(distinct record_offset) as records, min(record_offset) as first_offset,
        max(record_offset) as last_offset
    from transactional
    left join markers using (transactional_id, epoch, topic, partition)
    where control_type is null
    group by 1, 2, 3, 4, 5
    union all -- partitions whose records are not in the database
    select transactional_id, epoch, topic, partition, marker, marker_offset, open_records,
        first_open_offset, null
    from _old_transaction_partitions
    where open_records > 0
      and (topic, partition) not in (select topic, partition from transactional)
),
outcomes as (
    select w.transactional_id, w.epoch, topic, partition,
        case
            when marker = 'commit' and coalesce(t.state, 'committed') = 'committed' then 'committed'
            when t.state = 'aborted' or (t.state is null and marker = 'abort') then 'aborted'
            when t.state = 'committing' then 'committing'
            else 'undecided'
        end as outcome,
        sum(records) as records, min(first_offset) as first_offset, max(last_offset) as last_offset,
        max(marker) as marker, max(marker_offset) as marker_offset
    from written as w
    left join _old_transactions as t
        on (t.transactional_id, t.epoch, t.expired) = (w.transactional_id, w.epoch, 0)
    group by 1, 2, 3, 4, 5
),
staged as (
    select transactional_id, epoch, topic, partition, sum(records) as records,
        sum(offsets) as offsets
    from (
        select transactional_id, epoch, topic, partition, staged_records as records, 0 as offsets
        from _old_transaction_partitions
        where staged_records > 0
        union all
        select transactional_id, epoch, topic, partition, 0, 1
        from staged_offsets
        join _old_transactions using (transactional_id)
        union all
        select transactional_id, epoch, topic, partition, 0, 0 from outcomes
    )
    group by 1, 2, 3, 4
)
select transactional_id, epoch as producer_epoch, topic, partition,
    coalesce(outcome, 'staged') as outcome, coalesce(o.records, 0) as written_records, first_offset,
    last_offset, marker, marker_offset,
    iif(row_number() over same = 1, s.records, 0) as staged_records,
    iif(row_number() over same = 1, s.offsets, 0) as staged_offsets
from staged as s
left join outcomes as o using (transactional_id, epoch, topic, partition)
where outcome is not null or s.records + s.offsets > 0
window same as (partition by transactional_id, epoch, topic, partition order by first_offset);

create table producer_gaps as
with suspects as materialized (
    select topic, partition
    from producer_runs
    left join producers using (topic, partition, producer)
    where gaps + duplicates > 0 or checkpoint_sequence > last_sequence
    union select topic, partition from partitions where unreachable_records > 0
    union select topic, partition from partitions where hwm_effective is null
    except select topic, partition from files where marker_bytes is not null
),
pairs as (
    select topic, partition, producer, epoch, sequence, min(record_offset) as offset_before,
        lead(sequence) over run as next_sequence, lead(min(record_offset)) over run as offset_after
    from live_records
    where (topic, partition) in suspects
      and producer is not null
      and sequence is not null
    group by topic, partition, producer, epoch, sequence
    window run as (partition by topic, partition, producer, epoch order by sequence)
)
select topic, partition, producer, epoch as producer_epoch, @minus(sequence, -1) as first_missing,
    coalesce(
        @minus(next_sequence, 1), iif(checkpoint_epoch = epoch, checkpoint_sequence, null)
    ) as last_missing,
    offset_before, offset_after
from pairs
left join producers using (topic, partition, producer)
where first_missing <= last_missing;

drop view live_records;

insert into _unrecorded values
    ('formats', 'the formats of other brokers that schema 4 decodes'),
    ('checks', 'the findings of the checks that came with schema 4'),
    ('verdict', 'a verdict that has all problems'),
    ('record metadata', 'the metadata of records'),
    ('query backup_records', 'the metadata of records');

insert into _unrecorded
select 'query producer_gaps', 'the gaps of producers' from build where records <> 'all'
union all
select 'query transaction_outcomes', 'the outcomes of transactions' from build where records <> 'all';
