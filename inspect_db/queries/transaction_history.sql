-- title: History of a transaction
-- question: Which states of a transactional id does the journal contain?
-- occasion: transactions and producers
-- answer: state initialisation outcome
-- how to read: The oldest state is first. If `after_damage` is 1, the `state` comes from a part of
--   the journal that no broker reads. If `initialisation` is 1, a producer was initialised, which the
--   journal stores as the state `aborted`. A transaction ended only where `outcome` has a value.
-- parameter transaction: Transactional id; all transactions if omitted.
select
    transactional_id,
    producer_epoch,
    revision,
    state,
    updated_at,
    after_damage,
    position,
    initialisation,
    outcome
from journal_frames
where kind <> 'watermark'
  and (:transaction is null or transactional_id = :transaction)
order by position
