-- The topics that were deleted and created again.
select topic, iif(max(is_recorded), null, 'probably') from (
    select topic, false as is_recorded from "{schema}".offset_losses where cause = 'topic_recreated'
    union all
    select topic, true from "{schema}".topics as t where declared and exists (
        select 1 from "{schema}".operations where (topic, kind) = (t.topic, 'topic_deleted')
    )
)
where :topic is null or topic = :topic group by topic
