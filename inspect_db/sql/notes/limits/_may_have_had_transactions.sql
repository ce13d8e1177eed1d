-- Can transactions have written to the topic? If the journal still has the first state of each ID,
-- it names all such topics. Without the staged records, it names only those whose records remain.
(
    with ids as (
        select transactional_id, min(revision) as first
        from "{schema}".journal_frames
        where kind <> 'watermark' and coalesce(transactional_id = :transaction, true)
        group by transactional_id
    )
    select (
        select max(first > 1) or count(*) and exists (
            select 1 from "{schema}"._unrecorded where subject = 'staged records'
        )
        from ids
    ) or exists (
        select 1 from "{schema}".transaction_partitions
        where coalesce(transactional_id = :transaction, true)
          and transactional_id not in (select transactional_id from ids)
    ) or :transaction is not null and not exists (select 1 from ids)
) or instr((
    select ',' || group_concat(distinct topics) || ',' from "{schema}".journal_frames
    where coalesce(transactional_id = :transaction, true)
), ',' || topic || ',')
