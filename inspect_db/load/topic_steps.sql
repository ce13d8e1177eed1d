-- Select the recorded operations of each topic, with the manifest as a last step at the time '9', and
-- what the history lacks between `since` and each step.
--
-- A truncation raises the epoch and the revision, and a change only the revision. Both begin with 1 at
-- a creation. So the numbers count the missing `truncations` and `changes`, and `restart` names a
-- missing creation, a missing deletion, or both. A translation begins the numbers again too, and changes
-- topics by itself.
select topic, position, kind, at, since,
    truncations - iif(continues and not is_translated, last_truncations, 0) as truncations,
    iif(is_translated, 0, changes - iif(continues, last_changes, 0)) as changes,
    case
        when last_kind is null or continues or is_translated then null
        when last_kind = 'topic_deleted' then iif(kind = 'topic_created', null, 'created')
        else iif(kind = 'topic_created', 'deleted', 'recreated')
    end as restart
from (
    select *, last_kind <> 'topic_deleted' and kind <> 'topic_created'
        and truncations >= last_truncations and changes >= last_changes as continues,
        exists (
            select 1 from operations as r
            where r.kind = 'recovery' and +r.position between last_position and coalesce(s.position, 1e18)
        ) as is_translated
    from (
        select topic, position, kind, at, lag(at) over steps as since, lag(kind) over steps as last_kind,
            lag(position) over steps as last_position,
            truncations - (kind = 'topic_truncated') as truncations,
            changes - (kind = 'topic_changed') as changes,
            lag(truncations) over steps as last_truncations, lag(changes) over steps as last_changes
        from (
            select topic, position, kind, at, epoch - 1 as truncations, revision - epoch as changes
            from operations
            where kind in ('topic_created', 'topic_changed', 'topic_truncated', 'topic_deleted')
            union all
            -- If the manifest is older than a truncation, only marker_epoch shows it.
            select topic, null, 'manifest', '9', max(lifecycle_epoch, coalesce(marker_epoch, 1)) - 1,
                revision - lifecycle_epoch
            from topics
            where lifecycle_epoch is not null
        )
        window steps as (partition by topic order by position nulls last)
    ) as s
)
