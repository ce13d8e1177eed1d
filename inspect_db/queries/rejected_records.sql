-- title: Rejected consumer metadata
-- question: Which records of __consumer_offsets prevent a broker from starting, and why?
-- occasion: offsets and groups
-- how to read: A broker stops at the first of these records. The `finding_codes` table explains
--   each `code`.
select
    r.code,
    r.type,
    coalesce(l.group_name, s.group_name) as group_name,
    coalesce(l.epoch, s.epoch) as epoch,
    s.revision,
    f.path,
    r.position
from consumer_records as r
join files as f on f.file_id = r.file_id
left join lifecycle_records as l on l.file_id = r.file_id and l.position = r.position
left join snapshots as s on s.file_id = r.file_id and s.position = r.position
where r.disposition = 'rejected'
order by r.log_partition, r.log_offset, r.position
