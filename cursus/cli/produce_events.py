"""Check the versions of the events that ``cursus produce --jsonl`` sends, and renumber them.

A broker refuses a whole batch if a different event has *taken* one of its versions
(``cursus.broker.partition.event_versions``). To stop exactly before that line, the command first
compares its events with the stored ones, as far as it can read them. The input is checked in
*chunks*, and need not fit into memory.

A copy of an older log can have events that their aggregate ignores: those that lost a race, and
those in a second partition. They conflict with the input itself, and not with what the broker had.
Their lines are *exempt*: they are sent under the producer ID of a copy, which the broker lets pass.
A line is exempt only if its topic, partition and offset show that one log had both it and the
earlier lines. Two logs that are joined in the input can have different aggregates with one key.

A read for each aggregate would be slow. While the log grows only by the command's own records, the
versions that it has seen remain valid, and an empty topic needs no reads at all.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

from msgspec.structs import replace

from cursus.cli.input import InputRecord, LineRefusedError, Origin
from cursus.cli.output import print_message
from cursus.client import (
    BrokerFailed,
    Client,
    EventStore,
    InvalidRequest,
    NotFound,
    PermissionDenied,
)
from cursus.client.events import EventContent, content_of, read_events
from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.recovery.event_order import MERGE_EVENTS_ADVICE
from cursus.formats.recovery.positions import LastRecord
from cursus.restore.positions_check import match_last_records
from cursus.restore.source import RestoreError, Salvage, no_progress

_CONCURRENT_READS: Final = 16
#: The producer refuses a higher version.
_MAX_VERSION: Final = 2**64 - 1
#: After these errors of a read, the broker may still accept the events.
_CANNOT_READ: Final = (PermissionDenied, InvalidRequest, BrokerFailed)
#: The key and the version of an event.
_Place = tuple[bytes, int]
#: The records of a chunk, by line number.
type _Lines = dict[int, InputRecord | None]
#: Whether consecutive lines are exempt, and their records. ``None`` is a line that is left out.
type _Run = tuple[bool, list[InputRecord | None]]


class _Event(NamedTuple):
    line: int
    key: bytes
    version: int
    content: EventContent
    partition: int | None
    origin: Origin | None


class _InputAggregate:
    """What the input has had of one aggregate, in consecutive lines from one source topic."""

    __slots__ = ("_first_partition", "_last_origin", "_versions", "is_split")

    def __init__(self, event: _Event, origin: Origin) -> None:
        #: The last run of consecutive versions, and the origin of the line that has ended it.
        self._versions = range(event.version, event.version + 1)
        self._last_origin = origin
        self._first_partition = event.partition
        #: Do its lines go to more than one partition?
        self.is_split = False

    @property
    def source_topic(self) -> str | None:
        """The topic that its lines were copied from."""
        return self._last_origin[0]

    def add(self, event: _Event, origin: Origin) -> bool:
        """Remember a line. Did the source have it in addition to another with this version?"""
        version, run = event.version, self._versions
        self.is_split |= event.partition != self._first_partition
        if version >= run.stop:
            self._versions = range(run.start if version == run.stop else version, version + 1)
            self._last_origin = origin
        _, partition, offset = origin
        _, last_partition, last_offset = self._last_origin
        return version in run and (partition != last_partition or offset > last_offset)


class _SavedAggregate(NamedTuple):
    partition: int
    last_version: int


class _Topic:
    """What the command knows about the aggregates of one event topic."""

    def __init__(self, client: Client, name: str, partitions: int) -> None:
        self.name, self.partitions = name, partitions
        self._client, self._store = client, EventStore(client, name)
        #: The sum of the partitions' end offsets, if no other writer has added a record.
        self.expected_end = 0
        #: The last versions. If ``_has_all_keys``, any other aggregate has no events.
        self.versions: dict[bytes, int] = {}
        self._has_all_keys = True
        #: Why stored events could not be compared, if that has happened.
        self.read_failure: str | None = None
        self._copied: dict[bytes, _InputAggregate] = {}

    def note_input(self, event: _Event) -> tuple[bool, bool]:
        """Remember a line. Did its source repeat this version, and did it split the aggregate?"""
        if event.origin is None:
            self._copied.pop(event.key, None)
            return False, False
        source_topic, _, _ = event.origin
        aggregate = self._copied.get(event.key)
        if aggregate is None or aggregate.source_topic != source_topic:
            self._copied[event.key] = _InputAggregate(event, event.origin)
            return False, False
        is_repeat = aggregate.add(event, event.origin)
        return is_repeat, aggregate.is_split

    async def refresh(self) -> None:
        """Forget the versions if another writer has added records since the last call."""
        try:
            end = sum(item.latest for item in await self._client.offsets(self.name))
        except _CANNOT_READ as error:  # then ask for no aggregate either
            self.read_failure, self.versions, self._has_all_keys = str(error), {}, True
            return
        if end != self.expected_end:
            self.expected_end, self.versions, self._has_all_keys = end, {}, False

    async def read_stored(self, events: Iterable[_Event]) -> dict[_Place, EventContent]:
        """Return the stored events that have the versions of these."""
        wanted: dict[bytes, set[int]] = defaultdict(set)
        for event in events:
            last = self.versions.get(event.key, 0 if self._has_all_keys else None)
            if event.version <= (_MAX_VERSION if last is None else last):
                wanted[event.key].add(event.version)
        stored: dict[_Place, EventContent] = {}
        unread = iter(wanted.items())

        async def read_next_aggregates() -> None:
            for key, versions in unread:
                try:
                    await self._read_aggregate(key, versions, stored)
                except _CANNOT_READ as error:
                    self.read_failure = str(error)

        readers = (read_next_aggregates() for _ in range(_CONCURRENT_READS))
        for error in filter(None, await asyncio.gather(*readers, return_exceptions=True)):
            raise error
        return stored

    async def _read_aggregate(
        self, key: bytes, versions: set[int], stored: dict[_Place, EventContent]
    ) -> None:
        while versions:
            first = min(versions)
            page = await read_events(self._store, key, first, len(versions))
            self.versions[key] = page.version
            stored.update(((key, it.aggregate_version), content_of(it)) for it in page.events)
            if first <= page.version and (key, first) not in stored:
                self.read_failure = f"the broker no longer has version {first} of {_name(key)}"
            last = page.events[-1].aggregate_version if page.events else page.version
            versions = {it for it in versions if max(first, last) < it <= page.version}


@dataclass(frozen=True)
class Renumbering:
    """The options ``--renumber-after`` and ``--skip-saved``."""

    salvage: Salvage
    skips_saved: bool


class _Renumberer:
    """Gives the events of one topic the versions that follow the saved ones.

    The last versions come from the salvage, because an interrupted run has raised the broker's.

    Suppose that the salvage has the versions 1 to 5 of an aggregate, and the input has 1 to 3. The
    *shift* is then 5, and the input becomes 6 to 8. With ``--skip-saved``, if the first two events
    of the input equal the saved ones, they keep their versions. The shift is then 3, so that the
    third event becomes version 6.
    """

    def __init__(self, topic: _Topic, options: Renumbering) -> None:
        self._topic, self._options = topic, options
        self._saved: dict[bytes, _SavedAggregate] = {}
        self._input_versions: dict[bytes, int] = {}
        #: What to add to the versions of an aggregate, from its first new event on.
        self._shifts: dict[bytes, int] = {}
        self._repeated_count = 0
        self._keys_with_saved_start: list[bytes] = []

    async def load(self, client: Client) -> None:
        """Read the salvage. Raises ``LineRefusedError`` unless the broker has its records."""
        name, salvage = self._topic.name, self._options.salvage
        logs = [log for log in salvage.logs if log.topic == name]
        if not logs:
            raise LineRefusedError(f"{salvage.directory} has no topic {name}")
        for log in logs:
            log.is_event_sourced = True
            versions = await log.scan((), no_progress)
            self._saved.update(
                (key, _SavedAggregate(log.partition, it)) for key, it in versions.items()
            )
        last_records = [
            LastRecord(name, log.partition, log.record_count - 1, log.last_digest)
            for log in logs
            if log.record_count
        ]
        if (await match_last_records(client, [name], last_records)).differences:
            text = f"{name} lacks the records of {salvage.directory}, so restore them first"
            raise LineRefusedError(f"{text}. {MERGE_EVENTS_ADVICE}")

    def look_up(self, key: bytes) -> _SavedAggregate:
        """Return the partition of an aggregate, and its last saved version."""
        # The producer's choice would be wrong in a topic that has grown, or uses round robin.
        return self._saved.get(key) or _SavedAggregate(fnv1a64(key) % self._topic.partitions, 0)

    async def renumber(self, events: list[_Event]) -> list[_Event]:
        """Return the events with their new versions, without those that repeat a version."""
        saved = await self._topic.read_stored(
            it
            for it in events
            if it.key not in self._shifts and it.version <= self.look_up(it.key).last_version
        )
        result = []
        for event in events:
            key, version, content = event.key, event.version, event.content
            previous = self._input_versions.get(key, 0)
            if version <= previous:
                self._repeated_count += 1
                continue
            self._input_versions[key] = version
            if key not in self._shifts:
                is_saved = saved.get((key, version)) == content
                if not (is_saved and self._options.skips_saved):
                    self._shifts[key] = self.look_up(key).last_version - previous
                    if is_saved:
                        self._keys_with_saved_start.append(key)
            result.append(event._replace(version=version + self._shifts.get(key, 0)))
        return result

    def print_warnings(self) -> None:
        """Name the events that were left out, or that may now exist twice."""
        if reason := self._topic.read_failure:
            print_message(
                "warning: events that the broker already had may now exist twice, because they "
                f"could not be compared: {reason}"
            )
        if self._repeated_count:
            print_message(
                f"warning: left out {format_quantity(self._repeated_count, 'line')} with the "
                "version of an earlier line, because only the first one belongs to the aggregate"
            )
        if keys := self._keys_with_saved_start:
            print_message(
                f"warning: in {format_quantity(len(keys), 'aggregate')}, such as {_name(keys[0])}, "
                "the first new event equals the first saved one. If you had sent saved events to "
                "the new topic, they now exist twice. In that case, delete and restore the topic "
                "again, and add --skip-saved to this command"
            )


class EventChecker:
    """Checks the chunks of one command. Send each result of :meth:`prepare` before the next call.

    With a ``renumbering``, an event that the broker already has is left out.
    """

    def __init__(self, client: Client, renumbering: Renumbering | None) -> None:
        self._client, self._renumbering = client, renumbering
        #: ``None`` stands for a topic that has no aggregates, or that cannot be looked up.
        self._topics: dict[str, _Topic | None] = {}
        self._renumberers: dict[_Topic, _Renumberer] = {}
        self._new_count = self._stored_count = self._ignored_count = 0

    async def prepare(
        self, chunk: Iterable[InputRecord | None], first_line: int
    ) -> tuple[list[_Run], LineRefusedError | None]:
        """Return the lines to send, and the error of the line after them, if it has a conflict."""
        lines = dict(enumerate(chunk, first_line))
        stored: dict[_Topic, dict[_Place, EventContent]] = {}
        events: list[tuple[_Event, _Topic]] = []
        for topic, its_events in (await self._find_events(lines)).items():
            await topic.refresh()
            final = await self._renumber(topic, its_events, lines)
            stored[topic] = await topic.read_stored(final)
            events += ((event, topic) for event in final)
        conflict = None
        exempt_lines = set()
        for event, topic in sorted(events):
            line, key, version, content, _, _ = event
            is_copied_repeat, is_split = topic.note_input(event)
            other = stored[topic].get((key, version))
            if (is_copied_repeat and other != content) or is_split:
                exempt_lines.add(line)
            if other is None:
                stored[topic][key, version] = content  # a later line can repeat the version
                topic.versions[key] = max(version, topic.versions.get(key, 0))
                self._new_count += 1
            elif other == content:
                self._stored_count += 1
                if self._renumbering is not None:
                    lines[line] = None
            elif is_copied_repeat:
                self._ignored_count += 1
            else:
                conflict = _conflict_error(topic, event)
                lines = {number: item for number, item in lines.items() if number < line}
                break
        for topic in stored:
            topic_names = (name for _, _, name, _, _, _ in filter(None, lines.values()))
            topic.expected_end += sum(name == topic.name for name in topic_names)
        runs = [
            (is_exempt, [lines[number] for number in numbers])
            for is_exempt, numbers in groupby(lines, exempt_lines.__contains__)
        ]
        return runs, conflict

    async def _find_events(self, lines: _Lines) -> dict[_Topic, list[_Event]]:
        events = defaultdict(list)
        for line, item in lines.items():
            value, key, name, partition, extras, origin = item or (b"", b"", None, None, None, None)
            if not (key and name and extras and extras.aggregate_version > 0):
                continue
            if topic := await self._find_topic(name):
                content = value, extras.event_type, extras.schema_version or 1, extras.metadata
                version = extras.aggregate_version
                events[topic].append(_Event(line, key, version, content, partition, origin))
        return events

    async def _renumber(self, topic: _Topic, events: list[_Event], lines: _Lines) -> list[_Event]:
        """Return the events with their final versions, and change their ``lines`` to match."""
        if (renumberer := self._renumberers.get(topic)) is None:
            return events
        renumbered = {event.line: event for event in await renumberer.renumber(events)}
        for line, key, *_ in events:
            item, lines[line] = lines[line], None
            if line in renumbered:
                assert item is not None
                value, _, name, _, extras, origin = item
                assert extras is not None
                extras = replace(extras, aggregate_version=renumbered[line].version)
                lines[line] = value, key, name, renumberer.look_up(key).partition, extras, origin
        return list(renumbered.values())

    def print_summary(self, is_complete: bool) -> None:
        """Say what has happened to the events that were not simply appended."""
        stored = format_quantity(self._stored_count, "event")
        for renumberer in self._renumberers.values():
            renumberer.print_warnings()
        if self._ignored_count:
            print_message(
                f"warning: sent {format_quantity(self._ignored_count, 'line')} with the version of "
                "an earlier line, but with other content. An aggregate ignores such an event, but "
                "consumers get it"
            )
        if self._renumbering is None:
            if self._stored_count:
                print_message(
                    f"warning: the broker already had {stored}. An aggregate ignores a repeated "
                    "event, but consumers get it again"
                )
        elif is_complete:
            text = f"Appended {format_quantity(self._new_count, 'event')} after the saved ones."
            print_message(text + (f" The broker already had {stored}." * bool(self._stored_count)))

    async def _find_topic(self, name: str) -> _Topic | None:
        if name not in self._topics:
            if self._renumbering is None:
                self._topics[name] = await self._open_for_checks(name)
            else:
                self._topics[name] = await self._open_for_renumbering(name, self._renumbering)
        return self._topics[name]

    async def _open_for_checks(self, name: str) -> _Topic | None:
        try:
            definition = await self._client.topic(name)
        except (NotFound, *_CANNOT_READ):
            return None  # the producer reports that
        if not definition.event_sourcing:
            return None
        return _Topic(self._client, name, definition.partitions)

    async def _open_for_renumbering(self, name: str, options: Renumbering) -> _Topic:
        definition = await self._client.topic(name)
        if not definition.event_sourcing:
            raise LineRefusedError(
                f"{name} is not an event topic, so it has no versions to continue"
            )
        topic = _Topic(self._client, name, definition.partitions)
        self._renumberers[topic] = _Renumberer(topic, options)
        try:
            await self._renumberers[topic].load(self._client)
        except RestoreError as error:
            raise LineRefusedError("; ".join(error.args)) from None
        return topic


def _conflict_error(topic: _Topic, event: _Event) -> LineRefusedError:
    return LineRefusedError(
        f"line {event.line}: aggregate {_name(event.key)} of topic {topic.name} has a different "
        f"event with version {event.version}, so this line was not sent. {MERGE_EVENTS_ADVICE}"
    )


def _name(key: bytes) -> str:
    return safe_text(key.decode("utf-8", "surrogateescape"))
