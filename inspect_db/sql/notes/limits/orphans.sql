-- The orphans that have records, or records with the key that was asked about.
select topic from "{schema}".topics as t
where declared = 0 and topic <> '__consumer_offsets' and (:topic is null or topic = :topic)
  and exists (
    select 1 from "{schema}".segments as s
    where topic = t.topic and state = 'live' and records > 0 and (:key is null or exists (
        select 1 from "{schema}".records where file_id = s.file_id and key = :key
    ))
  )
  and not exists (
    select 1 from "{schema}".findings where code = 'manifest_missing_with_persisted_topics'
  )
order by topic
