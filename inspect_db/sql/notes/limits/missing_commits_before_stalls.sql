-- The groups with a stall that can have begun in a gap of their history.
select distinct group_name from "{schema}"._stalls
where at_least and (:group is null or group_name = :group) order by group_name
