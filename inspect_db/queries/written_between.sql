-- title: Records between two times
-- question: What was written between two times, and from which offsets do I replay it?
-- occasion: transactions and producers
-- answer: records replay_from
-- needs: records
-- how to read: One row for each partition of the topics that grew in this time. `records` includes
--   transaction markers and aborted records, but no records without a time. A consumer that starts
--   at `replay_from` skips nothing that was appended from `since` on. This offset can be lower than
--   `first_offset` if earlier records have no time or are gone, or if the clock went back.
-- parameter since: The first second, for example 2026-09-08T08:00:00Z; no limit if omitted. [time]
-- parameter until: The last second, minute or day to include; no limit if omitted. [end time]
-- parameter topic: Name of the topic; all except __consumer_offsets if omitted.
with span as materialized (
    select coalesce(strftime('%s', substr(:since, 1, 19)) + 0, 0) as since,
           coalesce(strftime('%s', substr(:until, 1, 19)) + 0, 1 << 62) as until
),
logs as not materialized (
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
runs as not materialized (
    select topic, partition, base_offset, s.file_id, last_position, r.last_offset, +second as second
    from segments as s cross join _record_runs as r using (file_id)
    where state = 'live'
),
first_segments as materialized (
    select topic, partition, min(base_offset) as base_offset, file_id, since
    from span cross join logs as l
    where exists (select 1 from _record_runs where file_id = l.file_id and second >= since)
    group by topic, partition
),
-- A replay starts after the last record with a time that precedes all of these places.
stops (topic, partition, base_offset, position) as materialized (
    select topic, partition, max(base_offset), 1 << 62 from logs group by topic, partition
    union all
    select topic, partition, base_offset, (
        select min(last_position) from _record_runs indexed by _record_runs_by_second
        where file_id = f.file_id and second >= since
    )
    from first_segments as f
    union all
    -- Where the clock went back, records without a time can be later than both neighbours.
    select topic, partition, base_offset, last_position
    from logs as l cross join _record_runs as u indexed by _record_runs_by_second using (file_id)
    where u.second is null and (
        select iif(b.second is null, false, b.second > (
            select second from runs
            where (topic, partition) = (l.topic, l.partition) and base_offset >= l.base_offset
              and last_position > iif(file_id = l.file_id, u.last_position, -1) and second
            order by base_offset, file_id, last_position limit 1
        ))
        from runs as b
        where (topic, partition) = (l.topic, l.partition) and base_offset <= l.base_offset
          and last_position < iif(file_id = l.file_id, u.last_position, 1 << 62)
        order by base_offset desc, file_id desc, last_position desc limit 1
    )
),
skipped as materialized (
    select topic, partition, min(coalesce((
        select last_offset from runs
        where (topic, partition) = (t.topic, t.partition) and base_offset <= t.base_offset
          and last_position < iif(base_offset = t.base_offset, t.position, 1 << 62) and second
        order by base_offset desc, file_id desc, last_position desc limit 1
    ), -1)) as last_offset
    from stops as t
    group by topic, partition
)
select topic, partition, coalesce(w.records, 0) as records,
       max(p.base_offset, @minus(k.last_offset, -1)) as replay_from, w.first_offset, w.last_offset,
       @time_of_second(earliest) as first_appended_at, @time_of_second(latest) as last_appended_at
from partitions as p
join skipped as k using (topic, partition)
left join written as w using (topic, partition)
where topic = :topic or topic in (select topic from written)
order by topic, partition
