-- The topics that were probably deleted and created again.
select distinct topic from "{schema}".offset_losses
where cause = 'topic_recreated' and (:topic is null or topic = :topic) order by topic
