-- title: Outcome of transactions
-- question: What happened to the records of each transaction?
-- occasion: transactions and producers
-- answer: outcome
-- how to read: Read-committed consumers receive only records whose `outcome` is `committed`.
--   `committing` means that the broker finishes the commit at startup, if the journal is undamaged.
--   `undecided` means that neither the journal nor a marker shows whether the transaction was
--   committed. This describes what a broker serves from one partition: after damage, a recovery
--   also uses the markers of other partitions, and `incomplete_transactions` lists what is left.
-- parameter transaction: Transactional id; all transactions if omitted.
select
    transactional_id,
    producer_epoch,
    topic,
    partition,
    written_records as records,
    first_offset,
    last_offset,
    outcome
from transaction_partitions
where written_records > 0
  and (:transaction is null or transactional_id = :transaction)
order by transactional_id, producer_epoch, topic, partition, first_offset
