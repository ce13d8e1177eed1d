-- adds: historical_offsets(place unread unreachable log_end) consumer_groups(doubt) incidents
-- adds: impact way_out historical_partitions committed_records

-- 007.sql changes this table.
create table way_out (step);

-- The stored advice can contradict the recovery steps, and some of it deletes data before anything
-- has been saved. Only the advice for the storage of a later release still holds.
update findings set action = coalesce(
    current_advice(code),
    'Follow the recovery steps that `inspect-db verdict` prints for the whole log directory.'
)
where action not glob 'Keep the directory as it is*';

update finding_codes set action = coalesce(
    current_advice(code),
    'Follow the recovery steps that `inspect-db verdict` prints for the whole log directory.'
)
where action not glob 'Keep the directory as it is*';

insert into _unrecorded values
    ('formats', 'the formats of other brokers that schema 6 decodes'),
    ('checks', 'the findings of the checks that came with schema 6'),
    ('assessment', 'the incidents, their impact and the recovery steps');
