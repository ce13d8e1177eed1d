-- title: Offsets from older upstream releases
-- question: Which committed offsets are in records that older releases of upstream Cursus wrote?
-- occasion: offsets and groups
-- how to read: Each row shows the highest offset for a partition. This broker does not use these
--   offsets.
select
    group_name,
    topic,
    partition,
    committed_offset
from historical_offsets
order by group_name, topic, partition
