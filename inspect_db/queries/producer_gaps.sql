-- title: Missing sequence numbers
-- question: Which sequence numbers of a producer are missing from a partition?
-- occasion: transactions and producers
-- answer: first_missing last_missing
-- how to read: For each missing number, the producer sent a record that is not in the log.
--   `offset_before` and `offset_after` are the offsets of the records before and after the gap.
-- parameter topic: Name of the topic; all topics if omitted.
select
    topic,
    partition,
    producer,
    producer_epoch,
    first_missing,
    last_missing,
    offset_before,
    offset_after
from producer_gaps
where :topic is null
   or topic = :topic
order by topic, partition, producer, producer_epoch, first_missing
