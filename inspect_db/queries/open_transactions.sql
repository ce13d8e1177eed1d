-- title: Unfinished transactions
-- question: Which transactions are unfinished, and which partitions do they use?
-- occasion: transactions and producers
-- answer: state topic partition
-- how to read: Each row shows one partition of a transaction. At startup, a broker finishes the
--   transactions whose `state` is `committing`, and a later upstream broker also those in
--   `prepare_commit` and `prepare_abort`. It aborts open transactions when they time out. If
--   `after_damage` is 1, the `state` comes from a part of the journal that no broker reads.
select
    t.transactional_id,
    t.producer_epoch,
    t.state,
    t.began_at,
    t.changed_at,
    t.after_damage,
    p.topic,
    p.partition,
    coalesce(sum(p.staged_records), 0) as staged_records,
    coalesce(sum(p.staged_offsets), 0) as staged_offsets,
    coalesce(sum(p.written_records), 0) as written_records,
    min(p.first_offset) as first_offset,
    max(p.last_offset) as last_offset
from transactions as t
left join transaction_partitions as p
    on p.transactional_id = t.transactional_id
   and p.producer_epoch = t.producer_epoch
where t.state not in ('committed', 'aborted')
group by t.transactional_id, p.topic, p.partition
order by t.began_at, t.transactional_id, p.topic, p.partition
