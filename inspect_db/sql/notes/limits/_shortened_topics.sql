-- Of the topics in `candidates`, which the including file defines: those whose earlier records were
-- removed, with the causes. Known losses have a note of their own. An orphan is usually a copy of a
-- topic, so its truncation counts only if it was asked about. Orphans come last.
select topic, rtrim(
    iif(truncated, 'truncation, ', '') || iif(expired, 'retention, ', '')
    || iif(unexplained, 'unknown cause, ', '') || iif(compacted, 'compaction', ''), ', '
) as causes
from (
    select topic, declared,
        coalesce(lifecycle_epoch, iif(declared is null or topic = :topic, marker_epoch, 1)) > 1
            as truncated,
        topic in (select topic from "{schema}".removals where cause = 'retention') as expired,
        topic in (select topic from "{schema}".removals where cause = 'unknown') as unexplained,
        topic in (select topic from "{schema}".segments where compacted) as compacted
    from candidates as t
    where :topic is null or topic = :topic
)
where truncated or expired or unexplained or compacted
order by declared is 0, topic
