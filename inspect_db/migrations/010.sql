-- adds: incidents(path position) incomplete_transactions

-- An empty table would claim that there are no incomplete transactions.
create table incomplete_transactions as
select 1 as number, 'unknown' as certainty, '[]' as surviving_offsets, '[]' as consumer_offsets;

-- The causes are found again, together with their explanations.
update offset_losses set cause = null;

insert into _unrecorded values
    ('checks', 'the findings of the checks that came with schema 10'),
    ('incident paths', 'the paths of incidents'),
    ('incomplete transactions', 'the incomplete transactions');
