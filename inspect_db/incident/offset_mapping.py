"""Predict the offsets that groups will have in a recovered directory, before it is built.

``inspect-db verdict`` needs them to say how many redeliveries the groups avoid if their offsets are
restored.

A recovery exports the readable records (the *salvage*), and sends them to a new broker, which
numbers them from 0. So a new offset is the number of restored records before the old offset::

    old offset   0         1   2        3      4   5
                 expired   a   marker   lost   b   c
    new offset             0                   1   2

A group that had committed 5 continues at 2. :meth:`cursus.restore.source.SavedLog.scan` finds the
same numbers in a written salvage.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition
from inspect_db.incident.impact import GroupPosition
from inspect_db.incident.losses import Loss, count_loss
from inspect_db.salvage import DirectorySalvage, blocks, extents


def predict_new_offsets(
    salvage: DirectorySalvage, groups: Sequence[GroupPosition], losses: Mapping[PartitionKey, Loss]
) -> Iterator[int]:
    """Yield the new value of each committed offset. ``losses`` has the damaged partitions."""
    committed: dict[PartitionKey, list[int]] = defaultdict(list)
    for group in groups:
        for key, offset in group.offsets.items():
            committed[key].append(offset)
    for key in filter(committed.__contains__, salvage.partitions_to_save):
        partition = salvage.plan.partitions.get(key)
        if partition and key not in losses and _is_simple_log(salvage, partition):
            yield from (_map_in_simple_log(partition, offset) for offset in committed[key])
        else:
            yield from _map_by_salvage(salvage, key, committed[key], losses.get(key))


def _is_simple_log(salvage: DirectorySalvage, partition: Partition) -> bool:
    """Is each offset a record to restore or a commit marker? Then the log is not read again."""
    log, index = partition.log, partition.transactions
    # Each transaction with records in the log must have a commit marker.
    are_all_committed = all(
        key in index.markers and index.markers[key].kind == "commit" for key in index.data_records
    )
    return (
        partition.live
        and salvage.plan.release.age == "current"
        and log.record_count == log.log_end - log.log_start
        and sum(partition.markers.values()) == index.count_markers()
        and are_all_committed
        # Deleted segments and backups can add records before the start of the log.
        and not (log.deleted or (log.log_start and salvage.backups))
    )


def _map_in_simple_log(partition: Partition, offset: int) -> int:
    markers = partition.transactions.count_markers(offset)
    return max(0, min(offset, partition.log.log_end) - partition.log.log_start) - markers


def _map_by_salvage(
    salvage: DirectorySalvage, key: PartitionKey, offsets: Sequence[int], loss: Loss | None
) -> Iterator[int]:
    """Yield the new offsets in a partition by counting the records that a salvage would save."""
    log = salvage.read_log(key)
    # An extent is a run of records with consecutive offsets.
    data_extents = extents.drop_marker_only(log.trusted_extents)
    markers = blocks.read_marker_offsets(log, data_extents)
    # Only events, aborted records and other records of transactions can be left out by a restore.
    if loss is None and (data_extents["needs_decoding"] | data_extents["transactional"]).any():
        loss = count_loss(salvage, key, commits={}, stale=False)
    # The offsets of records that are readable, but that a restore does not send.
    unsent_offsets = np.unique(
        np.array([*loss.untrusted_offsets, *loss.blocked_events] if loss else [], np.uint64)
    )
    # If an offset has two records, only the second is left out, so the offset still counts.
    duplicates = np.concatenate(
        [log.doubtful_extents, data_extents[extents.overlaps_another(data_extents)]]
    )
    is_counted = extents.covers_offsets(data_extents, unsent_offsets)
    is_duplicate = np.isin(unsent_offsets, duplicates["offset"])
    unsent_offsets = unsent_offsets[is_counted & ~is_duplicate]
    unsent_offsets = np.union1d(unsent_offsets, markers)
    spans = extents.list_offset_spans(data_extents)
    # A restore treats a record whose offset is unknown as unread, and all records after it too.
    first_estimated = data_extents["offset"][data_extents["estimated"]][:1].tolist()
    for offset in offsets:
        end = min([offset, *first_estimated])
        records_before = sum(min(stop, end) - start for start, stop in spans if start < end)
        yield records_before - int(np.count_nonzero(unsent_offsets < end))
