-- The groups whose history has a gap in the span of time.
select distinct group_name
from (@include(sql/notes/limits, _history_gaps.sql)) as gaps
where @include(sql/notes/limits, _is_in_span.sql)
  and coalesce(:kind not in ('transaction', 'abort', 'operation'), true)
order by group_name
