-- Schema 6 to 7.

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
