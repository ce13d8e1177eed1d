"""The only exceptions: the rows of "Limits of a live copy" in docs/backup-reference.md.

A row applies only after an invariant has failed, and only if the seed has done what the row says.
The other rows cost no record and no restore in this campaign, so they need no exception.
"""

from campaigns.incidents import traces
from campaigns.incidents.exemptions import Exemption
from campaigns.incidents.scenarios import MANIFEST
from campaigns.live_copy.ledger import LOG, VALUE


class Limit(Exemption):
    CHANGED_BEFORE_COPY = "no restore, because a record has changed before it was copied"
    VANISHED_SEGMENTS = "records are lost, in closed segments that compaction could have emptied"
    CUT_BEFORE_COMPACTION = "records are lost, at the end of a segment that was then compacted"
    REWRITTEN_BEFORE_LOSS = "a file is put back in vain, because the copy had an earlier form of it"
    MISSED_EXPIRY = "an update refuses, because it has missed a run with a shorter life of IDs"
    OLDER_TOPIC = "records are lost, by an older topic directory beside a changed manifest"


def excuses_failed_restore(seed, problem: str) -> bool:
    """The ``problem`` must name the log with the changed record."""
    blamed = ((it, log) for it in seed.accidents for log in _list_logs(it) if log in problem)
    return Limit.CHANGED_BEFORE_COPY.applies(any(_changes_uncopied_record(*it) for it in blamed))


def excuses_lasting_refusal(accident, error) -> bool:
    """Had the broker rewritten a refused file since the last update, before the ``accident``?"""
    paths = getattr(error, "reasons", {}).keys() & accident.before.keys() & accident.copied.keys()
    return Limit.REWRITTEN_BEFORE_LOSS.applies(
        any(not accident.before[it][0].startswith(accident.copied[it][0]) for it in paths)
    )


def excuses_refusal(seed, error) -> bool:
    """Has a run between two updates had a shorter period for IDs than the runs of both?"""
    periods = seed.work.id_periods
    return Limit.MISSED_EXPIRY.applies(
        "has lost transactions" in str(error) and min(periods) < min(periods[0], periods[-1])
    )


def subtract_excused(seed, lost: set[bytes]) -> set[bytes]:
    """Return the records that the copy should not have given up."""
    for accident in seed.accidents:
        for log in _list_logs(accident):
            values = set(VALUE.findall(accident.before[log][0])) - seed.guarded
            for limit, is_case in _LOSSES.items():
                if lost & values and is_case(seed, accident, log):
                    lost = limit.subtract(lost, values)
    return lost


def _list_logs(accident, like=""):
    """The logs before the accident: all, or those of one log's partition."""
    partition = like.partition("segment_")[0]
    return [it for it in accident.before if LOG.fullmatch(it) and it.startswith(partition)]


def _changes_uncopied_record(accident, log) -> bool:
    """Is a record that the copy lacked still there, but not as it was written?"""
    before, after = accident.before[log][0], accident.files.get(log, [b""])[0]
    copied = accident.copied.get(log, [b""])[0]
    return not log.startswith(tuple(accident.dropped)) and any(
        start < len(after) and after[start:end] != before[start:end]
        for start, end in traces.frames(before)
        if before[start:end] not in copied
    )


def _has_vanished(seed, accident, log) -> bool:
    logs = _list_logs(accident, log)
    earlier = [it for it in logs if it < log and it in accident.files]
    has_file = {log, log.replace(".log", ".index")} & accident.files.keys()
    if has_file or log == logs[-1] or not earlier or not accident.precedes_start:
        return False
    return any(name.startswith(f"{max(earlier)}.compacted-") for name in accident.files)


def _was_cut_and_compacted(seed, accident, log) -> bool:
    is_cut = log in accident.files and accident.files[log][1] < accident.before[log][1]
    is_closed = log != _list_logs(accident, log)[-1]
    return is_cut and is_closed and LOG.match(log)["topic"] in seed.work.compacted


def _is_in_older_topic(seed, accident, log) -> bool:
    """A lost directory counts too, if an older one took its place before the next update."""
    folder = LOG.match(log)["topic"] + "/"
    is_replaced = any(
        folder in it.dropped and any(name.startswith(folder) for name in it.files)
        for it in seed.accidents
    )
    has_changed = (seed.logs / MANIFEST).stat().st_mtime_ns != accident.copied_manifest_ns
    return folder in accident.dropped and is_replaced and has_changed


_LOSSES = {
    Limit.OLDER_TOPIC: _is_in_older_topic,
    Limit.VANISHED_SEGMENTS: _has_vanished,
    Limit.CUT_BEFORE_COMPACTION: _was_cut_and_compacted,
}
