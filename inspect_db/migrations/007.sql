-- adds: journal_frames(initialisation outcome topics) transactions(initialisation) staged_records

-- The flag that marks an initialisation was stored only for the last frame of each ID. An
-- initialisation begins an epoch, so the neighbours of most other frames show what they are. A frame
-- that has expired is known only if it is the last one.
create table _marked_frames as
with frames as (
    select j.*, t.ready, t.expired,
        lag(j.state) over id as state_before,
        lag(j.producer_epoch) over id = j.producer_epoch as same_epoch,
        lag(j.revision) over id = j.revision - 1 or not j.after_damage as adjacent,
        lead(j.state) over id = 'open' and lead(j.producer_epoch) over id = j.producer_epoch as opens
    from journal_frames as j
    left join transactions as t using (transactional_id, position)
    window id as (partition by j.transactional_id order by j.position)
),
marked as (
    select *,
        case
            when state is not 'aborted' then 0
            when ready is not null then ready
            when opens or revision = 1 then 1
            when same_epoch then 0
            when adjacent and not same_epoch then 1
        end as initialisation
    from frames
)
-- The unary plus keeps the copy from converting text that looks like a number.
select file_id, position, length, version, kind, +transactional_id as transactional_id,
    +producer_epoch as producer_epoch, +revision as revision, +state as state,
    updated_at, updated_at_written, after_damage, initialisation,
    case
        when initialisation then iif(state_before = 'open' and adjacent, 'aborted', null)
        when expired or (same_epoch and state_before = state) then null
        when state in ('committed', 'aborted') and not initialisation then state
    end as outcome,
    (
        select group_concat(topic) from (
            select distinct topic from transaction_partitions as p
            where (p.transactional_id, p.producer_epoch) = (m.transactional_id, m.producer_epoch)
              and m.initialisation is not 1
            order by topic
        )
    ) as topics
from marked as m;

drop table journal_frames;
alter table _marked_frames rename to journal_frames;

-- The recovery steps of version 0.3.0 empty the directory before they restore anything.
insert into _unrecorded
select 'recovery steps', 'recovery steps that are safe to follow'
from build
where tool_version = '0.3.0' and exists (select 1 from way_out);

delete from way_out where (select tool_version from build) = '0.3.0';

-- So do its two pieces of advice for older storage, and only those have these words.
create temp table safe_advice as
select is_about_format,
    iif(
        is_about_format,
        'Nothing converts this directory, so do not add, move or remove single files. Follow the '
            || 'recovery steps that `inspect-db verdict` prints for the whole log directory. They '
            || 'recover the records into a new directory, and then replace the old one.',
        'Keep the file as it is. Follow the recovery steps that `inspect-db verdict` prints for the '
            || 'whole log directory. If you have a backup, pass it with `--fill-from`.'
    ) || ' Older storage needs a clean bootstrap, after its records are saved: see '
        || 'docs/clean-bootstrap.md.' as advice
from (select 0 as is_about_format union all select 1), build
where schema_version = 6;

update findings set action = advice from safe_advice
where action glob '*clean bootstrap*' and is_about_format = (action glob '*bootstrap-plan*');

update finding_codes set action = advice from safe_advice
where action glob '*clean bootstrap*' and is_about_format = (action glob '*bootstrap-plan*');

drop table safe_advice;

-- Nothing is missing if the journal had no transactions. A watermark frame is not one.
insert into _unrecorded
select 'staged records', 'the records in the journal, and the topics of aborted transactions'
where exists (select 1 from journal_frames where kind <> 'watermark');

insert into _unrecorded values
    ('formats', 'the formats of other brokers that schema 7 decodes'),
    ('checks', 'the findings of the checks that came with schema 7');
