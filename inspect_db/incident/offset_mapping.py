"""Predict the offsets that groups will have in a recovered directory, before it is built.

The verdict needs these offsets to say how many records restoring them spares the groups.

A restore numbers the records of a partition from 0. So the new offset is the number of restored
records before the old one, without markers and without what retention, compaction or damage has
removed. :meth:`cursus.restore.source.SavedLog.scan` finds the same numbers in a written salvage.

A *salvage* is the set of readable records that a restore sends, and ``salvage.wanted`` lists its
partitions. ``readers`` are the consumer groups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition
from inspect_db.incident.impact import GroupPosition
from inspect_db.incident.losses import Loss, loss_of
from inspect_db.salvage import DirectorySalvage, blocks, extents


def new_offsets(
    salvage: DirectorySalvage, readers: Sequence[GroupPosition], losses: Mapping[PartitionKey, Loss]
) -> Iterator[int]:
    """Yield the new value of each committed offset. ``losses`` has the damaged partitions."""
    committed: dict[PartitionKey, list[int]] = defaultdict(list)
    for reader in readers:
        for key, offset in reader.offsets.items():
            committed[key].append(offset)
    for key in filter(committed.__contains__, salvage.wanted):
        partition = salvage.plan.partitions.get(key)
        if partition and key not in losses and _is_simple_log(salvage, partition):
            yield from (_map_in_simple_log(partition, offset) for offset in committed[key])
        else:
            yield from _map_by_salvage(salvage, key, committed[key], losses.get(key))


def _is_simple_log(salvage: DirectorySalvage, partition: Partition) -> bool:
    """Is each offset a record to restore or a commit marker? Then the log is not read again."""
    log, index = partition.log, partition.transactions
    # Each transaction with records in the log must have a commit marker.
    decided = all(
        key in index.markers and index.markers[key].kind == "commit" for key in index.open
    )
    return (
        partition.live
        and salvage.plan.release.age == "current"
        and log.record_count == log.log_end - log.log_start
        and sum(partition.markers.values()) == index.count_markers()
        and decided
        # Deleted segments and backups can add records before the start of the log.
        and not (log.deleted or (log.log_start and salvage.copies))
    )


def _map_in_simple_log(partition: Partition, offset: int) -> int:
    markers = partition.transactions.count_markers(offset)
    return max(0, min(offset, partition.log.log_end) - partition.log.log_start) - markers


def _map_by_salvage(
    salvage: DirectorySalvage, key: PartitionKey, offsets: Sequence[int], loss: Loss | None
) -> Iterator[int]:
    """Yield the new offsets in a partition by counting the records that a salvage would save."""
    log = salvage.log(key)
    # An extent is a run of records with consecutive offsets. ``good`` has the trusted ones.
    records = extents.with_data(log.good)
    markers = blocks.marker_offsets(log, records)
    # Only events, aborted records and other records of transactions can be left out by a restore.
    if loss is None and (records["special"] | records["transactional"]).any():
        loss = loss_of(salvage, key, {}, stale=False)
    # The offsets of records that are readable, but that a restore does not send.
    unsent = np.unique(np.array([*loss.undecided, *loss.held_back] if loss else [], np.uint64))
    # If an offset has two records, the one that is left out is the second.
    duplicates = np.concatenate([log.doubtful, records[extents.overlapping(records)]])
    unsent = unsent[extents.holds(records, unsent) & ~np.isin(unsent, duplicates["offset"])]
    unsent = np.union1d(unsent, markers)
    spans = extents.spans(records)
    # A restore treats a record whose offset is unknown as unread, and all records after it too.
    unknown = records["offset"][records["estimated"]][:1].tolist()
    for offset in offsets:
        end = min([offset, *unknown])
        present = sum(min(stop, end) - start for start, stop in spans if start < end)
        yield present - int(np.count_nonzero(unsent < end))
