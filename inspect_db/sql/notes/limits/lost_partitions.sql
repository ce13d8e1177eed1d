-- The groups that read a partition whose log is lost.
select group_name from "{schema}"._group_totals
where lost and (:group is null or group_name = :group) and (:topic is null or exists (
    select 1 from "{schema}".group_partitions as p
    where (p.group_name, p.topic, p.place) = (_group_totals.group_name, :topic, 'no_log')
))
