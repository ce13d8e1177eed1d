-- title: Age of the stored data
-- question: How recent is the data in the transaction journal and in each partition of __consumer_offsets?
-- occasion: damage and backups
-- how to read: Each row shows the oldest and the newest timestamp in the journal or in one
--   partition (`part`). If `newest` is much older in one row than in the others, those files may
--   come from an older backup. Only consumer metadata and the transaction journal have timestamps.
select
    part,
    min(at) as oldest,
    max(at) as newest,
    count(*) as entries
from events
where file_id > 0 -- not from a backup
  and part is not null -- not an operation
group by part
order by newest
