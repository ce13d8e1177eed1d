-- title: Records with a key
-- question: Where are the records with a given key, and do consumers receive them?
-- occasion: damage and backups
-- how to read: Consumers receive only records whose `state` is `live`, and none from an orphaned
--   directory. A record is `unreachable` if it follows an error in its file. A record is `deleted`
--   if the broker will remove its segment at startup. `inspect-db dump` shows the content of the record.
-- needs: records
-- parameter key: The complete key. (required)
-- parameter topic: Name of the topic; all topics if omitted.
select
    topic,
    partition,
    record_offset,
    state,
    path,
    position,
    appended_at
from records
where key = :key
  and (:topic is null or topic = :topic)
order by topic, partition, record_offset
