-- Of the topics in `candidates`, which the including file defines: those whose earlier records were
-- removed, with the causes. A loss that nobody has accepted has a note of its own. An orphan is
-- usually a copy of a topic, so its truncation counts only if it was asked about. Orphans come last.
select topic, rtrim(
    iif(truncated, 'truncation, ', '') || removed || iif(lost, 'repair, ', '')
    || iif(compacted, 'compaction', ''), ', '
) as causes
from (
    select topic, declared,
        coalesce(lifecycle_epoch, iif(declared is null or topic = :topic, marker_epoch, 1)) > 1
            as truncated,
        (
            select iif(max(cause = 'retention'), 'retention, ', '')
                || iif(max(cause = 'accepted_loss'), 'accepted loss, ', '')
                || iif(max(cause = 'unknown'), 'unknown cause, ', '')
            from "{schema}".removals where topic = t.topic
        ) as removed,
        topic in (select topic from "{schema}".lost_offsets) as lost,
        -- The segment of a long loss has a compaction marker too.
        topic in (
            select topic from "{schema}".segments as s
            where compacted and not exists (
                select 1 from "{schema}".lost_offsets as l
                where (l.topic, l.partition) = (s.topic, s.partition)
                  and l.first_offset <= s.base_offset and l.last_offset >= s.last_offset
            )
        ) as compacted
    from candidates as t
    where :topic is null or topic = :topic
)
where causes <> ''
order by declared is 0, topic
