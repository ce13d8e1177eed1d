-- The topics that lack earlier records, which transactions can have written.
with candidates as (
    select topic, declared, lifecycle_epoch, marker_epoch from "{schema}".topics
    where (topic <> '__consumer_offsets' or topic is :topic) and (
        @include(sql/notes/limits, _may_have_had_transactions.sql)
    )
)
@include(sql/notes/limits, _shortened_topics.sql)
