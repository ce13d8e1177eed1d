-- title: Copies of segments
-- question: Which segment files are copies of each other?
-- occasion: damage and backups
-- how to read: Each row shows two segment files with identical content. `copy` is probably a copy
--   that somebody made by hand: it is in an orphaned directory, or its name does not match its
--   records. If both files are equally suspect, either one can be the copy.
with placed as (
    select f.path, f.size, f.content, s.records,
        8 * exists (select 1 from topics as t where t.topic = s.topic and t.declared = 0)
        + 4 * (f.file_id in (
            select file_id from findings
            where code = 'record_identity_mismatch' and file_id is not null
        ) or s.topic in (select path from findings where code = 'record_identity_mismatch'))
        + 2 * (s.first_offset is not s.base_offset)
        + (s.state = 'deleted') as strangeness
    from files as f
    join segments as s on s.file_id = f.file_id
    where f.size > 0
)
select
    a.path,
    b.path as copy,
    a.size as bytes,
    a.records
from placed as a
join placed as b on b.content = a.content and b.size = a.size
where (b.strangeness, b.path) > (a.strangeness, a.path)
order by a.path, b.path
