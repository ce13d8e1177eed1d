-- The live groups that were registered with fewer partitions than their topic has.
select group_name from "{schema}".consumer_groups as g
where (:group is null or group_name = :group)
  and (:topic is null or topic = :topic or topic glob '*[*?]*')
  and state = 'live' and partition_count > 0 and partition_count < iif(
    topic glob '*[*?]*',
    (select max(partitions_on_disk) from "{schema}".topics as t
     where t.topic glob replace(substr(g.topic, 1, 10000), '[', '[[]')
       and t.topic <> '__consumer_offsets' and t.declared is not 0),
    (select partitions_on_disk from "{schema}".topics as t where t.topic = g.topic)
)
union
select group_name from "{schema}"._listed_topics as l
cross join "{schema}".consumer_groups using (group_name, epoch)
cross join "{schema}".topics as t on t.topic = l.topic and t.partitions_on_disk > l.partition_count
where (:group is null or group_name = :group) and (:topic is null or l.topic = :topic)
order by group_name
