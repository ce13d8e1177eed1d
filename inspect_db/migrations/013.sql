-- adds: history_backups history_gaps
-- removes: _record_headers(shared_key)

-- A key that many records had was stored once, in their header.

update _record_rows as r set key = h.shared_key
from _record_headers as h
where h.header_id = r.header_id and h.shared_key is not null;

-- 015.sql changes this table.
create table history_gaps (not_before, not_after, records, unconfirmed);
