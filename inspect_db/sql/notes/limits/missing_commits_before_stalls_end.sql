-- The time after which nothing is missing for the groups of missing_commits_before_stalls.sql.
select @include(sql/notes/limits, _last_end.sql)
from (@include(sql/notes/limits, _history_gaps.sql)) as gaps
where group_name in (
    @include(sql/notes/limits, missing_commits_before_stalls.sql)
)
