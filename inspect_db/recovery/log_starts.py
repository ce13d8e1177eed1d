"""Prepare the logs in which aggregates begin at their snapshots, before a recovery fills them.

Upstream's retention removes events that a snapshot covers. Both brokers accept an aggregate without
its first events only in a log that begins above offset 0, and ours also needs a start record that
names retention as the cause. No request can produce that state, so this module writes it into the
empty partitions of the stopped private broker.

Source: docs/spec/later-generations.md, section 9.
"""

from pathlib import Path
from typing import Final

from cursus import layout
from cursus.formats.metadata import aggregate_files, checkpoints, log_start
from cursus.host.private_files import open_private, write_private
from cursus.layout import FileKind
from cursus.restore.plan import PartitionPlan

_LIMIT: Final = "snapshot_retention=state"


def move_log_start(log_dir: Path, partition: PartitionPlan) -> None:
    """Let an empty partition begin at its ``first_offset``. The recovery syncs the files later."""
    log = partition.log
    number, start = log.partition, log.first_offset
    topic_dir = log_dir / log.topic
    for name_file in (layout.segment_log, layout.segment_index, layout.segment_checksums):
        if (path := topic_dir / name_file(number, 0)).exists():
            path.rename(topic_dir / name_file(number, start))
    removal = log_start.Removal(0, start, "retention", limit=_LIMIT)
    record = log_start.StartRecord(lifecycle_epoch=1, removals=(removal,))
    write_private(topic_dir / layout.start_file_name(number), log_start.encode(record))
    write_private(topic_dir / layout.hwm_file_name(number), checkpoints.encode_hwm(start))
    path = log_dir / layout.aggregate_path(log.topic, number, FileKind.AGGREGATE_SNAPSHOTS)
    path.parent.mkdir(topic_dir.stat().st_mode, exist_ok=True)
    with open_private(path, "wb") as file:
        for item in partition.snapshots.read_those_without_events():
            file.write(
                aggregate_files.encode_snapshot(item.key, item.aggregate_version, item.value)
            )
