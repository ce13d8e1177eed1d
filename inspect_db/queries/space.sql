-- title: Space
-- question: How much space does each topic use, and how much of its data have the groups read?
-- occasion: space
-- answer: live_bytes read_bytes
-- how to read: `read_bytes` is the total size of the records that every group with a committed
--   offset has passed. That includes records from before a group's start, which it never received.
--   `deleted_bytes` is the total size of the segments that the broker will remove at startup.
-- needs: records
with positions as (
    select topic, partition, min(committed_offset) as lowest
    from committed_offsets
    group by topic, partition
),
read as (
    select r.file_id, count(*) as records, sum(r.length) as bytes
    from positions as p
    join records as r on r.topic = p.topic and r.partition = p.partition
    where r.state = 'live'
      and r.record_offset < p.lowest
    group by r.file_id
)
select
    s.topic,
    sum(iif(s.state = 'live', s.reachable_bytes, 0)) as live_bytes,
    sum(iif(s.state = 'live', s.reachable_records, 0)) as live_records,
    coalesce(sum(r.bytes), 0) as read_bytes,
    coalesce(sum(r.records), 0) as read_records,
    sum(iif(s.state = 'live', s.record_bytes - s.reachable_bytes, 0)) as unreachable_bytes,
    sum(iif(s.state = 'live', s.records - s.reachable_records, 0)) as unreachable_records,
    sum(iif(s.state = 'live', s.size - s.record_bytes, 0)) as damaged_bytes,
    sum(iif(s.state = 'deleted', s.size, 0)) as deleted_bytes,
    sum(iif(s.state = 'deleted', s.records, 0)) as deleted_records
from segments as s
left join read as r on r.file_id = s.file_id
group by s.topic
