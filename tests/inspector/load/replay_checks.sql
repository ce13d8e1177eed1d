-- The replay of consumer metadata, reached a second time in SQL (docs/spec/consumer-metadata.md, section 6.6).
--
-- These views look at the records that a replay accepts, never at a disposition. Patterns in
-- the topic of a group are beyond SQL: such groups count as matching.

-- Records of __consumer_offsets that a replay looks at.
create temp view cm_record as
select
    c.log_partition,
    c.log_offset,
    l.type,
    l.group_name as grp,
    l.topic,
    l.partition_count,
    l.epoch,
    0 as revision,
    l.content as canon,
    l.file_id,
    l.position
from lifecycle_records as l
join consumer_records as c on c.file_id = l.file_id and c.position = l.position
where l.state <> 'deleted'
  and l.code is not 'record_offset_not_increasing'
union all
select
    c.log_partition,
    c.log_offset,
    'offset_snapshot',
    s.group_name,
    s.topic,
    0,
    s.epoch,
    s.revision,
    s.content,
    s.file_id,
    s.position
from snapshots as s
join consumer_records as c on c.file_id = s.file_id and c.position = s.position
where s.state <> 'deleted'
  and s.code is not 'record_offset_not_increasing';

-- Lifecycle records that differ from an earlier one of the same epoch.
create temp view check_q1 as
select
    grp,
    epoch,
    log_partition,
    log_offset,
    case when highest_before > epoch then 'stale' else 'conflict' end as decided,
    file_id,
    position
from (
    select
        *,
        first_value(canon) over (
            partition by grp, epoch
            order by log_partition, log_offset
        ) as first_canon,
        max(epoch) over (
            partition by grp
            order by log_partition, log_offset
            rows between unbounded preceding and 1 preceding
        ) as highest_before
    from cm_record
    where type <> 'offset_snapshot'
)
where canon <> first_canon;

-- Snapshots that differ from an earlier one of the same revision.
create temp view check_q2 as
select
    grp,
    topic,
    epoch,
    revision,
    log_partition,
    log_offset,
    file_id,
    position
from (
    select
        *,
        first_value(canon) over (
            partition by grp, topic, epoch, revision
            order by log_partition, log_offset
        ) as first_canon
    from cm_record
    where type = 'offset_snapshot'
)
where canon <> first_canon;

-- The lifecycle record that counts for each group (cm_current).
create temp view check_q3 as
select
    grp,
    type,
    topic,
    partition_count,
    epoch,
    log_partition,
    log_offset,
    file_id,
    position
from (
    select
        *,
        row_number() over (
            partition by grp
            order by epoch desc, log_partition, log_offset
        ) as place
    from cm_record
    where type <> 'offset_snapshot'
)
where place = 1;

-- The lifecycle record that counts for each group.
create temp view cm_current as
select * from check_q3;

-- Snapshots, each revision once: the one that was met first.
create temp view cm_held as
select
    grp,
    topic,
    epoch,
    revision,
    log_partition,
    log_offset,
    file_id,
    position
from (
    select
        *,
        row_number() over (
            partition by grp, topic, epoch, revision
            order by log_partition, log_offset
        ) as place
    from cm_record
    where type = 'offset_snapshot'
)
where place = 1;

-- Snapshots that are fenced: no lifecycle, a tombstone, or another epoch.
create temp view check_q4 as
select
    h.grp,
    h.topic,
    h.epoch,
    h.revision,
    case
        when c.grp is null then 'no_lifecycle'
        when c.type = 'group_tombstone' then 'deleted'
        else 'epoch'
    end as reason,
    h.file_id,
    h.position
from cm_held as h
left join cm_current as c on c.grp = h.grp
where c.grp is null
   or c.type = 'group_tombstone'
   or c.epoch <> h.epoch;

-- Held snapshots of the life that counts, with what the registration says.
create temp view cm_live as
select
    h.grp,
    h.topic,
    h.epoch,
    h.revision,
    c.topic as group_topic,
    c.partition_count,
    c.file_id as registration_file_id,
    c.position as registration_position,
    (
        select max(i.revision)
        from initial_offsets as i
        where i.file_id = c.file_id
          and i.position = c.position
          and i.topic = h.topic
    ) as initial_revision,
    h.file_id,
    h.position
from cm_held as h
join cm_current as c on c.grp = h.grp
where c.type = 'group_registration'
  and c.epoch = h.epoch;

-- Snapshots whose topic is not the exact topic of their live group.
create temp view check_q8 as
select
    grp,
    topic,
    group_topic,
    epoch,
    revision,
    file_id,
    position
from cm_live
where topic <> group_topic
  and instr(group_topic, '*') = 0
  and instr(group_topic, '?') = 0;

-- Live snapshots with a partition that the registration does not have.
create temp view check_q7 as
select
    l.grp,
    l.topic,
    l.epoch,
    l.revision,
    i.partition,
    l.partition_count,
    l.file_id,
    l.position
from cm_live as l
join snapshot_offsets as i on i.file_id = l.file_id and i.position = l.position
where i.partition >= l.partition_count
  and l.revision >= coalesce(l.initial_revision, 0)
  and not exists (
        select 1
        from check_q8 as m
        where m.file_id = l.file_id
          and m.position = l.position
    );

-- Offsets of snapshots and of registrations, by the record that holds them.
create temp view cm_state_item as
select
    s.file_id,
    s.position,
    s.topic,
    i.partition,
    i.committed_offset
