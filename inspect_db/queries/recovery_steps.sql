-- title: Startup steps
-- question: Which startup steps would succeed?
-- occasion: will it start
-- how to read: A broker stops at the first step that fails. The rows of later steps also show their
--   `errors` and `warnings`.
select
    s.step,
    s.name,
    s.outcome,
    count(iif(f.severity = 'error', 1, null)) as errors,
    count(iif(f.severity = 'warning', 1, null)) as warnings
from recovery_steps as s
left join findings as f on f.step = s.step
group by s.step
order by s.step
