"""Tell retention from a loss at the start of a log. No other module decides this.

Before retention deletes a segment, the broker writes the new start to the partition's start record.

=================================  ==========================================================
The log begins                     The offsets before it
=================================  ==========================================================
at or below the recorded start     are gone for the recorded causes
above the recorded start           are lost, from the recorded start on
above 0, without a valid record    are gone for an unknown cause, which alone is no alarm
=================================  ==========================================================

Some topics need no record, because retention has never applied to them. A later upstream broker
does not update the record, so it proves nothing about the offsets above it there.
"""

from collections.abc import Iterator
from dataclasses import replace

from cursus import layout
from cursus.catalogue.findings import Finding, Lost, finding
from cursus.console.terminal import format_range
from cursus.formats.metadata import log_start
from cursus.formats.metadata.later_manifest import LaterManifest
from cursus.formats.metadata.log_start import Removal, StartRecord
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.losses import never_loses_log_start
from cursus.replay.survey.topics import TopicStorage
from cursus.replay.verdicts import startup_step_of_log


def check_log_start(
    evidence: Evidence,
    log: CheckedLog,
    topic: TopicStorage,
    later: LaterManifest | None,
    *,
    for_writer: bool,
) -> CheckedLog:
    """Return the log with its ``start_record`` and ``removals``, and a finding for each loss.

    A ``later`` manifest, or a check ``for_writer``, means that a later upstream broker has run.
    """
    record = read_start_record(evidence, log.topic, log.partition, topic.lifecycle_epoch)
    if record is None and not log.log_start:
        return log
    if not log.segments:  # other findings report this, and only the record knows the start
        return replace(log, start_record=record, removals=record.removals if record else ())
    is_exempt = never_loses_log_start(topic.definition, internal=log.internal)
    later_topic = later.topics.get(log.topic) if later else None
    if later_topic is not None and later_topic.definition.event_sourcing:
        # Its retention removes events that a snapshot covers, if the topic has ever asked for that.
        may_reclaim = later_topic.snapshot_retention == "state"
        is_exempt = later_topic.definition.revision == 1 and not may_reclaim
    log = replace(log, start_record=record)
    if (later or for_writer) and not is_exempt and record and record.start < log.log_start:
        record = record.extend([Removal(record.start, log.log_start, "unknown")])
    log = replace(log, removals=explain_start(record, log.log_start, is_exempt=is_exempt))
    return replace(log, findings=(*log.findings, *_report_losses(log)))


def read_start_record(
    evidence: Evidence, topic: str, partition: int, epoch: int
) -> StartRecord | None:
    """Return the record of this lifecycle epoch. It only informs, so a bad one counts as none."""
    entry = evidence.get(layout.topic_file(topic, layout.start_file_name(partition)))
    if entry is None or entry.type != "file":
        return None
    try:
        record = log_start.decode(evidence.read(entry.path, log_start.MAX_BYTES))
    except UnreadableError:
        return None
    return record if record and record.lifecycle_epoch == epoch else None


def explain_start(
    record: StartRecord | None, start: int, *, is_exempt: bool = False
) -> tuple[Removal, ...]:
    """Return the removals that cover all offsets below the ``start`` of a log.

    ``is_exempt`` means that retention has never applied to the topic.
    """
    if record is None:
        return (Removal(0, start, "lost" if is_exempt else "unknown"),) if start else ()
    if start <= record.start:
        return record.list_below(start)
    return (*record.removals, Removal(record.start, start, "lost"))


def _report_losses(log: CheckedLog) -> Iterator[Finding]:
    for item in log.removals:
        if item.cause != "lost":
            continue
        if item.end == log.log_start:
            text = f"begins at offset {item.end}, not at {item.first}"
        else:
            offsets = format_range("offset", item.first, item.end - 1)
            text = f"had lost {offsets} before retention reached them"
        yield finding(
            "log_head_missing",
            log.topic,
            message=f"the log of partition {log.partition} {text}",
            # What a starting broker does about it. ``None`` selects the default of this code.
            effect="ignores" if log.internal else None,
            step=startup_step_of_log(log.internal),
            lost=Lost(
                records=item.end - item.first, first_offset=item.first, last_offset=item.end - 1
            ),
            topic=log.topic,
            partition=log.partition,
            offset=item.end,
        )
