-- title: Missing aggregate versions
-- question: Which aggregate versions are missing from event-sourcing topics?
-- occasion: damage and backups
-- answer: expected found
-- how to read: The first missing version is `expected`. The last missing version is the one before
--   `found`. Without a `path`, the last events of the aggregate are missing.
select
    g.topic,
    g.partition,
    g.key,
    g.expected,
    g.found,
    f.path,
    g.position
from aggregate_gaps as g
left join files as f on f.file_id = g.file_id
order by g.topic, g.partition, g.gap_id