from snapshots as s
join snapshot_offsets as i on i.file_id = s.file_id and i.position = s.position
union all
select
    file_id,
    position,
    topic,
    partition,
    committed_offset
from initial_offsets
where partition >= 0;

-- Each live snapshot and the state that it meets, revision by revision.
create temp view cm_chain as
with recursive
    candidate as materialized (
        select
            l.grp,
            l.topic,
            l.epoch,
            l.revision,
            l.file_id,
            l.position,
            case when l.initial_revision is not null then l.registration_file_id end as initial_file_id,
            case when l.initial_revision is not null then l.registration_position end as initial_position,
            row_number() over (partition by l.grp, l.topic order by l.revision) as n
        from cm_live as l
        where l.revision > coalesce(l.initial_revision, 0)
          and not exists (
                select 1 from check_q8 as m
                where m.file_id = l.file_id and m.position = l.position
            )
          and not exists (
                select 1 from check_q7 as m
                where m.file_id = l.file_id and m.position = l.position
            )
    ),
    walk (grp, topic, n, file_id, position, before_file_id, before_position, accepted) as (
        select grp, topic, 0, null, null, initial_file_id, initial_position, 0
        from candidate
        where n = 1
        union all
        select
            c.grp,
            c.topic,
            c.n,
            c.file_id,
            c.position,
            case when w.accepted then w.file_id else w.before_file_id end,
            case when w.accepted then w.position else w.before_position end,
            not exists (
                select 1
                from cm_state_item as b
                where b.file_id = case when w.accepted then w.file_id else w.before_file_id end
                  and b.position = case when w.accepted then w.position else w.before_position end
                  and b.topic = c.topic
                  and not exists (
                        select 1
                        from snapshot_offsets as a
                        where a.file_id = c.file_id
                          and a.position = c.position
                          and a.partition = b.partition
                          and a.committed_offset >= b.committed_offset
                    )
            )
        from walk as w
        join candidate as c on c.grp = w.grp and c.topic = w.topic and c.n = w.n + 1
    )
select
    w.grp,
    w.topic,
    c.epoch,
    c.revision,
    w.file_id,
    w.position,
    w.before_file_id,
    w.before_position,
    w.accepted
from walk as w
join candidate as c on c.file_id = w.file_id and c.position = w.position
where w.n > 0;

-- Offsets that a live snapshot moves back.
create temp view check_q5 as
select
    c.grp,
    c.topic,
    c.epoch,
    c.revision,
    a.partition,
    a.committed_offset,
    b.committed_offset as before_offset,
    c.file_id,
    c.position
from cm_chain as c
join snapshot_offsets as a on a.file_id = c.file_id and a.position = c.position
join cm_state_item as b
    on b.file_id = c.before_file_id
   and b.position = c.before_position
   and b.topic = c.topic
   and b.partition = a.partition
where a.committed_offset < b.committed_offset;

-- Committed partitions that a live snapshot leaves out.
create temp view check_q6 as
select
    c.grp,
    c.topic,
    c.epoch,
    c.revision,
    b.partition,
    c.file_id,
    c.position
from cm_chain as c
join cm_state_item as b
    on b.file_id = c.before_file_id
   and b.position = c.before_position
   and b.topic = c.topic
where not exists (
    select 1
    from snapshot_offsets as a
    where a.file_id = c.file_id
      and a.position = c.position
      and a.partition = b.partition
);

-- Live groups whose exact topic the manifest does not declare.
create temp view check_q9 as
select
    c.grp,
    c.topic,
    c.epoch
from cm_current as c
where c.type = 'group_registration'
  and instr(c.topic, '*') = 0
  and instr(c.topic, '?') = 0
  and not exists (
        select 1
        from topics as t
        where t.topic = c.topic
          and t.declared = 1
    );

-- Groups with snapshots but without any lifecycle record.
create temp view check_q11 as
select
    r.grp,
    r.topic,
    count(*) as snapshots,
    max(r.epoch) as highest_epoch
from cm_record as r
where r.type = 'offset_snapshot'
  and not exists (
        select 1
        from cm_current as c
        where c.grp = r.grp
    )
group by r.grp, r.topic;

-- Counters of a broker against sums over dispositions; empty when they agree.
create temp view check_q12 as
with counted (counter, by_records) as (
    select 'orphan_records', count(*)
    from consumer_records
    where state <> 'deleted'
      and disposition not in (
            'lifecycle_current', 'snapshot_current', 'snapshot_superseded', 'rejected', 'evidence'
        )
    union all
    select 'corrupt_records', count(*)
    from consumer_records
    where state <> 'deleted'
      and disposition = 'rejected'
    union all
    select 'registration_records', count(*)
    from lifecycle_records
    where state <> 'deleted'
    union all
    select 'offset_records', count(*)
    from snapshots
    where state <> 'deleted'
    union all
    select 'replayed_records', count(*)
    from consumer_records
    where state <> 'deleted'
),
said (counter, by_broker) as (
    select 'orphan_records', orphan_records from consumer_recovery where ready = 1
    union all
    select 'corrupt_records', corrupt_records from consumer_recovery where ready = 1
    union all
    select 'registration_records', registration_records from consumer_recovery where ready = 1
    union all
    select 'offset_records', offset_records from consumer_recovery where ready = 1
    union all
    select 'replayed_records', replayed_records from consumer_recovery where ready = 1
)
select
    s.counter,
    c.by_records,
    s.by_broker
from said as s
join counted as c on c.counter = s.counter
where c.by_records <> s.by_broker;
