-- title: Checkpoints and logs
-- question: Which checkpoints differ from the log or the manifest?
-- occasion: will it start
-- answer: stored actual
-- how to read: If `present` is 0, the file is missing, and the broker creates it at startup. For a
--   high watermark (the `kind` is `hwm`), a `difference` below 0 is harmless: the broker raises the
--   high watermark at startup. A `difference` above 0 means that records at the end of the log are
--   lost.
select
    path,
    kind,
    topic,
    partition,
    present,
    stored,
    actual,
    difference
from checkpoints
where kind <> 'producers'
  and (present = 0 or stored is null or difference <> 0)
order by path
