-- The topics with a deleted group, in a database of reports or of one topic.
select distinct l.topic from "{schema}".findings as f cross join "{schema}".offset_losses as l
where f.finding_id = 1 and f.code in ('only_reports', 'only_one_topic')
  and l.cause = 'group_deleted' and (:group is null or l.group_name = :group)
  and (:topic is null or l.topic = :topic)
order by l.topic
