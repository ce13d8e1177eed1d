"""Work out the producer checkpoint of a rebuilt log, by which a broker recognises retries.

A producer's entry is its last record that survives. So a retry of that record is a duplicate, and a
retry of a later, lost one is appended again. The old entry stays only where retention or compaction
may have removed its record.
"""

from bisect import bisect_right
from collections.abc import Collection, Mapping, Sequence

from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.replay.checks.producers import ProducerState
from inspect_db.recovery.rebuild.log_segments import SegmentPlan


def list_producers(
    old: ProducerState,
    segments: Sequence[SegmentPlan],
    rewritten: Mapping[bytes, tuple[int, ...]],
    dropped: Collection[bytes],
    *,
    may_have_expired: bool,
    was_compacted: bool,
) -> dict[str, ProducerEntry]:
    """Return the entries.

    ``rewritten`` has the last epoch and sequence in the segments that were not copied, and
    ``dropped`` the producers of the records that were left out.
    """
    stored = old.checkpoint.producers if old.checkpoint else {}
    bases = [it.base for it in segments]
    surviving = {name.decode("utf-8", "surrogateescape"): it for name, it in rewritten.items()}
    for name, last in old.from_log.items():
        number = bisect_right(bases, last.offset or 0)
        if number and segments[number - 1].original:
            surviving[name] = max((last.epoch, last.sequence), surviving.get(name, ()))
    forgotten = old.from_log.keys() - old.effective.keys() - stored.keys()
    for name, entry in stored.items():
        has_expired = may_have_expired and name not in surviving and name not in old.from_log
        if (has_expired or was_compacted) and name.encode(
            "utf-8", "surrogateescape"
        ) not in dropped:
            surviving[name] = max((entry.epoch, entry.sequence), surviving.get(name, ()))
    return {
        name: ProducerEntry(epoch, sequence)
        for name, (epoch, sequence) in surviving.items()
        if sequence and name not in forgotten
    }
