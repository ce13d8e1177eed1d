-- title: Missing markers
-- question: Which transactional records are not followed by a commit or abort marker?
-- occasion: transactions and producers
-- answer: topic partition first_offset
-- how to read: Read-committed consumers stop at `first_offset` until the transaction is committed
--   or aborted.
select
    transactional_id,
    producer_epoch,
    topic,
    partition,
    outcome,
    written_records,
    first_offset,
    last_offset
from transaction_partitions
where marker is null
  and written_records > 0
order by transactional_id, producer_epoch, topic, partition
