-- The groups with a gap that can hide the end of an epoch.
select distinct group_name
from (@include(sql/notes/limits, _history_gaps.sql)) as gaps
where @include(sql/notes/limits, _is_in_span.sql)
  and @include(sql/notes/limits, _may_have_earlier_epoch.sql)
order by group_name
