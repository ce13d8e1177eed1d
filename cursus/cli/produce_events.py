"""Check the versions of the events that ``cursus produce --jsonl`` sends, and renumber them.

A broker stores a published event whose version is *taken*, but does not add it to its aggregate
(``cursus.broker.partition.event_versions``). So the command compares each such event with the
stored one before it sends it. The input is checked in *chunks*, and need not fit into memory.

A copy of a log also has the events that lost a race there. Each follows the line that took its
version, so it conflicts with the input itself, and not with what the broker had. It is sent, and
the aggregate ignores it, as in the original.

A read for each aggregate would be slow. While the log grows only by the command's own records, the
versions that it has seen remain valid, and an empty topic needs no reads at all. If the log has
grown by more, another writer may have won a race, so the chunk is compared again after it was sent.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from cursus.cli.input import InputRecord, LineRefusedError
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


class _Event(NamedTuple):
    line: int
    key: bytes
    version: int
    content: EventContent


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
        self._has_warned = False
        #: The last run of consecutive versions that the input has had for each aggregate.
        self._input_versions: dict[bytes, range] = {}

    def note_input(self, key: bytes, version: int) -> bool:
        """Remember the version of a line, and return whether an earlier line had it."""
        run = self._input_versions.get(key)
        if run is None or version > run.stop:
            self._input_versions[key] = range(version, version + 1)
        elif version == run.stop:
            self._input_versions[key] = range(run.start, version + 1)
        return run is not None and version in run

    async def has_other_records(self) -> bool:
        """Has another writer added records since the last call? If so, forget the versions."""
        end = sum(item.latest for item in await self._client.offsets(self.name))
        if end == self.expected_end:
            return False
        self.expected_end, self.versions, self._has_all_keys = end, {}, False
        return True

    async def read_stored(self, events: Iterable[_Event]) -> dict[_Place, EventContent]:
        """Return the stored events that have the versions of these."""
        wanted: dict[bytes, set[int]] = defaultdict(set)
        for _, key, version, _ in events:
            last = self.versions.get(key, 0 if self._has_all_keys else None)
            if version <= (_MAX_VERSION if last is None else last):
                wanted[key].add(version)
        stored: dict[_Place, EventContent] = {}
        unread = iter(wanted.items())

        async def read_next_aggregates() -> None:
            for key, versions in unread:
                try:
                    await self._read_aggregate(key, versions, stored)
                except _CANNOT_READ as error:
                    self._warn_once(str(error))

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
                self._warn_once(f"the broker no longer has version {first} of {_name(key)}")
            last = page.events[-1].aggregate_version if page.events else page.version
            versions = {it for it in versions if max(first, last) < it <= page.version}

    def _warn_once(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _warn_unchecked(self.name, reason)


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
            _, key, version, content = event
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
    """Checks the chunks of one run.

    Call :meth:`split`. For each part, call :meth:`prepare`, send the result, and :meth:`confirm`.
    With a ``renumbering``, an event that the broker already has is left out.
    """

    def __init__(self, client: Client, renumbering: Renumbering | None) -> None:
        self._client, self._renumbering = client, renumbering
        #: ``None`` stands for a topic that has no aggregates, or whose aggregates cannot be read.
        self._topics: dict[str, _Topic | None] = {}
        self._renumberers: dict[_Topic, _Renumberer] = {}
        #: The events of the last chunk that the broker did not have.
        self._new_events: dict[_Topic, list[_Event]] = {}
        #: The lines of the last chunk that have the key and the version of an earlier line.
        self._repeating_lines: set[int] = set()
        self._new_count = self._stored_count = self._ignored_count = 0

    async def split(
        self, chunk: Sequence[InputRecord | None], first_line: int
    ) -> list[Sequence[InputRecord | None]]:
        """Cut the chunk wherever an aggregate goes on after a repeated version.

        The broker refuses a batch in which a new version follows an event that has lost a race.
        """
        if self._renumbering is not None:  # that leaves out repeated versions
            return [chunk]
        by_topic = await self._find_events(dict(enumerate(chunk, first_line)))
        events = [(event, topic) for topic, its_events in by_topic.items() for event in its_events]
        self._repeating_lines.clear()
        repeated: set[tuple[_Topic, bytes]] = set()
        starts = [0]
        for (line, key, version, _), topic in sorted(events):
            if topic.note_input(key, version):
                self._repeating_lines.add(line)
                repeated.add((topic, key))
            elif (topic, key) in repeated:
                starts.append(line - first_line)
                repeated.clear()
        return [chunk[start:stop] for start, stop in pairwise([*starts, len(chunk)])]

    async def prepare(
        self, chunk: Iterable[InputRecord | None], first_line: int
    ) -> tuple[list[InputRecord | None], LineRefusedError | None]:
        """Return the lines to send, and the error of the line after them, if it has a conflict.

        A line that is left out becomes ``None``.
        """
        lines = dict(enumerate(chunk, first_line))
        stored: dict[_Topic, dict[_Place, EventContent]] = {}
        events: list[tuple[_Event, _Topic]] = []
        for topic, its_events in (await self._find_events(lines)).items():
            await topic.has_other_records()
            final = await self._renumber(topic, its_events, lines)
            stored[topic] = await topic.read_stored(final)
            events += ((event, topic) for event in final)
        conflict = None
        self._new_events = defaultdict(list)
        for event, topic in sorted(events):
            line, key, version, content = event
            other = stored[topic].get((key, version))
            if other is None:
                stored[topic][key, version] = content  # a later line can repeat the version
                topic.versions[key] = max(version, topic.versions.get(key, 0))
                self._new_events[topic].append(event)
            elif other == content:
                self._stored_count += 1
                if self._renumbering is not None:
                    lines[line] = None
            elif line in self._repeating_lines:
                self._ignored_count += 1
            else:
                text = f"{_describe_conflict(topic, event)}, so this line was not sent"
                conflict = LineRefusedError(f"{text}. {MERGE_EVENTS_ADVICE}")
                lines = {number: item for number, item in lines.items() if number < line}
                break
        for topic in stored:
            topic_names = (name for _, _, name, _, _ in filter(None, lines.values()))
            topic.expected_end += sum(name == topic.name for name in topic_names)
        return list(lines.values()), conflict

    async def _find_events(self, lines: _Lines) -> dict[_Topic, list[_Event]]:
        events = defaultdict(list)
        for line, item in lines.items():
            value, key, name, _, extras = item or (b"", b"", None, None, None)
            if not (key and name and extras and extras.aggregate_version > 0):
                continue
            if topic := await self._find_topic(name):
                content = value, extras.event_type, extras.schema_version or 1, extras.metadata
                events[topic].append(_Event(line, key, extras.aggregate_version, content))
        return events

    async def _renumber(self, topic: _Topic, events: list[_Event], lines: _Lines) -> list[_Event]:
        """Return the events with their final versions, and change their ``lines`` to match."""
        if (renumberer := self._renumberers.get(topic)) is None:
            return events
        renumbered = {event.line: event for event in await renumberer.renumber(events)}
        for line, key, _, _ in events:
            item, lines[line] = lines[line], None
            if line in renumbered:
                assert item is not None
                value, _, name, _, extras = item
                assert extras is not None
                extras = replace(extras, aggregate_version=renumbered[line].version)
                lines[line] = value, key, name, renumberer.look_up(key).partition, extras
        return list(renumbered.values())

    async def confirm(self) -> None:
        """Raise ``LineRefusedError`` if another writer has just taken a version."""
        for topic, events in self._new_events.items():
            if await topic.has_other_records():
                stored = await topic.read_stored(events)
                for event in events:
                    if stored.get((event.key, event.version), event.content) != event.content:
                        raise LineRefusedError(
                            f"{_describe_conflict(topic, event)}. Another writer was faster, so "
                            "the broker has stored this line, but the aggregate ignores it"
                        )
            self._new_count += len(events)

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
        topic = _Topic(self._client, name, definition.partitions)
        try:
            await topic.has_other_records()
        except _CANNOT_READ as error:
            _warn_unchecked(name, str(error))
            return None
        return topic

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


def _warn_unchecked(topic: str, reason: str) -> None:
    print_message(
        f"warning: events for {topic} are sent without a check of their versions, and an aggregate "
        f"ignores an event whose version is taken. The check has failed: {reason}"
    )


def _describe_conflict(topic: _Topic, event: _Event) -> str:
    aggregate = f"aggregate {_name(event.key)} of topic {topic.name}"
    return f"line {event.line}: {aggregate} has a different event with version {event.version}"


def _name(key: bytes) -> str:
    return safe_text(key.decode("utf-8", "surrogateescape"))
