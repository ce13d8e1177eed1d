-- Of the topics in `candidates`, which the including file defines: those whose earlier records were
-- removed on purpose, with the causes. If retention cannot have removed the start of a log, the
-- table `damage` has these offsets. An orphan is usually a copy of a topic, so its truncation
-- counts only if it was asked about. Orphans come last.
select topic, rtrim(
    iif(truncated, 'truncation, ', '') || iif(expired, 'probably retention, ', '')
    || iif(compacted, 'compaction', ''), ', '
) as causes
from (
    select topic, declared,
        coalesce(lifecycle_epoch, iif(declared is null or topic = :topic, marker_epoch, 1)) > 1
            as truncated,
        exists (
            select 1 from "{schema}".partitions as p
            where p.topic = t.topic and base_offset > 0 and not exists (
                select 1 from "{schema}".damage as d
                where (d.topic, d.partition) = (p.topic, p.partition) and d.first_offset = 0
            )
        ) as expired,
        topic in (select topic from "{schema}".segments where compacted) as compacted
    from candidates as t
    where :topic is null or topic = :topic
)
where truncated or expired or compacted
order by declared is 0, topic
