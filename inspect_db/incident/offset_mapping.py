"""The offsets that groups will have in a recovered directory, before that directory exists.

A restore numbers the records of a partition from 0. So the new offset is the number of restored
records before the old one, without markers and without what retention, compaction or damage has
removed. :meth:`cursus.restore.source.SavedLog.scan` finds the same numbers in a written salvage.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition
from inspect_db.incident.impact import GroupPosition
from inspect_db.incident.losses import Loss, loss_of
from inspect_db.salvage import Directory, blocks, extents


def new_offsets(
    salvage: Directory, readers: Sequence[GroupPosition], losses: Mapping[PartitionKey, Loss]
) -> Iterator[int]:
    """One number for each committed offset. ``losses`` has the partitions that are not intact."""
    committed: dict[PartitionKey, list[int]] = defaultdict(list)
    for reader in readers:
        for key, offset in reader.offsets.items():
            committed[key].append(offset)
    for key in filter(committed.__contains__, salvage.wanted):
        found = salvage.plan.partitions.get(key)
        if found and key not in losses and _is_plain(salvage, found):
            yield from (_in_plain_log(found, offset) for offset in committed[key])
        else:
            yield from _in_salvage(salvage, key, committed[key], losses.get(key))


def _is_plain(salvage: Directory, found: Partition) -> bool:
    """Is each offset a record to restore or a commit marker? Then the log is not read again."""
    log, index = found.log, found.transactions
    decided = all(
        key in index.markers and index.markers[key].kind == "commit" for key in index.open
    )
    return (
        found.live
        and salvage.plan.release.age == "current"
        and log.record_count == log.log_end - log.log_start
        and sum(found.markers.values()) == index.count_markers()
        and decided
        # Deleted segments and copies can add records before the start of the log.
        and not (log.deleted or (log.log_start and salvage.copies))
    )


def _in_plain_log(found: Partition, offset: int) -> int:
    markers = found.transactions.count_markers(offset)
    return max(0, min(offset, found.log.log_end) - found.log.log_start) - markers


def _in_salvage(
    salvage: Directory, key: PartitionKey, offsets: Sequence[int], loss: Loss | None
) -> Iterator[int]:
    log = salvage.log(key)
    records = extents.with_data(log.good)
    markers = blocks.marker_offsets(log, records)
    if loss is None and (records["special"] | records["transactional"]).any():
        loss = loss_of(salvage, key, {}, stale=False)
    unsent = np.unique(np.array([*loss.undecided, *loss.held_back] if loss else [], np.uint64))
    # If an offset has two records, the one that is left out is the second.
    second = np.concatenate([log.doubtful, records[extents.overlapping(records)]])
    unsent = unsent[extents.holds(records, unsent) & ~np.isin(unsent, second["offset"])]
    unsent = np.union1d(unsent, markers)
    spans = extents.spans(records)
    # A restore takes a record whose offset is unknown for unread, and all records after it too.
    unknown = records["offset"][records["estimated"]][:1].tolist()
    for offset in offsets:
        end = min([offset, *unknown])
        present = sum(min(stop, end) - start for start, stop in spans if start < end)
        yield present - int(np.count_nonzero(unsent < end))
