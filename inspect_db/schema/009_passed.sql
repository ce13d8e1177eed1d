-- `load/passes.sql` fills the two tables. They have no row for each commit, which would slow a build.

create table _topic_groups ( -- The groups of each topic, including deleted ones that have read its present log.
    topic any not null, -- Name of the topic.
    group_name any not null, -- Name of the group.
    partition_count integer, -- Number of partitions that the group reads now; null if it has left the topic, or its registration is lost.
    primary key (topic, group_name)
) strict, without rowid;

create index _topic_groups_by_group on _topic_groups (group_name);

create table _passes ( -- Each stretch of up to 16 snapshots, and each registration, that took a group further in a partition than it had ever been. Each reset has a row too.
    pass_id integer primary key, -- ID of the row.
    topic any not null, -- Name of the topic.
    partition integer not null, -- Number of the partition.
    group_name any not null, -- Name of the group.
    is_reset integer not null, -- 1 for a reset.
    low any not null, -- Offset in the first snapshot of the run, or before the reset.
    high any not null, -- Offset in the last snapshot of the stretch, or after the reset.
    first_epoch any not null, -- First epoch of the group's life.
    epoch any not null, -- Lifecycle epoch of the group.
    revision any not null, -- Revision of the run's first snapshot, of the registration's offsets, or of the reset.
    at text, -- Time of that revision, in UTC.
    follows_gap integer, -- 1 if a commit that is not on disk may have reached `low` earlier.
    hidden_until text, -- Until when an earlier life may have made commits that have no row.
    history_id integer, -- ID of the history of a run. This and the next columns are null for other rows.
    file_id integer, -- ID of its file.
    position integer, -- Byte position of its first snapshot.
    first_revision any, -- Revision of the first snapshot of the stretch.
    first_digit integer, -- As in `_base_offsets`.
    digits integer -- As in `_base_offsets`.
) strict;

create index _passes_by_offset on _passes (topic, partition, group_name, is_reset, high);

create view passed_records ( -- When each group of a topic first committed an offset beyond each record. It omits transaction markers and deleted segments, but has aborted records, which a consumer passes too.
    topic, -- Name of the topic.
    partition, -- Number of the partition.
    record_offset, -- Offset of the record.
    group_name, -- Name of the group. A deleted group has rows if its commits are known to be of the present log. An unused `default-group` has none.
    appended_at, -- The second in which the broker appended the record, in UTC; null if it is unknown. To filter by time, compare the column itself, without `like` or a function.
    passed_at, -- Time of the first commit beyond the record, in UTC; null if no commit on disk has passed it.
    delay_seconds, -- Seconds from `appended_at` to `passed_at`, give or take one; null unless `kind` is `commit`.
    kind, -- How the group passed the record: `commit`, or without reading it: `start` (it was registered to start later), `reset` (`operations` has the reset), or `ahead` (the commit is older than the record, so the offset was given out again, or a clock was set back).
    at_most, -- 1 if `passed_at` and `delay_seconds` are only upper bounds, because an earlier commit may be missing, as after a compaction or a restore.
    epoch, -- Lifecycle epoch of that commit.
    revision, -- Revision of that commit; 0 for a start.
    file_id, -- ID of the record's segment file.
    position -- Byte position of the record in the file.
) as
select
    topic, partition, record_offset, group_name, appended_at, passed_at,
    iif(skip is null and passed_at >= appended_at, strftime('%s', substr(passed_at, 1, 19)) - second, null),
    case
        when skip is not null then skip
        when passed_at < appended_at then 'ahead'
        when revision is not null then 'commit'
    end,
    iif(revision is null, null, follows_gap or coalesce(appended_at, '0') <= hidden_until or exists (
        select 1 from restores
        where kind <> 'rebuild' and restored_at between coalesce(appended_at, '') and passed_at
    )),
    epoch, revision, file_id, position
from (
    select r.topic, r.partition, r.record_offset, g.group_name, u.appended_at, u.second, r.file_id, r.position,
        iif(s.revision is c.revision, coalesce(c.committed_at, p.at), coalesce(s.at, c.committed_at)) as passed_at,
        case when s.is_reset then 'reset' when p.revision = 0 then 'start' end as skip,
        p.follows_gap and r.record_offset < p.low and s.revision is null as follows_gap,
        p.hidden_until,
        coalesce(s.epoch, p.epoch) as epoch,
        coalesce(s.revision, c.revision, p.revision) as revision
    from records as r
    -- Either side can find the other. A filter on the time makes this an inner join, which should
    -- begin with `u`: the hints tell SQLite that few runs match, and that a run has few records.
    left join (select *, @time_of_second(second) as appended_at from _record_runs) as u
        on u.file_id = r.file_id and likelihood(+u.second is not null, 0.25)
        and likelihood(r.position >= u.first_position, 0.001) and likelihood(r.position <= u.last_position, 0.001)
        and u.last_position = (select min(last_position) from _record_runs where file_id = r.file_id and last_position >= r.position)
    join _topic_groups as g on g.topic = r.topic
    left join _passes as p on p.pass_id = (
        select pass_id from _passes
        where (topic, partition, group_name, is_reset) = (r.topic, r.partition, g.group_name, 0)
          and high > r.record_offset
        order by high limit 1
    )
    left join _passes as s on s.low <= r.record_offset and s.pass_id = (
        select pass_id from _passes
        where (topic, partition, group_name, is_reset) = (r.topic, r.partition, g.group_name, 1)
          and high > r.record_offset and first_epoch = p.first_epoch
        order by high limit 1
    )
    left join _consumer_records as c on c.file_id = p.file_id and c.position = iif(r.record_offset < p.low, p.position, (
        select position from _consumer_records
        where (history_id, +file_id, base) = (p.history_id, p.file_id, p.position) and revision >= p.first_revision
          and p.low + substr(moves, p.first_digit, p.digits) > r.record_offset
        order by revision limit 1
    ))
    where r.state in ('live', 'unreachable') and r.transaction_marker is null and +r.record_offset is not null
);
