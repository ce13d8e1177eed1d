-- The groups that lack the registration or tombstone of an epoch.
select group_name from "{schema}".lifecycle_records where :group is null or group_name = :group
group by group_name having count(distinct epoch) < max(epoch)
  and @include(sql/notes/limits, _may_have_read_topic.sql)
order by group_name
