-- title: Groups by epoch
-- question: Which lifecycle epochs did each group have, and when did each epoch begin and end?
-- occasion: offsets and groups
-- answer: epoch state began ended
-- how to read: A group gets a new lifecycle epoch each time it is registered. If the `state` is
--   `grown`, its topic got more partitions, and the group went on in the next epoch with its offsets.
--   If it is `over`, they ended with the epoch. A broker uses only
--   the offsets of the current epoch. If the `state` is `unregistered`, the group committed offsets
--   in this epoch, but the registration is missing. A broker ignores these offsets. The view
--   `lifecycle_epochs` does not include such an epoch.
-- if commits are missing: Earlier epochs can be missing, and the commits are not all counted
-- parameter group: Name of the group; all groups if omitted.
select
    group_name,
    epoch,
    topic,
    state,
    began,
    ended,
    last_commit,
    commits
from group_lives
where :group is null
   or group_name = :group
order by group_name, epoch
