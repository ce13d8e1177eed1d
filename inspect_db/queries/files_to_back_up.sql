-- title: Files to back up
-- question: Which files must be backed up and restored together?
-- occasion: damage and backups
-- how to read: If `needed` is 1, a broker cannot rebuild the file, and a backup without it is
--   incomplete.
select
    path,
    kind,
    class <> 'derived' as needed,
    size,
    modified_at
from files
where type = 'file'
  and class in ('authoritative', 'client_data', 'derived')
order by path
