-- title: Orphan directories
-- question: Which directories contain topic data that the manifest does not declare?
-- occasion: will it start
-- how to read: If `refuses` is 1, the directory contains live segments, so the broker refuses to
--   start. Before you move the directory, run `inspect-db verdict`, which prints the recovery
--   steps. `last_commit` suggests when the topic was last used. JSON reports have no times. The
--   query `orphan_contents` tells whether a directory is only a copy.
select
    t.topic,
    sum(s.size) as bytes,
    sum(s.records) as records,
    max(s.state = 'live') as refuses,
    case when (select code from findings where finding_id = 1) is not 'only_reports' then (
        select max(c.committed_at)
        from snapshots as c
        where c.topic = t.topic
          and @is_in_history(c.state)
    ) end as last_commit
from topics as t
join segments as s on s.topic = t.topic
where t.declared = 0
group by t.topic
order by bytes desc
