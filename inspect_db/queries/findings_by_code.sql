-- title: Findings by code
-- question: Which problems were found, how often, and what should you do?
-- occasion: will it start
-- answer: times action
-- how to read: The findings with the worst effect are first. The `findings` table shows where each
--   problem was found.
select
    f.code,
    f.severity,
    f.effect,
    count(*) as times,
    min(f.path) as first_path,
    c.meaning,
    coalesce(min(f.action) filter (where json_extract(f.detail, '$.later_release')), c.action) as action
from findings as f
join finding_codes as c on c.code = f.code
group by f.code, f.severity, f.effect
order by
    case f.effect
        when 'refuses' then 1
        when 'unknown' then 2
        when 'data_missing' then 3
        when 'repairs' then 4
        when 'recovers' then 5
        else 6
    end,
    f.severity,
    f.code
