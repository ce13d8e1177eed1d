-- The time after which nothing is missing for the groups of missing_epochs.sql.
select @include(sql/notes/limits, _last_end.sql)
from (
    select null as began, written_at as ended from "{schema}".lifecycle_records as l
    where group_name in (
        @include(sql/notes/limits, missing_epochs.sql)
    ) and epoch > 1 and not exists (
        select 1 from "{schema}".lifecycle_records
        where (group_name, epoch) = (l.group_name, l.epoch - 1)
    )
)
