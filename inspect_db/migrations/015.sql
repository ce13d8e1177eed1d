-- adds: _listed_topics lost_offsets operations
-- adds: passed_records _passes _topic_groups
-- adds: group_lives(grown_from ended_by) removals topics(snapshot_retention)
-- removes: build(records_mode) topics(directory storage_partitions) partitions(internal
-- removes: first_offset record_count segment_count deleted_count damaged) segments(deleted
-- removes: record_count expected_next missing_offsets unreachable_records) lifecycle_records(length
-- removes: log_partition log_offset timestamp canonical) initial_offsets(item_partition
-- removes: item_offset) historical_offsets(item_offset) consumer_groups(floor committed_partitions
-- removes: recovered) committed_offsets(recovered) history_backups(unconfirmed)
-- removes: history_gaps(unconfirmed) journal_frames(epoch salvage) transactions(epoch created_at
-- removes: updated_at) transaction_partitions(epoch open_records first_open_offset)
-- removes: aggregate_gaps(length) unreachable_runs(file_id position length records first_offset
-- removes: last_offset) producer_runs(topic partition producer epoch first_sequence last_sequence
-- removes: first_offset last_offset records gaps duplicates) file_blocks persistence_unit
-- removes: declared_without_storage segment_sums index_findings record_rows record_shapes
-- removes: aggregate_events recovered consumer_status replayed_groups replayed_offsets
-- removes: replayed_revisions offset_snapshots offset_snapshot_items fenced_snapshots
-- removes: epoch_conflicts revision_conflicts dropped_partitions offset_regressions producer_states
-- removes: transaction_offsets open_transactions
-- removes: restores(file_id position restored_at went_back_to source archive)
-- removes: way_out_with_offsets(step text command owner without_it)

-- A restore may have abandoned a record from a backup that no newer copy confirms. Like a record in
-- a deleted segment, it stays in the tables, and counts for nothing. So its span is a gap.
update _consumer_records set state = 'deleted' where file_id < 0 and state = 'unconfirmed';
update lifecycle_records set state = 'deleted' where state = 'unconfirmed';
update history_gaps set records = records + unconfirmed where unconfirmed;

-- Digests become text. An archive or a case was unpacked for the build, so the change times,
-- devices and inodes were those of a temporary copy. Without `--hash`, only such a build has stored
-- the blocks of files that are neither logs nor the journal. With it, the path or the times show it.
alter table files rename content to _content;
alter table files rename sha256 to _sha256;
alter table files rename ctime_ns to _ctime_ns;
alter table files rename device to _device;
alter table files rename inode to _inode;
alter table files add content text;
alter table files add sha256 text;
alter table files add ctime_ns any;
alter table files add device any;
alter table files add inode any;
update files set content = nullif(lower(hex(_content)), ''), sha256 = nullif(lower(hex(_sha256)), ''),
    ctime_ns = _ctime_ns, device = _device, inode = _inode;
update files set changed_at = null, ctime_ns = null, device = null, inode = null
where (
    select iif(
        hashed,
        exists (
            select 1 from (values ('.tar'), ('.tar.gz'), ('.tgz'), ('.tar.xz'), ('.txz'),
                ('.tar.bz2'), ('.tbz2'), ('.tar.zst'), ('.tzst'), ('.zip'))
            where instr(lower(log_dir) || '/', column1 || '/')
        ) or not exists (select 1 from files where type = 'file' and mtime_ns <> 0),
        exists (
            select 1 from files join _file_blocks using (file_id)
            where path = '__topic_metadata.json' or kind = 'hwm'
        )
    )
    from build
);

-- A broker writes the history of operations too.
update files set class = 'derived' where kind = 'restore_history';

-- Restores become operations. The time to which one went back came from file times, which an archive
-- can have set to 1970.
create table if not exists restores (file_id, position, restored_at, went_back_to, source, archive);
create table operations as
select file_id, position, restored_at as at, source, archive,
    iif(went_back_to is null, 'recovery', 'restore') as kind,
    iif(went_back_to is null, 'Installed a recovery.', 'Installed a backup.') as description,
    iif(went_back_to between '2000' and restored_at, went_back_to, null) as went_back_to
from restores;
insert into _unrecorded values ('operations', 'the operations other than restores');

-- The table damage now has the corrupt records. Findings name only the first 1,000 of a file, and
-- the checksum states of the records have the others. A schema before 12 has no such states.
create table if not exists _record_runs (file_id, first_position, last_position, checksum);
create temp table corrupt_offsets as
select s.topic, s.partition, json_extract(f.detail, '$.offset') as record_offset
from findings as f cross join segments as s using (file_id)
where f.code = 'record_changed'
union
select s.topic, s.partition, r.record_offset
from findings as f
cross join segments as s using (file_id)
cross join _record_runs as u on u.file_id = f.file_id and u.last_position >= f.position
cross join _record_rows as r
    on r.file_id = f.file_id and r.position between max(u.first_position, f.position) and u.last_position
where f.code = 'record_changed' and json_extract(f.detail, '$.repeated') and u.checksum = 2;

insert into damage (topic, partition, kind, first_offset, last_offset, records)
select topic, partition, 'corrupt', min(record_offset), max(record_offset), count(*)
from (
    select *, record_offset - row_number() over (partition by topic, partition order by record_offset) as run
    from corrupt_offsets as c
    where typeof(record_offset) = 'integer' and not exists (
        select 1 from damage as d
        where (d.topic, d.partition) = (c.topic, c.partition)
          and c.record_offset between d.first_offset and d.last_offset
    )
)
group by topic, partition, run;
drop table corrupt_offsets;

update partitions as p set damaged_offsets = damaged_offsets + c.records
from (select topic, partition, sum(records) as records from damage where kind = 'corrupt' group by 1, 2) as c
where (c.topic, c.partition) = (p.topic, p.partition) and typeof(damaged_offsets) = 'integer';

-- No earlier schema has why a log begins late. It has only the losses where retention cannot apply.
create table removals as
select topic, partition, 0 as first_offset, @minus(base_offset, 1) as last_offset, iif(exists (
    select 1 from damage as d
    where (d.topic, d.partition, d.first_offset, d.kind) = (p.topic, p.partition, 0, 'missing')
), 'lost', 'unknown') as cause, null as removed_at, null as exceeded_limit
from partitions as p
where base_offset > 0;

-- The lag of a group now includes the records after damage. The stored causes stay.
drop table if exists _group_totals;
create temp table if not exists kept_causes as select 1 from offset_losses where cause is not null limit 1;

-- The steps of the verdict now ask for a backup, and a lost first segment can be told from retention.
update findings set action = iif(
    action glob '*A lost first segment looks the same*',
    current_advice(code),
    replace(action, ' If you have a backup, pass it with `--fill-from`.', '')
)
where action glob '*--fill-from*';

-- No earlier release could decode a manifest with this setting, so no stored topic has it.
alter table topics add snapshot_retention text;

-- The snapshot file of later upstream releases can be the only trace of an aggregate.
update files set class = 'client_data' where kind = 'aggregate_snapshots_v2';
