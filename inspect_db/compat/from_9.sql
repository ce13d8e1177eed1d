-- Schema 10 names the incomplete transactions. An empty table would claim that there are none.

drop table if exists incomplete_transactions;
create table incomplete_transactions as
select 1 as number, 'unknown' as certainty, '[]' as surviving_offsets, '[]' as consumer_offsets;
