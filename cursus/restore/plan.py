"""Compare a salvage with a broker, and decide what ``cursus restore`` will send.

A *salvage* is the directory of records that ``inspect-db salvage`` has saved from damaged storage.
Its *report*, ``salvage.json``, lists the topics, groups and losses. The operator can supply missing
settings in a file of *expectations* (``--expect``). Planning reads all of these, and changes
nothing. For each partition (``SavedLog``), it finds out how much an earlier run has already sent.

Restored records are renumbered from 0, so committed offsets must be translated. If the records 5, 6
and 9 were saved, they become 0, 1 and 2, and a group that had committed 7 continues at 2. Such a
translated offset is a :class:`Position`.

The damage may also have destroyed commits, so the plan has three lists of positions::

    positions             exact: provably the last commits of their groups
    dated_positions       from an earlier date, usually a backup; they repeat records but skip none
    unproven_positions    the last readable commits; they may predate a truncation and skip records

In an event-sourcing topic, the events with one key form an *aggregate*, and have consecutive
versions. The events after a lost version are *held back*, which means that they are not sent.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.client import Client, Description, GroupStatus, InvalidRequest
from cursus.client.network.requests import encode_command
from cursus.console.suggestions import suggest_name
from cursus.console.terminal import format_quantity
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.metadata import access_risks
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.metadata.topic_changes import settings_of
from cursus.formats.recovery.expectations import Expectations
from cursus.formats.recovery.positions import LastRecord, Position, format_dated_file_name
from cursus.formats.recovery.salvage_report import LATER_RECORD_FIELDS, Report, SavedGroup
from cursus.formats.topic_pattern import is_pattern, topic_matches
from cursus.restore import records
from cursus.restore.records import BrokerProgress
from cursus.restore.snapshots import Snapshots, find_snapshot_versions
from cursus.restore.source import Progress, RestoreError, Salvage, SavedLog, no_progress
from cursus.restore.topics import describe_if_exists, with_access_for
from cursus.wire.frame import Command

#: Maximum number of aggregates of a partition that are listed one by one.
_MAX_LISTED: Final = 10

#: For each topic and partition, the old offset of each group.
_Committed = dict[tuple[str, int], dict[str, int]]


@dataclass
class PartitionPlan:
    """The saved records and snapshots of a partition, and how much of them the broker has.

    ``on_broker`` is ``None`` while the broker's log has records that the client has not been
    allowed to compare yet.
    """

    log: SavedLog
    snapshots: Snapshots
    broker_end_offset: int
    on_broker: BrokerProgress | None


@dataclass
class TopicPlan:
    """The definition that a topic should get, and the one that it has on the broker now."""

    definition: TopicDefinition
    existing: TopicDefinition | None
    partitions: list[PartitionPlan] = field(default_factory=list)


@dataclass
class Plan:
    """What a restore does.

    ``left_out`` describes the saved data that cannot be carried over, and ``notes`` everything else
    that the operator must know. ``positions`` is ``None`` if the salvage has no reliable offsets.
    Otherwise, ``unreliable_groups`` maps each group without reliable offsets to the reason.
    """

    salvage: Salvage
    topics: list[TopicPlan] = field(default_factory=list)
    groups: list[SavedGroup] = field(default_factory=list)
    positions: list[Position] | None = None
    unreliable_groups: dict[str, str] = field(default_factory=dict)
    #: Offsets of the ``unreliable_groups`` from a backup, and the name of the file for them.
    fallback_positions: list[Position] = field(default_factory=list)
    dated_file_name: str = ""
    #: The last readable offsets of the ``unreliable_groups``. They may skip records.
    unproven_positions: list[Position] = field(default_factory=list)
    #: Topics with a committed offset beyond the log end. It may skip records written after a loss.
    topics_committed_past_end: tuple[str, ...] = ()
    notes: list[str] = field(default_factory=list)
    #: The ``notes`` about records or settings that are missing from the salvage.
    missing_data_notes: set[str] = field(default_factory=set)
    left_out: list[str] = field(default_factory=list)
    #: Is the salvage complete and unchanged, and is nothing of the planned topics left out?
    is_complete: bool = False
    #: Has the user chosen topics, for the salvage or for the restore?
    is_selection: bool = False
    #: The topics that may allow more access after the restore than before.
    risks: tuple[access_risks.Risk, ...] = ()
    #: Like ``is_complete``, but consumer offsets may be missing.
    has_all_records: bool = False

    @property
    def committed_positions(self) -> list[Position]:
        """The ``positions`` that have been committed on the broker."""
        return [item for item in self.positions or () if item.committed is not None]

    @property
    def last_records(self) -> list[LastRecord]:
        """The last record of each partition. They identify this restore in ``positions.json``."""
        logs = (item.log for topic in self.topics for item in topic.partitions)
        return [
            LastRecord(log.topic, log.partition, log.end_offset - 1, log.last_digest)
            for log in logs
            if log.record_count
        ]


async def plan(
    client: Client,
    salvage: Salvage,
    *,
    expected: Expectations | None = None,
    only: Collection[str] = (),
    edited: bool = False,
    may_begin_above_zero: bool = False,
    progress: Progress = no_progress,
) -> Plan:
    """Read the whole salvage, and the records that its topics already have on the broker.

    ``expected`` replaces the saved settings of topics, and adds topics and groups. ``only`` selects
    topics. ``edited`` accepts files that differ from the report. Raises :class:`RestoreError` with
    all reasons against a restore, or a ``CursusError``.

    No request can make a log begin above offset 0. With ``may_begin_above_zero``, the caller has
    the broker's files, and moves each log to its ``first_offset`` before it executes the plan.
    """
    planner = _Planner(client, salvage, expected or Expectations(), progress, may_begin_above_zero)
    if missing_topics := sorted(set(only) - set(planner.topic_names)):
        hint = suggest_name(missing_topics[0], planner.topic_names)
        raise RestoreError(f"the salvage has no topic {', '.join(missing_topics)}{hint}")
    refusals: list[str] = []
    for name in planner.topic_names:
        try:
            if not only or name in only:
                await planner.add_topic(name, edited)
        except RestoreError as error:
            refusals += error.args
    if refusals:
        raise RestoreError(*refusals)
    await planner.add_groups(all_topics=not only)
    result = planner.result
    result.risks = planner.find_risks()
    is_from_later_release = salvage.report is not None and salvage.report.later_release
    result.has_all_records = salvage.has_all_records and not (
        planner.has_edited_files or result.left_out or is_from_later_release
    )
    result.is_complete = result.has_all_records and salvage.is_complete
    result.is_selection = bool(only or (salvage.report and salvage.report.only_topic))
    return result


def _salvage_notes(salvage: Salvage) -> Iterator[str]:
    """Yield notes about what is missing from a salvage."""
    report = salvage.report
    if report is None:
        yield (
            "there is no salvage.json, so an earlier release wrote this salvage, or it was "
            "interrupted; nothing shows whether files or records are missing"
        )
        yield (
            "such a salvage lacks the settings of topics, empty topics and partitions, groups, "
            "committed offsets, aggregate snapshots, and commits that only the journal held"
        )
        return
    if report.later_release:
        omissions = "; ".join(report.later_omissions or [LATER_RECORD_FIELDS])
        yield f"a later release wrote the storage, so keep it. A restore leaves out {omissions}"
    yield from (f"never stored: {text}" for text in report.never_stored)
    # The storage is in an older format of upstream, which has no record of these matters.
    yield from report.old_format_limits
    if deleted := sum(item.from_deleted for item in report.partitions):
        yield (
            f"the salvage includes {format_quantity(deleted, 'record')} that retention had removed"
        )
    yield from _loss_notes(report)
    if report.only_topic:
        names = [item.topic for item in report.topics] or [report.only_topic]
        yield f"the salvage holds only the topic{'s' if names[1:] else ''} {', '.join(names)}"
    yield from report.notes


def _loss_notes(report: Report) -> Iterator[str]:
    if names := [f"{item.topic}-{item.partition}" for item in report.losses]:
        more = f" and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
        yield (
            f"the salvage may lack records of the partitions "
            f"{', '.join(names[:_MAX_LISTED])}{more}; salvage.json has the reasons"
        )


class _Planner:
    """Builds a :class:`Plan`, topic by topic and then for the groups."""

    def __init__(
        self,
        client: Client,
        salvage: Salvage,
        expected: Expectations,
        progress: Progress,
        may_begin_above_zero: bool,
    ) -> None:
        self._client, self._progress = client, progress
        self._may_begin_above_zero = may_begin_above_zero
        report = salvage.report
        self.result = Plan(salvage, notes=[*_salvage_notes(salvage), *salvage.notes])
        self.result.missing_data_notes.update(_loss_notes(report) if report else ())
        #: Does a file differ from what the salvage wrote?
        self.has_edited_files = False
        self._saved_definitions = (
            {item.topic: item.definition for item in report.topics} if report else {}
        )
        self._expected_settings = {item.topic: item.definition() for item in expected.topics}
        self._policies = expected.policies
        self._logs: dict[str, list[SavedLog]] = defaultdict(list)
        for log in salvage.logs:
            self._logs[log.topic].append(log)
        # The report wins over the expectations. A stored file of expectations may name a single
        # topic for a group that reads a pattern.
        self._groups = {
            **{
                group.group: SavedGroup(
                    group.group, group.topic, offsets={}, partitions=group.partitions or 0
                )
                for group in expected.groups
            },
            **{item.group: item for item in (report.groups if report else ())},
        }
        self._load_committed_offsets(report)
        # The broker registers the default group for the first topic that it creates.
        default_group = self._groups.get(DEFAULT_GROUP)
        first_topic = default_group.topic if default_group else None
        names = {*self._saved_definitions, *self._expected_settings, *self._logs}
        #: The topics to restore, beginning with that of the default group.
        self.topic_names = sorted(names, key=lambda name: (name != first_topic, name))

    def _load_committed_offsets(self, report: Report | None) -> None:
        """Take the three kinds of old offsets from the report, and index them by partition."""
        # The offsets of all groups, or at least of some, are exact.
        if report and (report.offsets_replayed or report.exact_groups):
            # ``add_groups`` fills this list. It stays ``None`` if no offsets are exact.
            self.result.positions = []
            self.result.unreliable_groups = {
                item.group: item.inexact_reason for item in report.groups if item.inexact_reason
            }
        dated = report.fallback_positions if report else None
        self.result.dated_file_name = format_dated_file_name(dated.date) if dated else ""
        self.result.topics_committed_past_end = report.topics_committed_past_end if report else ()
        self._exact_offsets = _offsets_by_partition(
            report.groups_with_exact_offsets if report else ()
        )
        self._dated_offsets = _offsets_by_partition(dated.groups if dated else ())
        self._unproven_offsets = _offsets_by_partition(report.unproven_positions if report else ())

    # -- topics ----------------------------------------------------------------------------

    async def add_topic(self, name: str, edited: bool) -> None:
        """Plan one topic. Raises :class:`RestoreError` if it cannot be restored."""
        if not layout.is_topic_name(name) or name == layout.INTERNAL_TOPIC:
            self.result.left_out.append(f"{name}: no client can create a topic with this name")
            return
        description = await describe_if_exists(self._client, name)
        existing = description.definition if description else None
        try:
            wanted, _ = topic_manifest.patch(existing, name, self._choose_settings(name, existing))
        except FormatError as error:
            where = "exists with other settings" if existing else "has invalid settings"
            text = f"{name} {where}: {error.message}"
            has_events = existing is not None and existing.event_sourcing
            raise RestoreError(records.add_merge_advice(text, has_events)) from None
        topic = TopicPlan(wanted, existing)
        self._note_settings(topic)
        versions = {log.partition: await self._scan(wanted, log) for log in self._logs[name]}
        for log in self._logs[name]:
            snapshots = Snapshots(log, versions, wanted.partitions)
            topic.partitions.append(
                await self._plan_partition(topic, log, snapshots, description, edited)
            )
        saved = {log.partition for log in self._logs[name]}
        for item in description.partitions if description else ():
            # A log end offset (``leo``) above 0 means that the partition has records.
            if item.leo and item.id not in saved:
                text = f"{name} partition {item.id} holds other records: the salvage has none"
                raise RestoreError(records.add_merge_advice(text, wanted.event_sourcing))
        if description and any(item.leo for item in description.partitions):
            _refuse_harmful_changes(description.definition, wanted, self._client.address.principal)
        self.result.topics.append(topic)

    def _choose_settings(self, name: str, existing: TopicDefinition | None) -> Mapping[str, Any]:
        """Merge the saved settings of a topic with those from ``--expect``."""
        saved = self._saved_definitions.get(name)
        notes = self.result.notes
        settings = settings_of(saved) if saved else {}
        if not settings.get("replication_factor"):  # older manifests do not have it
            settings.pop("replication_factor", None)
        if name in self._expected_settings:
            if saved and (changes := _describe_changes(settings, self._expected_settings[name])):
                notes.append(f"{name}: the file of expectations changes {changes}")
                if (
                    saved.event_sourcing
                    and self._expected_settings[name]["partitions"] != saved.partitions
                ):
                    raise RestoreError(
                        f"{name} must have {format_quantity(saved.partitions, 'partition')}, "
                        "or the broker "
                        "would look for its aggregates in the wrong ones"
                    )
            settings |= self._expected_settings[name]
            if saved is None:
                self._note_missing(
                    f"{name}: the salvage lacks its settings, so it gets those of the file of "
                    f"expectations, with auth_policy {settings['auth_policy']}"
                )
        elif saved is None:
            settings = self._fallback_settings(name, existing)
        if (minimum := settings.get("min_in_sync_replicas", 1)) > 1:
            del settings["min_in_sync_replicas"]
            self.result.left_out.append(
                f"{name}: min_in_sync_replicas {minimum}, because a standalone broker has 1 replica"
            )
        factor = settings.get("replication_factor")
        if existing and factor not in {None, existing.replication_factor}:
            del settings["replication_factor"]
            self.result.left_out.append(
                f"{name}: replication_factor {factor}, because the topic exists with another one"
            )
        return settings

    def _has_access(self, topic: TopicDefinition) -> bool:
        """Does the topic's policy let this client read and write?"""
        return with_access_for(topic, self._client.address.principal) == topic

    def _note_missing(self, text: str) -> None:
        """Add a note for the operator, and flag it as one about missing data."""
        self.result.notes.append(text)
        self.result.missing_data_notes.add(text)

    def _fallback_settings(self, name: str, existing: TopicDefinition | None) -> dict[str, Any]:
        """Return settings for a topic that neither the salvage nor ``--expect`` defines."""
        note_prefix = f"{name}: the salvage lacks its settings"
        if existing is not None and self._was_closed_by_restore(existing):
            self._note_missing(f"{note_prefix}, so it stays closed")
            return access_risks.closed_settings(event_sourcing=existing.event_sourcing)
        if existing is not None:
            # The restore would have to relax the topic's policy for a while. If it were interrupted
            # then, no file would have the original policy for the next run to put back.
            if not self._has_access(existing):
                raise RestoreError(
                    f"{note_prefix}, and this client may not both read and write the topic; "
                    "pass the settings with --expect"
                )
            self._note_missing(f"{note_prefix}, so it keeps those that it has on the broker")
            return {}
        logs = self._logs[name]
        count = max((log.partition + 1 for log in logs), default=1)
        has_events = any(log.begins_with_event() for log in logs)
        event_sourcing_text = ", event sourcing" if has_events else ""
        self._note_missing(
            f"{note_prefix}, so it gets {format_quantity(count, 'partition')}"
            f"{event_sourcing_text}, and is closed; --expect gives other settings"
        )
        return {"partitions": count, **access_risks.closed_settings(event_sourcing=has_events)}

    def _was_closed_by_restore(self, existing: TopicDefinition) -> bool:
        """Has an earlier run closed this topic, or was it interrupted before it could?"""
        policy = access_risks.closed_policy(event_sourcing=existing.event_sourcing)
        closed = TopicDefinition(policy=policy)
        temporary = with_access_for(closed, self._client.address.principal).policy
        # An event-sourcing topic with the default policy can also be the operator's own.
        return existing.policy in {policy, temporary} - {topic_manifest.Policy()}

    def _note_settings(self, topic: TopicPlan) -> None:
        """Add notes about changes to an existing topic, and about temporary access to it."""
        wanted, principal = topic.definition, self._client.address.principal
        if topic.existing and (
            changes := _describe_changes(settings_of(topic.existing), settings_of(wanted))
        ):
            self.result.notes.append(f"{wanted.name} exists; the restore changes {changes}")
        if not self._has_access(wanted):
            self.result.notes.append(
                f"{wanted.name}: its policy excludes this client, so {principal or 'everyone'} may "
                "read and write the topic until its records are restored and compared"
            )

    async def _scan(self, wanted: TopicDefinition, log: SavedLog) -> Mapping[bytes, int]:
        """Check a saved partition against its topic, and return the versions of its aggregates."""
        if not 0 <= log.partition < wanted.partitions:
            raise RestoreError(
                f"the salvage has {log}, but the topic would have "
                f"{format_quantity(wanted.partitions, 'partition')}; "
                "pass the right number with --expect"
            )
        saved = self._saved_definitions.get(log.topic)
        has_events = log.snapshot_file.path.exists() or (saved is not None and saved.event_sourcing)
        if has_events and not wanted.event_sourcing:
            raise RestoreError(
                f"{log.topic} holds events, but would not use event sourcing; set event_sourcing "
                "in the --expect file, and delete the topic if it already exists"
            )
        log.is_event_sourced = wanted.event_sourcing
        if log.report_entry and log.report_entry.begins_at_snapshots:
            self._plan_start_versions(log)
        sources = (self._exact_offsets, self._dated_offsets, self._unproven_offsets)
        committed = [
            old_offset
            for by_partition in sources
            for old_offset in by_partition[log.topic, log.partition].values()
        ]
        return await log.scan(committed, self._progress)

    def _plan_start_versions(self, log: SavedLog) -> None:
        """Let aggregates begin at their snapshots, or say that this restore cannot."""
        start_versions = log.find_start_versions(find_snapshot_versions(log))
        if self._may_begin_above_zero:
            log.start_versions = start_versions
        elif start_versions:
            self.result.left_out.append(
                f"{log}: {format_quantity(len(start_versions), 'aggregate')} whose first events a "
                "snapshot has replaced. Only `inspect-db recover` can keep such aggregates"
            )

    async def _plan_partition(
        self,
        topic: TopicPlan,
        log: SavedLog,
        snapshots: Snapshots,
        description: Description | None,
        edited: bool,
    ) -> PartitionPlan:
        """Check a partition's files for edits, and find out how much of it the broker has."""
        existing = topic.existing
        for change in filter(None, (log.file.change, log.snapshot_file.change)):
            if not edited:
                raise RestoreError(f"{change}; if this is intended, add --edited")
            self.has_edited_files = True
            self.result.notes.append(change)
        self.result.left_out += _describe_left_out(log, snapshots)
        end = 0
        if description and log.partition < len(description.partitions):
            end = description.partitions[log.partition].hwm
        records.check_length(log, end)
        if not end:
            end = log.first_offset
            on_broker = BrokerProgress(end, verified_count=end, epoch=end)
        elif existing and self._has_access(existing):
            on_broker = await records.compare(self._client, log, existing, self._progress)
        else:
            on_broker = None  # the restore compares the records once it has temporary access
        return PartitionPlan(log, snapshots, end, on_broker)

    def find_risks(self) -> tuple[access_risks.Risk, ...]:
        """Find the topics that more clients could access after the restore than before.

        The earlier policies come from the report, the expectations and the broker.
        """
        topics, report = self.result.topics, self.result.salvage.report

        def was_protected_by_hand(item: TopicPlan) -> bool:
            """Has the operator restricted this topic on the broker, without saved settings?

            An open topic does not count, because an interrupted restore may have created it.
            """
            keeps_broker_settings = (
                item.definition == item.existing
                and not self._saved_definitions.get(item.definition.name)
            )
            policy = item.definition.policy
            is_restricted = policy.auth_policy != "open" and not access_risks.is_closed(policy)
            return keeps_broker_settings and is_restricted

        wanted = access_risks.policies_by_topic(
            item.definition for item in topics if not was_protected_by_hand(item)
        )
        other_sources = {
            "the broker": access_risks.policies_by_topic(
                item.existing for item in topics if item.existing
            ),
            access_risks.EXPECTATIONS: self._policies,
        }
        return (
            report.find_access_risks(wanted, other_sources)
            if report
            else access_risks.find_risks(wanted, other_sources, self._logs)
        )

    # -- groups ----------------------------------------------------------------------------

    async def add_groups(self, *, all_topics: bool) -> None:
        """Plan the groups and their new offsets. ``all_topics`` means that no topic is excluded."""
        result = self.result
        counts = {topic.definition.name: topic.definition.partitions for topic in result.topics}
        existing = set(await self._client.groups())
        for name, group in self._groups.items():
            partition_counts = [
                count for topic, count in counts.items() if topic_matches(group.topic, topic)
            ]
            if not (partition_counts or all_topics):
                if name == DEFAULT_GROUP and name not in existing:
                    result.notes.append(
                        f"the broker gives {name} to its first topic; to keep it on {group.topic}, "
                        "restore that topic first"
                    )
                continue
            on_broker = await self._client.group(name) if name in existing else None
            if reason := _find_reason_to_omit(group, on_broker, has_topic=bool(partition_counts)):
                result.left_out.append(
                    f"group {name} on {group.topic}, because {reason}{self._describe_offsets(name)}"
                )
            else:
                self._add_group(group, on_broker, partition_counts)
        restored = {group.group for group in result.groups}
        result.fallback_positions = self._translate_offsets(self._dated_offsets, restored)
        result.unproven_positions = self._translate_offsets(self._unproven_offsets, restored)
        if result.positions is not None:
            result.positions = self._translate_offsets(self._exact_offsets, restored)

    def _describe_offsets(self, group: str) -> str:
        """Say where a group that is left out would continue, so that its owner can commit that."""
        positions = self._translate_offsets(self._exact_offsets, {group})
        positions = positions or self._translate_offsets(self._dated_offsets, {group})
        offsets = ", ".join(f"{it.topic} partition {it.partition}: {it.offset}" for it in positions)
        return f". Its offsets in the new logs are {offsets}" if offsets else ""

    def _add_group(
        self, group: SavedGroup, on_broker: GroupStatus | None, partition_counts: list[int]
    ) -> None:
        """Plan a group whose restored topics have these numbers of partitions."""
        name, notes = group.group, self.result.notes
        if on_broker is not None:
            count = on_broker.partition_count
        elif is_pattern(group.topic) and group.partitions:
            count = group.partitions
        else:
            count = max(partition_counts, default=1)
        if group.partitions not in {0, count}:
            notes.append(
                f"group {name} read {format_quantity(group.partitions, 'partition')} of "
                f"{group.topic}, and will read {count}"
            )
        if on_broker is not None and on_broker.members:
            notes.append(f"group {name} has members, which read the records again")
        self.result.groups.append(SavedGroup(name, group.topic, offsets={}, partitions=count))

    def _translate_offsets(self, committed: _Committed, groups: Collection[str]) -> list[Position]:
        """Translate the old offsets of these groups."""
        positions = (
            Position(group, log.topic, log.partition, log.new_offsets[old_offset], old_offset)
            for topic in self.result.topics
            for log in (item.log for item in topic.partitions)
            for group, old_offset in committed[log.topic, log.partition].items()
            if group in groups
        )
        return sorted(positions, key=lambda item: item.group)


