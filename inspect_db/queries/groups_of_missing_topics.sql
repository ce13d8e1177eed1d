-- title: Groups of missing topics
-- question: Which groups consume a topic that the manifest does not declare?
-- occasion: offsets and groups
-- how to read: A missing topic cannot be created again until its groups are deleted. If the
--   manifest cannot be read, there are no rows.
select
    g.group_name,
    coalesce(l.topic, g.topic) as topic,
    g.epoch
from consumer_groups as g
left join _listed_topics as l using (group_name, epoch)
where g.state = 'live'
  and (l.topic is not null or g.topic <> '' and g.topic not glob '*[*?,]*')
  and coalesce(l.topic, g.topic) not in (select topic from topics where declared = 1)
  and exists (select 1 from topics where declared = 1)
order by g.group_name, 2
