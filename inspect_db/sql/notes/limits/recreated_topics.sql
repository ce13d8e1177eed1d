-- The topics that were deleted and created again.
select topic, iif(max(is_recorded), null, 'probably') from (
    select topic, false as is_recorded from "{schema}".offset_losses where cause = 'topic_recreated'
    union all
    select topic, true from "{schema}"._topic_totals where was_recreated
)
where :topic is null or topic = :topic group by topic
