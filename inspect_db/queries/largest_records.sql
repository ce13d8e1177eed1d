-- title: Largest records
-- question: Which records are the largest?
-- occasion: space
-- answer: length
-- how to read: `length` is the size of the whole record, including its length prefix. No record can
--   be larger than 64 MiB. The database lists only the 100 largest records.
-- parameter limit: Maximum number of rows. (default 20) [integer]
select
    l.rank,
    l.topic,
    l.partition,
    l.record_offset,
    l.length,
    l.payload_bytes,
    f.path,
    l.position
from largest_records as l
join files as f on f.file_id = l.file_id
order by l.rank
limit :limit
