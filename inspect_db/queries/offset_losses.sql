-- title: Lost offsets
-- question: Which groups lost committed offsets, for which partitions, and when?
-- occasion: offsets and groups
-- answer: cause repeated_at_most
-- how to read: In each row, the later commit is lower than the earlier commit, or the group was
--   registered again without its offsets (`began_again` is 1). Then `offset_after` is its first commit on disk, which
--   can be higher than `offset_before`, or null. Do not subtract the two offsets:
--   `repeated_at_most` is the maximum number of records that the group can process twice, based on
--   its highest commit in any earlier epoch. It is 0 if the group came back on another topic.
--   If it is null, `explanation` says why. If `possibly_skipped` has a number, the group's first
--   commit equals its old offset, although the topic may have been truncated or created again. The
--   group may then have skipped that many offsets at the start of the new log. The files cannot
--   prove this, because reading exactly that far looks the same. A deleted group
--   that was never registered again has no row, but a note names it, and `offset_history` shows
--   where it stood. Groups with two offset histories are not included. The `disputed_offsets`
--   query shows these groups. If the
--   `cause` is `moved_back` or `unexplained`, no deletion of the group explains the loss. With any
--   other cause, somebody deleted the group on purpose, or truncated or deleted its topic. The
--   cause comes from the table `operations`, and is inferred only where that lacks it. A group
--   that has grown with its topic has lost nothing. Only commits count, and not the offsets at which
--   a new group starts.
-- if commits are missing: A loss among these commits is not shown
-- parameter group: Name of the group; all groups if omitted.
select
    group_name,
    topic,
    partition,
    offset_before,
    offset_after,
    committed_before,
    committed_after,
    epoch_before,
    epoch_after,
    cause,
    began_again,
    repeated_at_most,
    explanation,
    possibly_skipped
from offset_losses
where :group is null
   or group_name = :group
order by committed_after, group_name, topic, partition
