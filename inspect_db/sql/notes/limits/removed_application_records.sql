-- The topics that lack earlier records. The internal one counts only if it was asked about.
with candidates as (
    select topic, declared, lifecycle_epoch, marker_epoch from "{schema}".topics
    where topic <> '__consumer_offsets' or topic is :topic
)
@include(sql/notes/limits, _shortened_topics.sql)
