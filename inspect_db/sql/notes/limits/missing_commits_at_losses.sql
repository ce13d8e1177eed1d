-- The groups with a gap that can hide when they passed lost records.
select distinct group_name
from (@include(sql/notes/limits, _history_gaps.sql)) as gaps
where @include(sql/notes/limits, _is_in_span.sql)
  and @include(sql/notes/limits, _may_have_passed_loss.sql)
order by group_name
