-- The groups whose history has a gap that hides commits.
select distinct group_name
from (@include(sql/notes/limits, _history_gaps.sql)) as gaps
where @include(sql/notes/limits, _is_in_span.sql)
  and hides_commits
order by group_name
