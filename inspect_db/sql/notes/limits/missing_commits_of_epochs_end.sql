-- The time after which nothing is missing for the groups of missing_commits_of_epochs.sql.
select @include(sql/notes/limits, _last_end.sql)
from (@include(sql/notes/limits, _history_gaps.sql)) as gaps
where @include(sql/notes/limits, _may_have_earlier_epoch.sql)
