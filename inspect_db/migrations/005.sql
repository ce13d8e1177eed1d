-- adds: build(records_mode) topics(directory partitions storage_partitions instance_id
-- adds: truncate_revision truncate_epoch aggregate_replay) partitions(data_records
-- adds: unreachable_data_records internal first_offset record_count segment_count deleted_count
-- adds: damaged) segments(deleted record_count expected_next missing_offsets unreachable_records)
-- adds: lifecycle_records(length log_partition log_offset timestamp canonical)
-- adds: initial_offsets(item_partition item_offset) historical_offsets(item_offset)
-- adds: consumer_groups(floor committed_partitions recovered) committed_offsets(recovered)
-- adds: offset_losses(cause) journal_frames(epoch salvage) transactions(epoch created_at
-- adds: updated_at) transaction_partitions(epoch open_records first_open_offset)
-- adds: aggregate_gaps(length) unreachable_runs producer_runs later_consumer_records
-- adds: later_consumer_items orphan_directories snapshot_runs group_partitions consumer_lag
-- adds: lifecycle_epochs offset_revisions file_blocks persistence_unit declared_without_storage
-- adds: segment_sums index_findings record_rows record_shapes aggregate_events recovered
-- adds: consumer_status replayed_groups replayed_offsets replayed_revisions offset_snapshots
-- adds: offset_snapshot_items fenced_snapshots epoch_conflicts revision_conflicts
-- adds: dropped_partitions offset_regressions producer_states transaction_offsets open_transactions
-- removes: consumer_records(file_id position length log_partition log_offset state disposition code
-- removes: type generation key payload) snapshots(group_name topic epoch revision committed_at
-- removes: state disposition code disputed content file_id position) snapshot_offsets(file_id
-- removes: position partition committed_offset) snapshots_by_group snapshots_disputed

alter table partitions add data_records integer;
alter table partitions add unreachable_data_records integer;

-- Where no offset occurs twice and every record is reachable, the sums of the segments are enough.
update partitions as p
set data_records = p.live_records - s.control_records, unreachable_data_records = 0
from (
    select topic, partition, sum(iif(state = 'live', control_records, 0)) as control_records
    from segments
    group by topic, partition
    having not max(seam in ('overlap', 'misnamed', 'unknown'))
) as s
where (s.topic, s.partition) = (p.topic, p.partition)
  and p.unreachable_records = 0;

update partitions as p set (data_records, unreachable_data_records) = (
    select count(*) filter (where data_reached), count(*) filter (where data and not reached)
    from (
        select max(r.position < s.reachable_bytes) as reached, max(h.control_type is null) as data,
            max(r.position < s.reachable_bytes and h.control_type is null) as data_reached
        from segments as s
        cross join _record_rows as r using (file_id)
        cross join _record_headers as h using (header_id)
        where (s.topic, s.partition, s.state) = (p.topic, p.partition, 'live')
        group by r.record_offset
    )
)
where data_records is null
  and (live_segments = 0 or (select records from build) = 'all');

-- Each snapshot becomes a run of its own.

create table _histories as
select row_number() over () as history_id, group_name, topic, epoch
from (select distinct group_name, topic, epoch from snapshots);

create index _histories_by_name on _histories (group_name, topic, epoch);

create table _consumer_records as
select c.*, h.history_id, s.revision, s.revision as last_revision, s.committed_at, s.content,
    coalesce(s.disputed, 0) as disputed
from consumer_records as c
left join snapshots as s using (file_id, position)
left join _histories as h using (group_name, topic, epoch);

alter table snapshot_offsets rename to _base_offsets;
drop table snapshots;
drop table consumer_records;

alter table offset_losses add cause text;

insert into _unrecorded values
    ('formats', 'the formats of other brokers that schema 5 decodes'),
    ('checks', 'the findings of the checks that came with schema 5');
alter table _record_headers add shared_key any;
