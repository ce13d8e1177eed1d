-- ## Verdict
--
-- Would a broker start on these files? `first_cause` is the finding that decides it.
select b.verdict, f.code as first_cause, f.path
from build as b left join findings as f on f.finding_id = b.first_cause;

-- What has happened to the files?
select kind, text from incidents order by number;

-- ## Losses
--
-- Which records would a recovery without a backup lose, or deliver again?
select topic, partition, group_name, measure, records, precision
from impact order by number;

-- Which offsets are damaged or missing?
.query damage

-- Which offsets has an earlier repair given up?
.query lost_offsets

-- Which groups have lost committed offsets?
select group_name, topic, partition, offset_before, offset_after, committed_after, cause,
    repeated_at_most
from offset_losses order by committed_after, group_name, topic, partition;

-- ## Operations
--
-- How many operations does the history of the log directory have? It lacks those that a restore
-- has undone, and most of those from before Cursus 0.34.0.
select kind, count(*) as operations, min(at) as first, max(at) as last
from operations group by kind order by kind;

-- Who did what, and when? Of more than 5,000 operations, this omits the oldest ones of the most
-- frequent kinds.
select at, kind, actor, topic, partition, group_name, description, went_back_to from (
    select * from operations
    order by row_number() over (partition by kind order by position desc), position limit 5000
) order by position;
