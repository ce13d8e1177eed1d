-- title: Unread records
-- question: How many records does each group still have to read?
-- occasion: offsets and groups
-- answer: unread
-- how to read: `unread` is the number of records that the group has yet to pass. That includes
--   records of aborted and open transactions, which a consumer skips or waits for. `unreachable`
--   is the number of records that the group will not receive because they follow an error in their
--   file. If `place` is `beyond_end`, the committed offset is after the end of the readable log.
--   Unless the log goes on after damage, the group will then miss all new records until the log
--   reaches the committed offset. A partition for which the group has never committed has no
--   `committed_offset`, and all its records count. If `historical` is 1, the row is the lag under
--   an older upstream release. No current broker uses that offset. If `doubt` is not null, damage
--   may hide a later commit of the group. Partitions that a group does not read have no rows, but a
--   note reports them. If `place` is `no_log`, the lag is unknown: `unread` is 0 only because no
--   log is left to read.
-- parameter group: Name of the group; all groups if omitted.
with lags as (
    select group_name, topic, partition, committed_offset, place, unread, unreachable, log_end,
        committed_at, disputed, 0 as historical
    from group_partitions
    union all
    select group_name, topic, partition, committed_offset, place, unread, unreachable, log_end,
        null, 0, 1
    from historical_partitions
)
select
    lags.*,
    (select doubt from consumer_groups as g where g.group_name = lags.group_name) as doubt
from lags
where :group is null
   or group_name = :group
order by unread desc, group_name, topic, partition
