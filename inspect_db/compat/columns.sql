-- Fill the deprecated columns that cannot be generated from their own row. This is the last step
-- of a build, an update and a conversion.

update topics as t set
    directory = exists (select 1 from files where path = t.topic and type = 'directory'),
    storage_partitions = (select count(*) from partitions where topic = t.topic);

update segments as s set
    expected_next = coalesce(@minus(s.last_offset, -1), base_offset),
    missing_offsets = coalesce((
        select max(0, @minus(step, 1))
        from (
            select @minus(start, s.previous_last) as step
            from (select coalesce(s.first_offset, s.base_offset) as start)
        )
        where s.seam in ('gap', 'compacted', 'damaged')
    ), 0);

update partitions as p set (first_offset, damaged) = (
    select iif(count(s.first_offset), p.log_start, null), coalesce(max(s.ends = 'damaged'), 0)
    from segments as s
    where (s.topic, s.partition, s.state) = (p.topic, p.partition, 'live')
);

update lifecycle_records as l set (length, log_partition, log_offset) = (
    select c.length, c.log_partition, c.log_offset
    from consumer_records as c
    where (c.file_id, c.position) = (l.file_id, l.position)
);

update consumer_groups as g set
    committed_partitions = (select count(*) from committed_offsets where group_name = g.group_name),
    recovered = (select r.recovered from recovered as r);

update committed_offsets set recovered = (select r.recovered from recovered as r);

update aggregate_gaps as g set length = f.length
from findings as f
where (f.code, f.file_id, f.position) = ('stream_index_gap', g.file_id, g.position);
