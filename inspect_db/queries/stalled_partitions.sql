-- title: Stalled partitions
-- question: Which partitions have unread records, but did not advance while their group kept committing?
-- occasion: offsets and groups
-- answer: partition unread commits_since since
-- how to read: The offset last moved in `moved_revision`, at `moved_at`. After that, the group made
--   `commits_since` commits for the same topic. The highest number is first. A row does not prove
--   that a consumer is stuck, because the unread records may have only just arrived.
--   `since` is `exactly`, or `at least since` if the preceding commit is no longer on disk. The
--   offset may then have stood for longer, even if `commits_since` is 0. It is `never committed` if
--   the group has offsets only for other partitions. A partition that moved in the last commit for
--   its topic has no row, however old that commit is. So a note names the groups that have unread
--   records, and have been silent for longer than usual. The `unread` query shows all partitions, and
--   explains `doubt`. If `disputed` is 1, the group has two offset histories on disk.
-- if commits are missing: An offset can have stood for longer than the result shows
-- parameter group: Name of the group; all groups if omitted.
select
    s.group_name,
    s.topic,
    s.partition,
    c.committed_offset,
    s.unread,
    case
        when s.moved_revision is null then 'never committed'
        when s.at_least then 'at least since'
        else 'exactly'
    end as since,
    s.moved_at,
    s.moved_revision,
    s.commits_since,
    g.disputed,
    g.doubt
from _stalls as s
cross join consumer_groups as g using (group_name)
left join committed_offsets as c
    on (c.group_name, c.topic, c.partition) = (s.group_name, s.topic, s.partition)
where :group is null
   or s.group_name = :group
order by s.commits_since desc, s.group_name, s.topic, s.partition