def _find_reason_to_omit(
    group: SavedGroup, on_broker: GroupStatus | None, *, has_topic: bool
) -> str | None:
    """Return why a group cannot be restored, or ``None`` if it can."""
    if on_broker is not None and on_broker.topic_name != group.topic:
        return f"it reads {on_broker.topic_name} on the broker"
    if "," in group.topic:
        return "a group of this broker cannot list several topics"
    if not (has_topic or is_pattern(group.topic)):
        return "the topic is not restored"
    if not _is_sendable(group):
        return "the protocol cannot carry its name"
    return None


def _offsets_by_partition(groups: Iterable[SavedGroup]) -> _Committed:
    committed: _Committed = defaultdict(dict)
    for group in groups:
        for topic, offsets in group.offsets.items():
            for partition, offset in offsets.items():
                committed[topic, partition][group.group] = offset
    return committed


def _refuse_harmful_changes(
    existing: TopicDefinition, wanted: TopicDefinition, principal: str
) -> None:
    """Keep a repeated restore from deleting or exposing the records of a topic changed since."""
    names = ["retention_hours", "retention_bytes", "cleanup_policy"]
    # An interrupted restore leaves its temporary policy, which can be the stricter one: it has
    # lists in place of deny_read or deny_write, and no list admits a client without a login.
    is_temporary = existing.policy == with_access_for(wanted, principal).policy
    if access_risks.grants_more(wanted.policy, existing.policy) and not is_temporary:
        names += ["auth_policy", "read_acl", "write_acl"]
    old, new = ({name: getattr(item.policy, name) for name in names} for item in (existing, wanted))
    if changes := _describe_changes(old, new):
        raise RestoreError(
            f"{wanted.name} has records, and the restore would change {changes}; give the topic's "
            "own values in the file of --expect, or change the topic with `cursus topic alter`"
        )


