-- title: Producers without records
-- question: Which producers are in a checkpoint file but have no records in the log?
-- occasion: transactions and producers
-- answer: producer
-- how to read: The log no longer has the records of these producers. Without the checkpoint file, a
--   broker would accept a record twice if one of these producers sent it again.
select
    topic,
    partition,
    producer,
    checkpoint_epoch,
    checkpoint_sequence
from producers
where log_sequence is null
  and checkpoint_sequence is not null
order by topic, partition, producer
