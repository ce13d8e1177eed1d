-- The pages sort all topics and all groups by these sums. With 50,000 groups, adding them up for
-- each request would take seconds. `load/totals.sql` fills the tables.

create table _topic_totals ( -- Sums for each row of `topics`.
    topic any not null primary key, -- Name of the topic.
    bytes integer not null, -- Size of all segments.
    records integer not null, -- Number of reachable records in live segments.
    groups integer not null, -- Number of groups that read the topic.
    lag integer, -- The highest lag of these groups in this topic.
    last_activity text, -- The latest change of a segment, or the latest commit of one of these groups.
    data_records integer, -- `records` without transaction markers, if their number is known.
    was_recreated integer -- 1 if `operations` has a deletion of this declared topic. The note on it needs no permission for that table.
) strict, without rowid;

create table _group_totals ( -- Sums for each row of `consumer_groups`.
    group_name any not null primary key, -- Name of the group.
    lag integer, -- Number of unread records, including unreachable ones. If that is unknown, the number of offsets up to the log end. With a lost partition, null instead of 0.
    bytes integer, -- Estimated size of these records, from the average size in each partition.
    last_activity text, -- The latest commit, registration or tombstone.
    outside integer not null, -- Number of committed offsets that are outside their log.
    unexplained integer not null, -- Number of lost offsets that no deletion of the group explains.
    lost integer not null, -- Number of partitions of the group that should have a log, but have none.
    skipped integer, -- Number of partitions in which the group may have skipped records in its current epoch.
    has_offsets integer, -- 1 if the group has a committed offset.
    damage_ahead integer -- Number of partitions with damage that the group has not passed. A torn tail does not count.
) strict, without rowid;

-- The overview sorts these rows too. `load/stalls.sql` fills the table.

create table _stalls ( -- Partitions with unread records, unless the offset is known to have moved in the last commit.
    group_name any not null, -- Name of the group.
    topic any not null, -- Name of the topic.
    partition integer not null, -- Number of the partition.
    unread integer, -- Number of reachable records that the group has not read yet; null if unknown.
    moved_at text, -- Timestamp of `moved_revision`, in UTC.
    moved_revision any, -- Revision from which on all snapshots have the current offset; null if there is no offset.
    commits_since any not null, -- Number of later revisions.
    at_least integer not null, -- 1 if the revision before `moved_revision` is not on disk.
    primary key (group_name, topic, partition)
) strict, without rowid;

create index _stalls_by_length on _stalls (commits_since desc);

create index transaction_partitions_unfinished on transaction_partitions (topic, partition)
where outcome in ('undecided', 'committing');

create index _consumer_records_rejected on _consumer_records (history_id) where code is not null;
