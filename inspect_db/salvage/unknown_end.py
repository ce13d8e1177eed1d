"""Decide whether the files prove where a log ended, for the verdict and for a rebuild."""

from cursus import layout
from cursus.replay.clean_stop import may_checkpoints_lag
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.log_end import explain_unproven_end
from inspect_db.salvage.reading.torn_writes import count_torn_bytes


def may_have_lost_end(directory: DirectorySalvage, log: Log) -> bool:
    """May the log have had records after ``log.end`` that no file shows?"""
    topic = log.key[0]
    has_no_files = not (log.files.listing.logs or log.hwm)
    lacks_last_segment = log.end in log.gap_classifier.vanished_bases
    # Only the checkpoint of a clean stop shows how many records damage at the end has hit.
    ends_in_damage = log.has_unfilled_tail() and not count_torn_bytes(log)
    has_uncounted_tail = ends_in_damage and (
        log.hwm <= log.trusted_end or may_checkpoints_lag(log.plan)
    )
    may_be_older_copy = topic != layout.INTERNAL_TOPIC and directory.staleness.explain_doubt(topic)
    return bool(
        has_no_files
        or lacks_last_segment
        or has_uncounted_tail
        or may_be_older_copy
        or explain_unproven_end(log)
    )
