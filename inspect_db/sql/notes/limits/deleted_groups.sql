-- The deleted groups that have commits on disk.
select group_name from "{schema}".consumer_groups as g
where state = 'deleted' and (:group is null or group_name = :group) and exists (
    select 1 from "{schema}".snapshot_runs
    where group_name = g.group_name and (:topic is null or topic = :topic)
)
order by group_name
