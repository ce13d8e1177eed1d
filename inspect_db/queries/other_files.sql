-- title: Other files
-- question: Which files in the log directory do not contain broker data?
-- occasion: space
-- how to read: Brokers create the `temporary` and `lock` files. The `foreign` files were created by
--   other releases of upstream Cursus, other programs or people.
select
    path,
    type,
    kind,
    class,
    size,
    modified_at
from files
where class in ('temporary', 'lock', 'foreign')
   or type not in ('file', 'directory')
order by class, path
