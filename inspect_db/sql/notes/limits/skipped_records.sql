-- The groups that may have committed an old offset in a new log.
select distinct group_name from "{schema}".offset_losses
where possibly_skipped is not null
  and (:group is null or group_name = :group) and (:topic is null or topic = :topic)
order by group_name
