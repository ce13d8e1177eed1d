-- The transactional IDs whose first states the journal lacks.
select transactional_id from "{schema}".journal_frames
where kind <> 'watermark' and (:transaction is null or transactional_id = :transaction)
  and coalesce(:kind in ('transaction', 'abort'), true)
group by transactional_id
having min(revision) > 1 and coalesce(:since < min(updated_at), true)
order by transactional_id
