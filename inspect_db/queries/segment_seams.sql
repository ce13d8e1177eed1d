-- title: Gaps and overlaps between segments
-- question: Which consecutive segments of a partition have a gap or an overlap?
-- occasion: damage and backups
-- answer: seam
-- how to read: The column `seam` shows the problem. `gap` means that the offsets between
--   `previous_last` and `first_offset` are missing. `overlap` means that some offsets are in both
--   segments. `damaged` means that the end of the previous segment is damaged. `misnamed` means
--   that the offsets of the records do not match the file name. `unknown` means that the previous
--   segment is misnamed or unreadable.
-- parameter topic: Name of the topic; all topics if omitted.
select
    s.topic,
    s.partition,
    s.base_offset,
    s.seam,
    s.previous_last,
    s.first_offset,
    f.path
from segments as s
join files as f on f.file_id = s.file_id
where s.seam in ('gap', 'overlap', 'damaged', 'misnamed', 'unknown')
  and (:topic is null or s.topic = :topic)
order by s.topic, s.partition, s.base_offset
