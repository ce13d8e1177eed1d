-- title: Keys with the most records
-- question: Which keys have the most records?
-- occasion: space
-- answer: records
-- how to read: Compacting the records of these keys would free the most space. The counts are
--   exact. If the directory has more than 200,000 records, the keys are chosen from a sample, so
--   the list may omit a key that has almost as many records as the keys shown.
-- needs: records
-- parameter topic: Name of the topic; all topics if omitted.
-- parameter limit: Maximum number of rows. (default 20) [integer]
with sampling as materialized (
    select max(1, coalesce(sum(records), 0) / 200000) as every
    from segments
),
candidates as materialized (
    select r.key
    from records as r
    cross join sampling as s
    where r.state = 'live'
      and r.key is not null
      and (:topic is null or r.topic = :topic)
      and (r.position * 2654435761 >> 16) % s.every = 0
    group by r.topic, r.partition, r.key
    order by count(*) desc
    limit 20 * :limit
)
select topic, partition, key, count(*) as records, min(record_offset) as first_offset,
    max(record_offset) as last_offset
from records
where key in (select key from candidates)
  and state = 'live'
  and (:topic is null or topic = :topic)
group by topic, partition, key
order by records desc, topic, partition, key
limit :limit
