-- title: Missing sequence numbers
-- question: Which sequence numbers of a producer are missing from a partition?
-- occasion: transactions and producers
-- answer: first_missing last_missing
-- how to read: For each missing number, the producer sent a record that is not in the log.
--   `offset_before` and `offset_after` are the offsets of the records before and after the gap. If a
--   repair has given up offsets between them, `given_up` has the reasons from `lost_offsets`.
-- parameter topic: Name of the topic; all topics if omitted.
select
    topic,
    partition,
    producer,
    producer_epoch,
    first_missing,
    last_missing,
    offset_before,
    offset_after,
    (
        select group_concat(distinct reason) from lost_offsets as l
        where (l.topic, l.partition) = (g.topic, g.partition) and l.first_offset > g.offset_before
          and coalesce(l.first_offset < g.offset_after, true)
    ) as given_up
from producer_gaps as g
where :topic is null
   or topic = :topic
order by topic, partition, producer, producer_epoch, first_missing
