-- Fill _passes and _topic_groups for the view passed_records. This follows totals.sql.
delete from _passes;
delete from _topic_groups;

insert into _passes
-- A registration with offsets counts as a run of one snapshot.
with runs as materialized (
    select h.group_name, h.topic, h.epoch, @life(h.group_name, h.epoch) as first_epoch, f.revision,
        f.committed_at as at, z.committed_at as last_at, f.history_id, f.file_id, f.position,
        z.position as last_position, f.last_revision,
        (select previous_revision from _snapshot_chain where (file_id, position) = (f.file_id, f.position)) as previous
    from _histories as h
    cross join _consumer_records as f on f.history_id = h.history_id and f.last_revision is not null
    cross join _consumer_records as z on (z.history_id, z.revision) = (f.history_id, f.last_revision)
        and +z.file_id = f.file_id and coalesce(z.base, z.position) = f.position
    where f.state is null or @is_in_history(f.state)
    union all
    select distinct l.group_name, i.topic, l.epoch, @life(l.group_name, l.epoch), i.revision,
        l.written_at, l.written_at, null, l.file_id, l.position, null, null, null
    from lifecycle_records as l cross join initial_offsets as i using (file_id, position)
    where @is_in_history(l.state)
),
-- The present log of a topic was `born` with an operation, and had no record before `empty_until`.
-- It existed at `seen_at`, the second after a record, or when a group that still reads it began.
logs as materialized (
    select topic, max(born) as born, min(empty_until) as empty_until, min(seen_at) as seen_at
    from (
        select topic, at as born, null as empty_until, at as seen_at from operations
        where kind in ('topic_created', 'topic_truncated', 'topic_deleted')
        union all
        select s.topic, null, coalesce(@time_of_second(u.second), ''), @time_of_second(u.second + 1)
        from segments as s left join _record_runs as u on u.file_id = s.file_id and u.first_position = 0
            and u.last_position = (select min(last_position) from _record_runs where file_id = s.file_id)
        where s.state = 'live' and s.records > 0
        union all
        select topic, null, null, began from group_lives where state = 'current'
    )
    group by topic
),
-- Truncating or deleting a topic ends its groups, so a life has read only one log. `counts` is null
-- if nothing shows which.
lives as materialized (
    select group_name, logs.topic, first_epoch, f.began, g.disputed as disputed_life, case
        when g.state = 'live' and first_epoch = @life(g.group_name, g.epoch) then true
        when last_at <= born or last_at < empty_until then false
        when last_at >= seen_at then true
    end as counts
    from (select group_name, topic, first_epoch, max(last_at) as last_at from runs group by 1, 2, 3)
    cross join logs using (topic)
    left join consumer_groups as g using (group_name)
    left join (select group_name, epoch as first_epoch, began from group_lives) as f using (group_name, first_epoch)
),
counted as materialized (
    select *, iif(first_epoch > 1 and (max(counts is null) over earlier or (
        -- Consecutive revisions cannot show that a whole life, or its end, is missing.
        select iif(exists (select 1 from history_backups), exists (select 1 from history_gaps), max(compacted or seam = 'first' and base_offset > 0))
            or exists (select 1 from damage where topic = '__consumer_offsets')
        from segments where topic = '__consumer_offsets'
    )), coalesce(began, '9'), '') as hidden_until
    from lives
    window earlier as (partition by group_name, topic order by first_epoch)
),
steps as (
    select r.*, o.partition, b.committed_offset as low,
        o.committed_offset as high, b.first_digit, b.digits
    from runs as r
    cross join snapshot_offsets as o on (o.file_id, o.position) = (r.file_id, r.last_position)
    cross join _base_offsets as b on (b.file_id, b.position, b.partition) = (r.file_id, r.position, o.partition)
    union all
    select r.*, i.partition, i.committed_offset, i.committed_offset, null, null
    from runs as r cross join initial_offsets as i using (file_id, position, topic)
    where i.partition >= 0
),
advances as (
    select *, coalesce(max(high) over (
        partition by topic, partition, group_name order by epoch, revision, history_id is null, high
        rows between unbounded preceding and 1 preceding
    ), 0) as reached
    from steps join counted using (group_name, topic, first_epoch)
    where counts
)
-- The snapshot `e` ends a stretch. Of those that end at the same offset, only the first one counts.
select null, topic, partition, group_name, false, low,
    coalesce(low + substr(e.moves, first_digit, digits), low) as stretch_high, first_epoch, epoch, a.revision, at,
    disputed_life is 1 or case
        when a.history_id is null then a.revision > 0 or epoch <> first_epoch
        when previous is null then a.revision > 1 or began is null
        else a.revision - previous > 1
    end,
    iif(disputed_life, '9', hidden_until), a.history_id, iif(a.history_id is null, null, a.file_id), a.position,
    min(e.revision) - 15, first_digit, digits
from advances as a
left join _consumer_records as e on e.history_id = iif(high > low, a.history_id, null)
    and e.revision between a.revision and a.last_revision and (a.last_revision - e.revision) % 16 = 0
    and (+e.file_id, e.base) = (a.file_id, a.position)
where high > reached and stretch_high > reached
group by a.file_id, a.position, topic, partition, stretch_high;

-- The operation says what a reset has skipped, even if compaction has removed its commit.
-- `cursus restore` skips nothing, and a recovery has given the records new offsets.
insert into _passes (topic, partition, group_name, is_reset, low, high, first_epoch, epoch, revision, at)
select o.topic, cast(n.key as integer), o.group_name, true, coalesce(json_extract(o.old_values, n.fullkey), 0),
    n.value, @life(o.group_name, o.epoch), o.epoch, o.revision, o.at
from operations as o cross join json_each(o.new_values) as n
where o.kind = 'offsets_reset' and n.type = 'integer' and json_extract(o.details, '$.restored') is null
  and o.position > (select coalesce(max(position), -1) from operations where kind = 'recovery')
  and o.topic is not null and o.group_name is not null and o.epoch is not null and o.revision is not null;

insert into _topic_groups
select p.topic, p.group_name, nullif(coalesce(l.partition_count, g.partition_count), 0)
from (select distinct topic, group_name from group_partitions) as p
cross join consumer_groups as g using (group_name)
cross join _group_totals as s using (group_name)
left join _listed_topics as l on (l.group_name, l.epoch, l.topic) = (g.group_name, g.epoch, p.topic)
where (s.has_offsets or not @is_default_group(g.group_name))
  and (p.topic = g.topic or not exists (select 1 from topics where topic = p.topic and declared = 0));

insert or ignore into _topic_groups (topic, group_name) select topic, group_name from _passes where not is_reset;
