"""Compare a salvage with a broker, and decide what to send. This changes nothing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from cursus import layout
from cursus.client import Client, Description, InvalidRequest
from cursus.client.client import sendable
from cursus.console.terminal import counted
from cursus.findings import FormatError
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.metadata import access_risks
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.expectations import Expectations
from cursus.formats.recovery.positions import LastRecord, Position, dated_name
from cursus.formats.recovery.salvage_report import Report, SavedGroup
from cursus.formats.topic_pattern import is_pattern, topic_matches
from cursus.restore import records
from cursus.restore.records import Held
from cursus.restore.snapshots import Snapshots
from cursus.restore.source import Progress, RestoreError, Salvage, SavedLog, quiet
from cursus.restore.topics import admitting, described, settings_of
from cursus.wire.frame import Command

#: Maximum number of aggregates of a partition that are named one by one.
_NAMED: Final = 10

#: For each topic and partition, the old offset of each group.
_Committed = dict[tuple[str, int], dict[str, int]]


@dataclass
class PartitionPlan:
    """``held`` is ``None`` until the client can read and compare a log that is not empty."""

    log: SavedLog
    snapshots: Snapshots
    end: int
    held: Held | None


@dataclass
class TopicPlan:
    """``existing`` is the definition that the broker has now."""

    wanted: TopicDefinition
    existing: TopicDefinition | None
    partitions: list[PartitionPlan] = field(default_factory=list)


@dataclass
class Plan:
    """What a restore does.

    ``left_out`` names the saved data that cannot be carried over, and ``notes`` everything else
    that the operator must know. ``positions`` is ``None`` if the salvage has no reliable offsets.
    ``unknown`` has the reason for each group whose positions it lacks in other cases.
    """

    salvage: Salvage
    topics: list[TopicPlan] = field(default_factory=list)
    groups: list[SavedGroup] = field(default_factory=list)
    positions: list[Position] | None = None
    unknown: dict[str, str] = field(default_factory=dict)
    #: Earlier positions of those groups, and the name of their file.
    dated: list[Position] = field(default_factory=list)
    dated_name: str = ""
    #: Positions of those groups that may skip records.
    unproven: list[Position] = field(default_factory=list)
    #: The topics in which the positions may skip records that came after a loss.
    outrun_topics: tuple[str, ...] = ()
    notes: list[str] = field(default_factory=list)
    #: Those ``notes`` that say that the salvage lacks records or settings.
    lacks: set[str] = field(default_factory=set)
    left_out: list[str] = field(default_factory=list)
    #: Is the salvage complete, unchanged, and restored with all its topics?
    whole: bool = False
    #: The topics that the law on access names.
    risks: tuple[access_risks.Risk, ...] = ()

    @property
    def last_records(self) -> list[LastRecord]:
        """What ties a file of positions to this restore."""
        logs = (item.log for topic in self.topics for item in topic.partitions)
        return [
            LastRecord(log.topic, log.partition, log.records - 1, log.last_digest)
            for log in logs
            if log.records
        ]


async def plan(
    client: Client,
    salvage: Salvage,
    *,
    expected: Expectations | None = None,
    only: Collection[str] = (),
    edited: bool = False,
    progress: Progress = quiet,
) -> Plan:
    """Read the whole salvage, and the records that its topics already have on the broker.

    ``expected`` replaces the saved settings of topics, and adds topics and groups. ``only`` selects
    topics. ``edited`` accepts files that differ from the report. Raises :class:`RestoreError` with
    all reasons against a restore, or a ``CursusError``.
    """
    planner = _Planner(client, salvage, expected or Expectations(), progress)
    if unknown := sorted(set(only) - set(planner.names)):
        raise RestoreError(f"the salvage has no topic {', '.join(unknown)}")
    refusals: list[str] = []
    for name in planner.names:
        try:
            if not only or name in only:
                await planner.add_topic(name, edited)
        except RestoreError as error:
            refusals += error.args
    if refusals:
        raise RestoreError(*refusals)
    await planner.add_groups(everything=not only)
    found = planner.found
    found.risks = planner.risks()
    later = salvage.report is not None and salvage.report.later_release
    found.whole = salvage.whole and not (only or planner.changed or found.left_out or later)
    return found


def _about(salvage: Salvage) -> Iterator[str]:
    """Name what a salvage lacks."""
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
        yield (
            "a later release wrote the storage, so keep it; this broker does not store its event "
            "IDs, payload digests, append times, leader epochs or topic instances"
        )
    yield from (f"never stored: {text}" for text in report.never_stored)
    yield from report.unknown
    if deleted := sum(item.from_deleted for item in report.partitions):
        yield f"the salvage includes {counted(deleted, 'record')} that retention had removed"
    yield from _about_losses(report)
    if report.only_topic:
        yield f"the salvage holds only the topic {report.only_topic}"
    yield from report.notes


def _about_losses(report: Report) -> Iterator[str]:
    if names := [f"{item.topic}-{item.partition}" for item in report.losses]:
        more = f" and {len(names) - _NAMED:,} more" if len(names) > _NAMED else ""
        yield (
            f"the salvage may lack records of the partitions {', '.join(names[:_NAMED])}{more}; "
            "salvage.json has the reasons"
        )


class _Planner:
    def __init__(
        self, client: Client, salvage: Salvage, expected: Expectations, progress: Progress
    ) -> None:
        self._client, self._progress = client, progress
        report = salvage.report
        self.found = Plan(salvage, notes=[*_about(salvage), *salvage.notes])
        self.found.lacks.update(_about_losses(report) if report else ())
        self.changed = False
        self._saved = {item.topic: item.definition for item in report.topics} if report else {}
        self._expected = {item.topic: item.definition() for item in expected.topics}
        self._policies = expected.policies
        self._logs: dict[str, list[SavedLog]] = defaultdict(list)
        for log in salvage.logs:
            self._logs[log.topic].append(log)
        # Releases before the report could write the topic of a group in place of its pattern.
        self._groups = {
            **{
                g.group: SavedGroup(g.group, g.topic, {}, g.partitions or 0)
                for g in expected.groups
            },
            **{item.group: item for item in (report.groups if report else ())},
        }
        if report and (report.offsets_replayed or report.exact_groups):
            self.found.positions = []
            self.found.unknown = {item.group: item.doubt for item in report.groups if item.doubt}
        dated = report.dated_positions if report else None
        self.found.dated_name = dated_name(dated.date) if dated else ""
        self.found.outrun_topics = report.outrun_topics if report else ()
        self._exact = _by_partition(report.with_positions if report else ())
        self._dated = _by_partition(dated.groups if dated else ())
        self._unproven = _by_partition(report.unproven_positions if report else ())
        # The broker registers the default group for the first topic that it creates.
        first = getattr(self._groups.get(DEFAULT_GROUP), "topic", None)
        names = {*self._saved, *self._expected, *self._logs}
        self.names = sorted(names, key=lambda name: (name != first, name))

    # -- topics ----------------------------------------------------------------------------

    async def add_topic(self, name: str, edited: bool) -> None:
        if not layout.is_topic_name(name) or name == layout.INTERNAL_TOPIC:
            self.found.left_out.append(f"{name}: no client can create a topic with this name")
            return
        there = await described(self._client, name)
        existing = there.definition if there else None
        try:
            wanted, _ = topic_manifest.patch(existing, name, self._settings(name, existing))
        except FormatError as error:
            where = "exists with other settings" if existing else "has invalid settings"
            raise RestoreError(f"{name} {where}: {error.message}") from None
        topic = TopicPlan(wanted, existing)
        self._note_settings(topic)
        versions = {log.partition: await self._scan(wanted, log) for log in self._logs[name]}
        for log in self._logs[name]:
            snapshots = Snapshots(log, versions, wanted.partitions)
            topic.partitions.append(await self._partition(topic, log, snapshots, there, edited))
        saved = {log.partition for log in self._logs[name]}
        for item in there.partitions if there else ():
            if item.leo and item.id not in saved:
                raise RestoreError(
                    f"{name} partition {item.id} holds other records: the salvage has none"
                )
        self.found.topics.append(topic)

    def _settings(self, name: str, existing: TopicDefinition | None) -> Mapping[str, Any]:
        saved, notes = self._saved.get(name), self.found.notes
        given = settings_of(saved) if saved else {}
        if not given.get("replication_factor"):  # older manifests do not have it
            given.pop("replication_factor", None)
        if name in self._expected:
            if saved and (changes := _changes(given, self._expected[name])):
                notes.append(f"{name}: the file of expectations changes {changes}")
                if saved.event_sourcing and self._expected[name]["partitions"] != saved.partitions:
                    raise RestoreError(
                        f"{name} must have {counted(saved.partitions, 'partition')}, or the broker "
                        "would look for its aggregates in the wrong ones"
                    )
            given |= self._expected[name]
            if saved is None:
                self._note_lack(
                    f"{name}: the salvage lacks its settings, so it gets those of the file of "
                    f"expectations, with auth_policy {given['auth_policy']}"
                )
        elif saved is None:
            given = self._without_settings(name, existing)
        if (minimum := given.get("min_in_sync_replicas", 1)) > 1:
            del given["min_in_sync_replicas"]
            self.found.left_out.append(
                f"{name}: min_in_sync_replicas {minimum}, because a standalone broker has 1 replica"
            )
        factor = given.get("replication_factor")
        if existing and factor not in {None, existing.replication_factor}:
            del given["replication_factor"]
            self.found.left_out.append(
                f"{name}: replication_factor {factor}, because the topic exists with another one"
            )
        return given

    def _note_lack(self, text: str) -> None:
        self.found.notes.append(text)
        self.found.lacks.add(text)

    def _without_settings(self, name: str, existing: TopicDefinition | None) -> dict[str, Any]:
        start = f"{name}: the salvage lacks its settings"
        if existing is not None:
            # After an interruption, nothing would say which policy the topic must get back.
            if admitting(existing, self._client.address.principal) != existing:
                raise RestoreError(
                    f"{start}, and this client may not both read and write the topic; "
                    "give the settings with --expect"
                )
            self._note_lack(f"{start}, so it keeps those that it has on the broker")
            return {}
        logs = self._logs[name]
        count = max((log.partition + 1 for log in logs), default=1)
        events = any(log.begins_with_event() for log in logs)
        self._note_lack(
            f"{start}, so it gets {counted(count, 'partition')}"
            f"{', event sourcing' * events}, default retention and access for everyone; "
            "--expect gives other settings"
        )
        return {"partitions": count, "event_sourcing": events}

    def _note_settings(self, topic: TopicPlan) -> None:
        wanted, principal = topic.wanted, self._client.address.principal
        if topic.existing and (changes := _changes(*map(settings_of, (topic.existing, wanted)))):
            self.found.notes.append(f"{wanted.name} exists; the restore changes {changes}")
        if admitting(wanted, principal) != wanted:
            self.found.notes.append(
                f"{wanted.name}: its policy excludes this client, so {principal or 'everyone'} may "
                "read and write the topic until its records are restored and compared"
            )

    async def _scan(self, wanted: TopicDefinition, log: SavedLog) -> Mapping[bytes, int]:
        if not 0 <= log.partition < wanted.partitions:
            raise RestoreError(
                f"the salvage has {log}, but the topic would have "
                f"{counted(wanted.partitions, 'partition')}; give the right number with --expect"
            )
        saved = self._saved.get(log.topic)
        has_events = log.snapshot_file.path.exists() or (saved is not None and saved.event_sourcing)
        if has_events and not wanted.event_sourcing:
            raise RestoreError(
                f"{log.topic} holds events, but would not use event sourcing; set event_sourcing "
                "in the file of expectations, and delete the topic if it already exists"
            )
        log.events = wanted.event_sourcing
        sources = (self._exact, self._dated, self._unproven)
        committed = [old for it in sources for old in it[log.topic, log.partition].values()]
        return await log.scan(committed, self._progress)

    async def _partition(
        self,
        topic: TopicPlan,
        log: SavedLog,
        snapshots: Snapshots,
        there: Description | None,
        edited: bool,
    ) -> PartitionPlan:
        existing = topic.existing
        for change in filter(None, (log.file.change, log.snapshot_file.change)):
            if not edited:
                raise RestoreError(f"{change}; if this is intended, add --edited")
            self.changed = True
            self.found.notes.append(change)
        self.found.left_out += _left_out(log, snapshots)
        ends = there.partitions[log.partition : log.partition + 1] if there else ()
        end = ends[0].hwm if ends else 0
        records.check_length(log, end)
        held = None if end else Held()
        if end and existing and admitting(existing, self._client.address.principal) == existing:
            held = await records.compare(self._client, log, existing, self._progress)
        return PartitionPlan(log, snapshots, end, held)

    def risks(self) -> tuple[access_risks.Risk, ...]:
        """Apply the law on access to the planned topics."""
        topics, report = self.found.topics, self.found.salvage.report

        def was_protected_by_hand(item: TopicPlan) -> bool:
            """An open topic proves nothing, because an interrupted restore may have created it."""
            kept = item.wanted == item.existing and not self._saved.get(item.wanted.name)
            return kept and item.wanted.policy.auth_policy != "open"

        wanted = access_risks.policies(
            item.wanted for item in topics if not was_protected_by_hand(item)
        )
        more = {
            "the broker": access_risks.policies(item.existing for item in topics if item.existing),
            access_risks.EXPECTATIONS: self._policies,
        }
        return (
            report.risks(wanted, more) if report else access_risks.risks(wanted, more, self._logs)
        )

    # -- groups ----------------------------------------------------------------------------

    async def add_groups(self, *, everything: bool) -> None:
        found = self.found
        counts = {topic.wanted.name: topic.wanted.partitions for topic in found.topics}
        existing = set(await self._client.groups())
        for name, group in self._groups.items():
            matched = [
                count for topic, count in counts.items() if topic_matches(group.topic, topic)
            ]
            if not (matched or everything):
                if name == DEFAULT_GROUP and name not in existing:
                    found.notes.append(
                        f"the broker gives {name} to its first topic; to keep it on {group.topic}, "
                        "restore that topic first"
                    )
                continue
            now = await self._client.group(name) if name in existing else None
            count = max(matched, default=1)
            if is_pattern(group.topic):
                count = group.partitions or count
            if now is not None and now.topic_name != group.topic:
                reason = f"it reads {now.topic_name} on the broker"
            elif "," in group.topic:
                reason = "a group of this broker cannot list several topics"
            elif not (matched or is_pattern(group.topic)):
                reason = "the topic is not restored"
            elif not _is_sendable(group):
                reason = "the protocol cannot carry its name"
            else:
                count = now.partition_count if now else count
                if group.partitions not in {0, count}:
                    found.notes.append(
                        f"group {name} read {counted(group.partitions, 'partition')} of "
                        f"{group.topic}, and will read {count}"
                    )
                if now is not None and now.members:
                    found.notes.append(f"group {name} has members, which read the records again")
                found.groups.append(SavedGroup(name, group.topic, {}, count))
                continue
            found.left_out.append(f"group {name} on {group.topic}, because {reason}")
        found.dated, found.unproven = self._positions(self._dated), self._positions(self._unproven)
        if found.positions is not None:
            found.positions = self._positions(self._exact)

    def _positions(self, committed: _Committed) -> list[Position]:
        carried = {group.group for group in self.found.groups}
        found = (
            Position(group, log.topic, log.partition, log.positions[old], old)
            for topic in self.found.topics
            for log in (item.log for item in topic.partitions)
            for group, old in committed[log.topic, log.partition].items()
            if group in carried
        )
        return sorted(found, key=lambda item: item.group)


def _by_partition(groups: Iterable[SavedGroup]) -> _Committed:
    found: _Committed = defaultdict(dict)
    for group in groups:
        for topic, offsets in group.offsets.items():
            for partition, offset in offsets.items():
                found[topic, partition][group.group] = offset
    return found


def _changes(old: Mapping[str, Any], new: Mapping[str, Any]) -> str:
    def shown(value: object) -> str:
        return f"[{','.join(value)}]" if isinstance(value, tuple) else str(value)

    return ", ".join(
        f"{name} from {shown(old.get(name, 'default'))} to {shown(value)}"
        for name, value in new.items()
        if old.get(name) != value
    )


def _left_out(log: SavedLog, snapshots: Snapshots) -> Iterator[str]:
    for key, (count, version) in islice(log.held_back.items(), _NAMED):
        name = key.decode("utf-8", "surrogateescape")
        yield f"{log}: {counted(count, 'event')} of {name}, because version {version} is missing"
    if rest := [count for count, _ in islice(log.held_back.values(), _NAMED, None)]:
        aggregates = counted(len(rest), "more aggregate")
        yield f"{log}: {counted(sum(rest), 'event')} of {aggregates} with a missing version"
    for reason, count in snapshots.left_out.items():
        yield f"{log}: {counted(count, 'snapshot')}, because {reason}"


def _is_sendable(group: SavedGroup) -> bool:
    try:
        sendable(Command.REGISTER_GROUP, {"topic": group.topic, "group": group.group})
    except InvalidRequest:
        return False
    return True
