-- title: Offset history
-- question: Which offsets did a group commit, and which of these commits does a broker use?
-- occasion: offsets and groups
-- answer: partition committed_offset disposition
-- how to read: The oldest commit is first. A broker uses the commit whose `disposition` is
--   `snapshot_current`. If a commit is `rejected`, startup fails, and `code` shows the
--   reason. When a group grows with its topic, its revisions go on in the next epoch. The
--   registration then has its offsets, so the earlier commits are `snapshot_fenced_epoch`.
-- if commits are missing: The history does not include these commits
-- parameter group: Name of the group. (required)
-- parameter topic: Name of the topic; all topics if omitted.
-- parameter partition: Number of the partition; all partitions if omitted. [integer]
select
    epoch,
    revision,
    committed_at,
    topic,
    partition,
    committed_offset,
    disposition,
    code,
    path,
    position,
    backup
from offset_history
where group_name = :group
  and (:topic is null or topic = :topic)
  and (:partition is null or partition = :partition)
  and @is_in_history(state)
order by topic, epoch, revision, partition
