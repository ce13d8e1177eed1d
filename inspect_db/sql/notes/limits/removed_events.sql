-- The event topics that lack earlier records.
with candidates as (
    select topic, declared, lifecycle_epoch, marker_epoch from "{schema}".topics
    where event_sourcing
)
@include(sql/notes/limits, _shortened_topics.sql)
