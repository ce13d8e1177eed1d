-- title: Contents of orphans
-- question: Is it safe to delete this orphaned directory?
-- occasion: will it start
-- how to read: If the `answer` is `only a copy`, the build has verified that the live log of
--   `named_topic` is intact, and has every record with the same offset and contents. Do not delete
--   a directory whose `answer` is `keep` or `unknown`. `reason` lists the first offsets that exist
--   only here. `records` can differ from the count of `orphan_directories`: it leaves out markers,
--   and includes the records after damage in a file. `disk_bytes` is the space that deleting the
--   directory frees. `inspect-db verdict` prints the command that moves the directory out of the
--   log directory. A directory whose name is not a valid topic name, such as `orders copy`, is not
--   read, but a note reports it.
-- answer: topic answer only_here disk_bytes
select topic, answer, named_topic, records, in_live_log, only_here, disk_bytes, reason
from orphan_contents
order by topic
