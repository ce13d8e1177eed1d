-- The topics that lack their oldest records, if a finding says that this has left transactions
-- unchecked.
select distinct topic from "{schema}".partitions
where base_offset > 0 and topic <> '__consumer_offsets' and (:topic is null or topic = :topic)
  and exists (select 1 from "{schema}".findings where code = 'early_transactions_unchecked')
order by topic
