-- title: Manifest and directories
-- question: Which topic directories do not match the manifest?
-- occasion: will it start
-- answer: state
-- how to read: Startup fails if a declared partition is missing, or if an undeclared
--   directory contains live segments. `lifecycle_epoch` is from the manifest, and `marker_epoch` is
--   from the topic directory. If `marker_epoch` is higher, the manifest is from before a
--   truncation. If it is lower, a truncation is unfinished or the directory is older than the
--   manifest. It is null if the marker is missing or was not read. A topic with epoch 1 needs no
--   marker.
select
    topic,
    declared_partitions,
    partitions_on_disk,
    missing_partitions as missing,
    undeclared_partitions as undeclared,
    lifecycle_epoch,
    marker_epoch,
    state
from topics
where (declared = 1 and (missing_partitions > 0 or undeclared_partitions > 0))
   or (declared = 0 and segments > 0)
   or (lifecycle_epoch is not marker_epoch and (
       lifecycle_epoch > 1
       or (declared = 1 and topic in (select topic from files where kind = 'lifecycle_epoch'))
   ))
order by topic
