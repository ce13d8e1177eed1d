-- title: Ignored commits
-- question: Which offset commits does a broker ignore at startup, and why?
-- occasion: offsets and groups
-- answer: disposition
-- how to read: If the `disposition` is `snapshot_no_lifecycle`, the registration of the group is
--   lost. This is serious. All other commits in this list belong to a deleted group or an earlier
--   epoch, or duplicate an earlier commit. The commits before a growth are not listed, because the
--   group has kept their offsets.
-- parameter group: Name of the group; all groups if omitted.
select
    s.group_name,
    s.topic,
    s.epoch,
    s.revision,
    s.committed_at,
    s.disposition,
    g.epoch as current_epoch
from snapshots as s
left join consumer_groups as g on g.group_name = s.group_name
where s.state = 'live'
  and s.disposition not in ('snapshot_current', 'snapshot_superseded', 'rejected')
  and (:group is null or s.group_name = :group)
  and not coalesce(
      s.disposition = 'snapshot_fenced_epoch' and s.epoch < g.epoch
      and s.epoch >= @life(g.group_name, g.epoch), false
  )
order by s.group_name, s.topic, s.epoch, s.revision
