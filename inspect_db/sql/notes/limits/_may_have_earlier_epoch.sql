-- For a row of `gaps`: has its group had an earlier life, or is that unknown? A group in its first
-- life was never deleted, and a broker lets no offset move back. So it has lost no offset and has no
-- commit of an ended epoch, whatever compaction has removed.
not exists (
    select 1 from "{schema}".consumer_groups as g
    where g.group_name = gaps.group_name and (epoch = 1 or exists (
        select 1 from "{schema}".group_lives
        where (group_name, epoch, grown_from) = (g.group_name, g.epoch, 1)
    ))
)
