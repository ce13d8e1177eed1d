-- title: Damaged, unreachable and missing offsets
-- question: Which offsets of a partition are damaged, corrupt, unreachable, or missing?
-- occasion: damage and backups
-- how to read: A `missing` record is not on the disk. An `unreachable` record follows an error in
--   its file, so no broker reads it, but `inspect-db dump` shows it. A `damaged` record cannot be
--   decoded. A `corrupt` record does not match its checksum, so a broker does not serve it.
--   Damaged and unreachable records at the end of a log may never have been acknowledged.
--   Lost first segments are `missing` too. The offsets that a repair has given up are no longer a
--   problem: see the table `lost_offsets`.
-- parameter topic: Name of the topic; all topics if omitted.
select
    topic,
    partition,
    kind,
    first_offset,
    last_offset,
    records
from damage
where :topic is null
   or topic = :topic
order by topic, partition, first_offset
