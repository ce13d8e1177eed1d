-- Does the commit `o` not fit the present log? Then its group has read an earlier one.
-- Either the topic lacks the partition, or the log is intact and ends before the commit.
exists (
    select 1
    from topics as t
    left join partitions as p on p.topic = t.topic and p.partition = o.partition
    where t.topic = o.topic and iif(
        p.topic is null,
        o.partition >= t.declared_partitions + coalesce(t.undeclared_partitions, 0),
        p.log_end < o.committed_offset and p.live_segments > 0 and p.readable
            and p.unreachable_records = 0 and not exists (
                select 1 from damage as d
                where (d.topic, d.partition) = (p.topic, p.partition) and d.kind <> 'corrupt'
                  and d.last_offset >= p.base_offset
            )
    )
)
