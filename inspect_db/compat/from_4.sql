-- Schema 4 to 5.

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

-- Two tables of schema 2 return. A database that began with schema 2 still has them.

create table if not exists unreachable_runs as
with frames as (
    select file_id, r.position, r.length, r.record_offset,
        -- This value is the same for frames with no bytes between them.
        r.position + r.length - sum(r.length) over (partition by file_id order by r.position) as run
    from segments as s
    cross join _record_rows as r using (file_id)
    where r.position >= s.end_position
)
select file_id, min(position) as position, sum(length) as length, count(*) as records, first_offset,
    max(record_offset) as last_offset
from (
    select *,
        first_value(record_offset) over (partition by file_id, run order by position) as first_offset
    from frames
)
group by file_id, run;

-- This is a view, so that opening the database does not sort all records.
create view if not exists producer_runs as
with sequences as (
    select s.topic, s.partition, h.producer, h.producer_epoch as epoch, r.sequence, r.record_offset,
        max(r.sequence) over (
            partition by s.topic, s.partition, h.producer, h.producer_epoch
            order by s.base_offset, r.position
            rows between unbounded preceding and 1 preceding
        ) as highest
    from segments as s
    join _record_rows as r using (file_id)
    join _record_headers as h using (header_id)
    join producers as p on (p.topic, p.partition, p.producer) = (s.topic, s.partition, h.producer)
    where s.state = 'live'
      and r.position < s.end_position
      and r.sequence is not null
)
select topic, partition, producer, epoch,
    max(iif(highest is null, sequence, null)) as first_sequence, max(sequence) as last_sequence,
    min(record_offset) as first_offset, max(record_offset) as last_offset, count(*) as records,
    count(*) filter (where sequence > highest and @minus(sequence, highest) > 1) as gaps,
    count(*) filter (where sequence <= highest) as duplicates
from sequences
group by topic, partition, producer, epoch;
