-- For a row of `gaps`: can its group have passed lost records, or is that unknown? Only where
-- records are gone does it matter when a group passed them.
not exists (
    select 1 from "{schema}".consumer_groups as g
    where g.group_name = gaps.group_name and not (
        g.topic glob '*[*?,]*' or epoch is not 1 and not exists (
            select 1 from "{schema}".group_lives
            where (group_name, epoch, grown_from) = (g.group_name, g.epoch, 1)
        )
        or exists (select 1 from "{schema}".partitions where topic = g.topic and base_offset > 0)
        or exists (select 1 from "{schema}".damage where topic = g.topic)
    )
)
