-- title: Aggregate snapshots newer than the log
-- question: Which snapshots of aggregates are newer than the last event in the log?
-- occasion: damage and backups
-- answer: snapshot_version log_version
-- how to read: The events after `log_version` are missing from the log. If `log_version` is null,
--   the log has no events of the aggregate. Events that upstream's retention has removed under
--   `snapshot_retention=state` are not missing.
select
    s.topic,
    s.partition,
    s.key,
    s.version as snapshot_version,
    iif(g.expected <= a.version, g.expected - 1, a.version) as log_version,
    f.path,
    s.position
from aggregate_snapshots as s
join files as f on f.file_id = s.file_id
left join aggregates as a
    on a.topic = s.topic
   and a.partition = s.partition
   and a.key = s.key
-- Upstream takes the version from the snapshot even if the events are lost. A gap then shows that.
left join aggregate_gaps as g
    on (g.topic, g.partition, g.key) = (s.topic, s.partition, s.key)
   and g.file_id is null
where s.current = 1
  and (a.version is null or s.version > a.version or s.version >= g.expected)
order by s.topic, s.partition, s.key
