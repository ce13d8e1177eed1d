-- The topics whose creation is not recorded, or whose revisions show missing lines.
with operations as not materialized (select * from "{schema}".operations),
topics as not materialized (select * from "{schema}".topics)
select distinct topic
from (@include(load, topic_steps.sql))
where (truncations > 0 or changes > 0 or restart is not null or since is null and kind <> 'topic_created')
  and topic <> '__consumer_offsets' and (:topic is null or topic = :topic) and :group is null
  and coalesce(:since <= at, true) and coalesce(:until >= since, true)
  and not exists (select 1 from "{schema}"._unrecorded where subject = 'operations')
order by topic
