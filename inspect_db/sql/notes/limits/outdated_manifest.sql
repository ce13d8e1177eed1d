-- The topics whose files or groups are newer than the manifest.
select topic from "{schema}".topics
where declared and (undeclared_partitions > 0 or marker_epoch > lifecycle_epoch)
   or declared = 0 and partitions_on_disk > 0
      and exists (select 1 from "{schema}".topics where declared)
      and topic in (select topic from "{schema}".consumer_groups where state = 'live')
order by topic
