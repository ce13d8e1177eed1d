-- Why the history of operations lacks lines, whatever they were about.
select 'the history was full, and has dropped operations up to ' || substr(max(at), 1, 19) || 'Z.'
from "{schema}".operations
where kind = 'forgotten' and coalesce(:since <= at, true)
having count(*)
union all
select 'operations can be missing, because a part of ' || path || ' cannot be read.'
from "{schema}".files
where kind = 'restore_history'
  and size is not (select sum(length) from "{schema}".operations)
  and not exists (select 1 from "{schema}"._unrecorded where subject = 'operations')
