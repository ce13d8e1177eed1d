-- title: Records between two times
-- question: What was written between two times, and from which offsets do I replay it?
-- occasion: transactions and producers
-- answer: records replay_from
-- needs: records
-- how to read: One row for each partition of the topics that grew in this time. `records` includes
--   transaction markers and aborted records, but no records without a time. A consumer that starts
--   at `replay_from` skips nothing that was appended from `since` on. This offset is lower than
--   `first_offset` if the records before that have no time, or are gone.
-- parameter since: The first second, for example 2026-09-08T08:00:00Z; no limit if omitted. [time]
-- parameter until: The last second; no limit if omitted. [time]
-- parameter topic: Name of the topic; all except __consumer_offsets if omitted.
with span as materialized (
    select coalesce(strftime('%s', substr(:since, 1, 19)) + 0, 0) as since,
           coalesce(strftime('%s', substr(:until, 1, 19)) + 0, 1 << 62) as until
),
logs as materialized (
    select topic, partition, base_offset, file_id from segments
    where state = 'live' and coalesce(topic = :topic, topic <> '__consumer_offsets')
),
written as materialized (
    select topic, partition, sum(records) as records, min(second) as earliest, max(second) as latest,
           min(first_offset) as first_offset, max(last_offset) as last_offset
    from span cross join logs cross join _record_runs indexed by _record_runs_by_second using (file_id)
    where second between since and until
    group by topic, partition
),
-- A clock can go back, so the replay depends on the first record in the log that is not earlier.
first_segments as materialized (
    select topic, partition, min(base_offset) as base_offset, file_id, since
    from span cross join logs as l
    where exists (select 1 from _record_runs where file_id = l.file_id and second >= since)
    group by topic, partition
),
first_records as materialized (
    select *, (
        select min(last_position) from _record_runs indexed by _record_runs_by_second
        where file_id = f.file_id and second >= since
    ) as position
    from first_segments as f
),
before as materialized (
    select topic, partition, max((
        select last_offset from _record_runs
        where file_id = l.file_id and +second is not null
          and last_position < iif(l.file_id = f.file_id, f.position, 1 << 62)
        order by last_position desc limit 1
    )) as last_offset
    from logs as l left join first_records as f using (topic, partition)
    where coalesce(l.base_offset <= f.base_offset, true)
    group by topic, partition
)
select topic, partition, coalesce(w.records, 0) as records,
       iif(b.last_offset is null, p.base_offset, @minus(b.last_offset, -1)) as replay_from,
       w.first_offset, w.last_offset,
       @time_of_second(earliest) as first_appended_at, @time_of_second(latest) as last_appended_at
from partitions as p
join before as b using (topic, partition)
left join written as w using (topic, partition)
where topic = :topic or topic in (select topic from written)
order by topic, partition