def _describe_changes(old: Mapping[str, Any], new: Mapping[str, Any]) -> str:
    """Describe the settings that differ, or return an empty string."""

    def format_value(value: object) -> str:
        return f"[{','.join(value)}]" if isinstance(value, tuple) else str(value)

    return ", ".join(
        f"{name} from {format_value(old.get(name, 'default'))} to {format_value(value)}"
        for name, value in new.items()
        if old.get(name) != value
    )


def _describe_left_out(log: SavedLog, snapshots: Snapshots) -> Iterator[str]:
    """Describe the events and snapshots of a partition that cannot be sent."""
    for key, (count, version) in islice(log.held_back.items(), _MAX_LISTED):
        name = key.decode("utf-8", "surrogateescape")
        yield (
            f"{log}: {format_quantity(count, 'event')} of {name}, "
            f"because version {version} is missing"
        )
    if rest := [count for count, _ in islice(log.held_back.values(), _MAX_LISTED, None)]:
        aggregates = format_quantity(len(rest), "more aggregate")
        yield f"{log}: {format_quantity(sum(rest), 'event')} of {aggregates} with a missing version"
    for reason, count in snapshots.left_out.items():
        yield f"{log}: {format_quantity(count, 'snapshot')}, because {reason}"


def _is_sendable(group: SavedGroup) -> bool:
    try:
        encode_command(Command.REGISTER_GROUP, {"topic": group.topic, "group": group.group})
    except InvalidRequest:
        return False
    return True
