-- Schema 12 to 13. A key that many records had was stored once, in their header.

update _record_rows as r set key = h.shared_key
from _record_headers as h
where h.header_id = r.header_id and h.shared_key is not null;
