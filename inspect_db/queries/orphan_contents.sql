-- title: Contents of orphans
-- question: May I delete this orphaned directory?
-- occasion: will it start
-- how to read: `only a copy` is proven: the live log of `named_topic` is intact, and has every
--   record with the same offset and contents. Delete nothing with the answer `keep` or `unknown`.
--   `reason` names the first offsets that exist only here. `records` can differ from the count of
--   `orphan_directories`: it leaves out markers, and includes the records after damage in a file.
--   `disk_bytes` is the space that deleting the directory frees. `inspect-db verdict` prints the
--   command that moves the directory out of the log directory. A folder whose name is no topic name,
--   such as `orders copy`, is not read. A note names it.
-- answer: topic answer only_here disk_bytes
select topic, answer, named_topic, records, in_live_log, only_here, disk_bytes, reason
from orphan_contents
order by topic
