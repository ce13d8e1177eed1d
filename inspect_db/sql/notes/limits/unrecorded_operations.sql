-- Why an older database has no operations.
select 'an earlier inspect-db release built this database, so it does not include ' || description
    || '. Build it again from the log directory.'
from "{schema}"._unrecorded
where subject = 'operations'
