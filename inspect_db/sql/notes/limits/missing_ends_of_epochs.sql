-- The groups with an epoch that ended during a gap between the backups.
select distinct group_name from "{schema}"._cut_epochs
where (:group is null or group_name = :group) and (:topic is null or topic = :topic)
  and @include(sql/notes/limits, _is_in_span.sql) and coalesce(:kind = 'commit', true)
order by group_name
