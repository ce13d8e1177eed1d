-- title: Damaged, unreachable and missing offsets
-- question: Which offsets of a partition are damaged, corrupt, unreachable, or missing?
-- occasion: damage and backups
-- how to read: A `missing` record is not on the disk. An `unreachable` record follows an error in
--   its file, so no broker reads it, but `inspect-db dump` shows it. A `damaged` record cannot be
--   decoded. A `corrupt` record does not match its checksum, so a broker does not serve it.
--   Damaged and unreachable records at the end of a log may never have been acknowledged.
--   Lost first segments are `missing` too. The table `removals` has all that precedes a log's start.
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
