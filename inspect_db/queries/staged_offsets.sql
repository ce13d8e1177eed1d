-- title: Staged offsets
-- question: Which group offsets would the unfinished transactions commit?
-- occasion: transactions and producers
-- answer: staged_offset
-- how to read: `committed_offset` is the current offset of the group. A transaction never lowers
--   this offset.
select
    s.transactional_id,
    t.state,
    s.group_name,
    s.topic,
    s.partition,
    s.committed_offset as staged_offset,
    c.committed_offset
from staged_offsets as s
join transactions as t on t.transactional_id = s.transactional_id
left join committed_offsets as c
    on c.group_name = s.group_name
   and c.topic = s.topic
   and c.partition = s.partition
where t.state not in ('committed', 'aborted')
order by s.transactional_id, s.item
