-- title: Changes at startup
-- question: What would a broker change in the directory at startup?
-- occasion: will it start
-- answer: message
-- how to read: The rows are in the order of the changes. If startup fails, the broker changes
--   nothing, and there are no rows.
select
    step,
    kind,
    path,
    position,
    message
from recovery_actions
order by action_id
