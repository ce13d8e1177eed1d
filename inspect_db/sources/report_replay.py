"""Derive consumer groups and problems ("findings") from the JSON reports of ``cursus-storage``.

Sometimes an investigator has only the saved output of that tool, and not the log directory. The
fullest report, the inventory, lists the topics, their segments, the problems that the tool saw,
and the decoded records of ``__consumer_offsets``.

A broker rebuilds its groups by replaying those records from segment files. To follow the same
rules, :func:`replay` encodes each reported record again, groups the records into batches as a
segment scan would, and passes them to the broker's own ``ConsumerReplay``. A report has no byte
positions, so the records get negative ones that only give their order. These positions are removed
from the findings afterwards. ``later_reports`` has the additions for later upstream releases.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from operator import attrgetter
from typing import Final

import msgspec

from cursus import layout
from cursus.catalogue.findings import Finding, FormatError, finding
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS, OffsetItem
from cursus.formats.consumer_offsets.later_records import TYPES as LATER_TYPES
from cursus.formats.consumer_offsets.records import ConsumerRecord, TopicSnapshot
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.replay import partial
from cursus.replay.batches import Batch
from cursus.replay.checks.consumer_groups import ConsumerReplay
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.checks.writer_groups import WriterReplay
from cursus.replay.interfaces import RowBatch, SegmentRef
from cursus.replay.release import later_format
from cursus.replay.rows.records import ScannedRecord
from cursus.replay.verdicts import CONSUMERS_STEP, JOURNAL_STEP, MANIFEST_STEP, TOPICS_STEP
from inspect_db.sources import reports
from inspect_db.sources.later_reports import MARKER, Subscriptions, find_markers, list_limits
from inspect_db.sources.reports import Reports

_BATCH_RECORDS: Final = 10_000
#: The usual advice depends on a comparison of records, which reports do not have.
_ORPHAN_ADVICE: Final = (
    "Keep the directory, because reports do not show whether its records exist anywhere else. "
    "The query `orphan_directories` gives its size. For the recovery steps, run "
    "`inspect-db verdict` on the whole log directory, or on an archive of it."
)
_MARKER_NOTE: Final = (
    "Upstream's tool takes transaction markers for problems, and its `backup validate` fails on "
    "them. They are healthy, so they are not listed here"
)
_SEGMENT_KEY: Final = attrgetter("log_partition", "segment_state", "segment_base")


@dataclass(frozen=True, slots=True)
class Replayed:
    """The result of :func:`replay`.

    ``consumers`` is ``None`` if the reports have no consumer records. The first of the ``findings``
    says that only reports were read.
    """

    batches: Sequence[RowBatch]
    consumers: ConsumerResult | None
    findings: tuple[Finding, ...]


def replay(combined: Reports) -> Replayed:
    """Replay the consumer records of the reports, and collect all findings."""
    markers = find_markers(combined)
    combined = replace(
        combined, problems=tuple(it for it in combined.problems if it not in markers)
    )
    findings = list(_list_reported_findings(combined))
    if combined.is_rejected_backup:
        findings += _explain_rejected_backup(combined, bool(markers), bool(findings))
    batches: list[RowBatch] = []
    consumers = None
    if combined.records is not None:
        try:
            batches = list(
                _build_batches([*combined.records, *markers.values()], Subscriptions(combined))
            )
        except (FormatError, UnicodeError, msgspec.ValidationError) as error:
            text = f"groups are not shown, because this release cannot read a record: {error}"
            findings.append(
                finding(
                    "reported_problem", layout.INTERNAL_TOPIC, message=text, step=CONSUMERS_STEP
                )
            )
        else:
            consumers = _replay_consumers(combined, batches)
            findings += (
                replace(item, position=None, length=None, step=item.step or CONSUMERS_STEP)
                for item in consumers.findings
                if not later_format(item)
            )
    names = ", ".join(map(os.path.basename, combined.names))
    text = f"only JSON reports were read ({names}), and no file of the log directory"
    first = finding(
        partial.REPORTS,
        path="",
        message=f"{text}. {_MARKER_NOTE}" if markers else text,
        # These details record which kinds of information the reports have supplied.
        inventory=combined.has_inventory,
        declared=combined.declared is not None,
        topics=combined.topics is not None,
        records=consumers is not None,
    )
    if consumers and (limits := " ".join(list_limits(combined, consumers.groups))):
        first = replace(
            first, action=f"{first.action} {limits}", detail={**first.detail, "limits": limits}
        )
    return Replayed(batches, consumers, (first, *findings))


def _list_reported_findings(combined: Reports) -> Iterator[Finding]:
    """Yield the problems that the reports list, and those that their lists of topics imply."""
    topics_with_logs = {topic for topic, partition in combined.partitions() if partition.segments}
    if combined.has_inventory and combined.declared is None:
        if topics_with_logs:
            text = "the inventory lists topics with logs, but no manifest"
            yield finding("reported_problem", layout.MANIFEST, message=text, step=MANIFEST_STEP)
    else:
        for name in sorted(topics_with_logs.difference(combined.declared or ())):
            text = f'the reports list logs in "{name}", but the manifest does not declare the topic'
            orphan = finding("undeclared_persisted_topic", name, message=text, topic=name)
            yield replace(orphan, action=_ORPHAN_ADVICE)
    for name in sorted(set(combined.declared or ()) - topics_with_logs):
        text = f'the manifest declares topic "{name}", but the inventory lists no log of it'
        yield finding("reported_problem", name, message=text)
    for item in dict.fromkeys(combined.problems):
        internal = item.path.startswith(f"{layout.INTERNAL_TOPIC}/")
        yield finding(
            "reported_problem",
            item.path,
            message=item.message,
            step=CONSUMERS_STEP if internal else TOPICS_STEP,
        )


def _explain_rejected_backup(
    combined: Reports, has_markers: bool, has_other_cause: bool
) -> Iterator[Finding]:
    """Yield what a failed ``backup validate`` adds to the problems of its inventory."""
    if has_markers:
        # The tool has stopped at the markers, which prove that there was a journal.
        for path in combined.absent_files:
            text = "transactions have run, but `backup validate` did not find this file"
            yield finding("reported_problem", path, message=text, step=JOURNAL_STEP)
    elif not has_other_cause:
        text = "`backup validate` has failed, and only its error message gives the reason"
        yield finding("reported_problem", "", message=text)


def _replay_consumers(combined: Reports, batches: Sequence[RowBatch]) -> ConsumerResult:
    """Rebuild the groups, and compare their offsets with the start and end of each log.

    A topic with a reported problem is not compared, because its listed offsets may be wrong.
    """
    damaged_topics = {item.path.partition("/")[0] for item in combined.problems}
    partitions = {(topic, item.id): item for topic, item in combined.partitions()}
    internal_partitions = [number for topic, number in partitions if topic == layout.INTERNAL_TOPIC]
    internal_partitions += [batch.segment.partition for batch in batches]
    partition_count = max(INTERNAL_PARTITIONS, max(internal_partitions, default=0) + 1)
    is_later = any(entry.version > consumer_metadata.VERSION for entry in combined.records or ())
    consumers = WriterReplay(partition_count) if is_later else ConsumerReplay(partition_count)
    for batch in batches:
        consumers.visit(batch)
    result = consumers.finish(
        bounds={
            (topic, number): (item.segments[0].base_offset, log_end(item))
            for (topic, number), item in partitions.items()
            if item.segments and topic not in damaged_topics
        }
    )
    for group in result.groups.values():
        if not group.topic:  # its topics are unknown, so it has no partitions to show
            group.partition_count = 0
    return result


def log_end(partition: reports.Partition) -> int:
    """Return the log end offset. Unlike the inventory, a broker counts an empty last segment."""
    return max([partition.log_end, *(item.base_offset for item in partition.segments or ())])


def _build_batches(
    records: Sequence[reports.Record], subscriptions: Subscriptions
) -> Iterator[RowBatch]:
    """Yield the records by segment, in the form in which a scan of the files would yield them."""
    for (partition, state, base), segment_records in groupby(
        sorted(records, key=_SEGMENT_KEY), _SEGMENT_KEY
    ):
        name = layout.segment_log(partition, base)
        deleted = state == "deleted"
        path = layout.topic_file(
            layout.INTERNAL_TOPIC, layout.deleted_file_name(name) if deleted else name
        )
        segment = SegmentRef(
            path,
            layout.INTERNAL_TOPIC,
            partition,
            base,
            size=0,
            active=False,
            deleted=deleted,
            gaps_allowed=True,
            internal=True,
        )
        entries = sorted(segment_records, key=attrgetter("record_offset"))
        for start in range(0, len(entries), _BATCH_RECORDS):
            first_position = start - len(entries)  # negative, so it is no real byte position
            numbered = enumerate(entries[start : start + _BATCH_RECORDS], first_position)
            scanned = [
                ScannedRecord(position, length=1, record=_encode_record(entry, subscriptions))
                for position, entry in numbered
            ]
            yield Batch(segment, scanned, reachable=True).to_rows(aggregates=False)


def _encode_record(entry: reports.Record, subscriptions: Subscriptions) -> Record:
    """Rebuild the log record, with its key and payload, that an entry of a report describes."""
    if entry.record_type == MARKER:
        key, payload = "", control_record.PAYLOAD
    elif entry.record_type in LATER_TYPES.get(entry.version, ()):
        later = subscriptions.complete(entry)
        key, payload = later.key(), msgspec.json.encode(later)
    else:
        decoded = _convert_version_1(entry)
        key, payload = decoded.key(), consumer_metadata.encode(decoded)
    return Record(
        topic=layout.INTERNAL_TOPIC.encode(),
        partition=entry.log_partition,
        offset=entry.record_offset,
        key=key.encode(),
        payload=payload,
    )


def _convert_version_1(entry: reports.Record) -> ConsumerRecord:
    return ConsumerRecord(
        type=entry.record_type,
        group=entry.group,
        epoch=entry.lifecycle_epoch,
        topic=entry.topic,
        partition_count=entry.partition_count,
        revision=entry.snapshot_revision,
        offsets=_convert_offsets(entry.offsets),
        initial_offsets=tuple(
            TopicSnapshot(item.topic, item.revision, _convert_offsets(item.offsets))
            for item in entry.initial_offsets or ()
        ),
        version=entry.version,
    )


def _convert_offsets(items: Sequence[reports.Offset] | None) -> tuple[OffsetItem, ...]:
    return tuple(OffsetItem(item.partition, item.offset) for item in items or ())
