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

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition
from inspect_db.incident.impact import GroupPosition
from inspect_db.incident.losses import Loss, count_loss
from inspect_db.salvage import DirectorySalvage
from inspect_db.salvage.reading import blocks, extents
from inspect_db.salvage.reading.log import Log


def predict_new_offsets(
    salvage: DirectorySalvage, groups: Sequence[GroupPosition], losses: Mapping[PartitionKey, Loss]
) -> Iterator[int]:
    """Yield the new value of each committed offset. ``losses`` has the damaged partitions.

    The values come without their groups, because the verdict only needs their sum.
    """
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
        partition.is_opened_by_broker
        and salvage.plan.release.age == "current"
        and log.record_count == log.log_end - log.log_start
        # The index counts one marker per transaction, so this rules out duplicate markers.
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
    """Yield the new offsets in a partition by counting the records that a salvage would save.

    The salvage describes a log by *extents*: runs of readable records with consecutive offsets, one
    per row of a NumPy array. A new offset is the number of offsets in these extents before the old
    one, minus those that a restore does not send.
    """
    log = salvage.read_log(key)
    # The trusted extents are all but those that may be corrupt, which are called doubtful.
    data_extents = extents.drop_marker_only(log.trusted_extents)
    marker_offsets = blocks.read_marker_offsets(log, data_extents)
    # Even in an undamaged log, a restore can skip events and records of transactions.
    may_skip_records = (data_extents["needs_decoding"] | data_extents["transactional"]).any()
    if loss is None and may_skip_records:
        # The last two arguments affect only the number of lost records, which is not needed here.
        loss = count_loss(salvage, key, commits={}, stale=False)
    unsent_offsets = np.union1d(_find_skipped_offsets(log, data_extents, loss), marker_offsets)
    spans = extents.list_offset_spans(data_extents)
    # Old formats store no offsets, so those after damage are estimates. To be safe, a restore
    # treats the first such record and all later ones as unread.
    first_estimated = data_extents["offset"][data_extents["estimated"]][:1].tolist()
    for offset in offsets:
        end = min([offset, *first_estimated])
        records_before = sum(min(stop, end) - start for start, stop in spans if start < end)
        yield records_before - int(np.count_nonzero(unsent_offsets < end))


def _find_skipped_offsets(
    log: Log, data_extents: extents.Extents, loss: Loss | None
) -> NDArray[np.uint64]:
    """Return the offsets in ``data_extents`` whose records are readable, but are not restored.

    Such a record may be corrupt or uncommitted, or it is an event whose predecessor is lost.
    """
    candidates = np.unique(
        np.array([*loss.untrusted_offsets, *loss.blocked_events] if loss else [], np.uint64)
    )
    # Damage can give two records the same offset. Only one is left out, so the offset still counts.
    duplicates = np.concatenate(
        [log.doubtful_extents, data_extents[extents.overlaps_another(data_extents)]]
    )
    is_in_extents = extents.covers_offsets(data_extents, candidates)
    is_duplicate = np.isin(candidates, duplicates["offset"])
    return candidates[is_in_extents & ~is_duplicate]
