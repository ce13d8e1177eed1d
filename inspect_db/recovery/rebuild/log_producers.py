"""Work out the producer checkpoint of a rebuilt log, by which a broker recognises retries.

An entry goes back to the producer's last record that survives. So a retry of that record is a
duplicate, and a retry of a later, lost one is appended again. An entry stays without its record
only where retention or compaction may have removed that. A broker finds newer producers in the log.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.replay.checks.producers import read_checkpoint
from inspect_db.recovery.rebuild.log_records import ChosenRecords
from inspect_db.salvage.reading import blocks
from inspect_db.salvage.reading.extents import Extents, covers_offsets
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.log_end import has_lost_end

#: An epoch and a sequence.
_Last = tuple[int, ...]


def list_producers(log: Log, chosen: ChosenRecords) -> dict[str, ProducerEntry] | None:
    """Return the entries of the new checkpoint, or ``None`` if the old log has no valid one."""
    if (old := log.plan.partitions.get(log.key)) is None:
        return None
    checkpoint = old.producers.checkpoint
    if not old.is_opened_by_broker and (file := log.evidence.get(old.producers.path)):
        checkpoint, _ = read_checkpoint(log.evidence, file.path, file.type)
    if checkpoint is None:
        return None
    stored = checkpoint.producers
    from_log = old.producers.from_log
    offsets = np.array([it.offset or 0 for it in from_log.values()], np.uint64)
    stays = covers_offsets(chosen.extents, offsets) & ~np.isin(offsets, list(log.changed))
    surviving: dict[str, _Last] = {
        name: (it.epoch, it.sequence)
        for (name, it), is_kept in zip(from_log.items(), stays, strict=True)
        if is_kept
    }
    unconfirmed = {
        name for name, it in stored.items() if surviving.get(name, ()) < (it.epoch, it.sequence)
    }
    unseen = _select_to_read(log, chosen) if old.is_opened_by_broker else chosen.extents
    for name, last in _read_backwards(log, unseen) if unconfirmed else ():
        if name in unconfirmed:
            surviving[name] = max(last, surviving.get(name, ()))
            unconfirmed.remove(name)
            if not unconfirmed:
                break
    # Compaction keeps the last record of each known producer, but a loss does not.
    has_loss = has_lost_end(log) or any(gap.is_loss for gap in log.gaps)
    may_be_compacted = old.log.was_compacted and not has_loss
    entries = {}
    for name, entry in stored.items():
        has_expired = chosen.floor > 0 and name not in surviving and name not in from_log
        is_dropped = name.encode("utf-8", "surrogateescape") in chosen.dropped_producers
        if (has_expired or may_be_compacted) and not is_dropped:
            entries[name] = entry
        elif name in surviving:
            entries[name] = ProducerEntry(*min(surviving[name], (entry.epoch, entry.sequence)))
    return entries


def _select_to_read(log: Log, chosen: ChosenRecords) -> Extents:
    """Return the extents in which the startup check may have missed a producer's last record."""
    intact = [
        number
        for number, it in enumerate(log.own_segments)
        if it.scan.end == "clean" and not (it.ref.deleted or it.failed_slots)
    ]
    extents = chosen.extents
    # If the check has seen a record that does not stay, the one before it can be anywhere.
    if chosen.dropped or len(log.doubtful_extents) or log.replaced_records:
        return extents
    return extents[~np.isin(extents["segment"], intact)]


def _read_backwards(log: Log, extents: Extents) -> Iterator[tuple[str, _Last]]:
    for group, long_extent in reversed(list(blocks.group_extents(extents))):
        found: Sequence[tuple[bytes, _Last]]
        if long_extent and (it := blocks.read_sorted_columns(log, long_extent)):
            found = list(blocks.find_highest_by_name(it.producer_id, it.epoch, it.sequence))
        else:
            records = (record for _, record in log.read_records(group) if record.sequence)
            found = [(record.producer_id, (record.epoch, record.sequence)) for record in records]
        for name, last in reversed(found):
            yield name.decode("utf-8", "surrogateescape"), last
