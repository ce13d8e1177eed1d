-- For a row of `gaps`: has its group had an earlier epoch, or is that unknown? A group in epoch 1
-- was never deleted, and a broker lets no offset move back. So it has lost no offset and has no
-- commit of an ended epoch, whatever compaction has removed.
not exists (
    select 1 from "{schema}".consumer_groups as g
    where g.group_name = gaps.group_name and epoch = 1
)
