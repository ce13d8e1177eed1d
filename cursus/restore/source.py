"""Read and check the files of a salvage, for ``cursus restore``.

A *salvage* is the directory that ``inspect-db salvage`` saves from damaged storage. It has a file
of JSON lines for each partition, and a report with the line count and checksum of each file. A
restore reads each file once to check it (:meth:`SavedLog.scan`), and again to send it. Restored
records are renumbered from 0, so each has an *old* and a *new* offset.

An operator may have edited the files. So there are three decoders, which give the same records::

    make_text_only_decoder    fastest: a whole block without Base64, in a file trusted as unedited
    _decode_unedited          a whole block, if it is formatted exactly as a salvage writes it
    LinesFile.__iter__        any valid lines, one by one; its errors name the line

Each takes over when the one above gives up. The checksum is known only at the end of a file, so the
first pass trusts the file. If the checksum then differs, the pass is repeated without that trust.

In an event-sourcing topic, the events with one key form an *aggregate*, and must have consecutive
versions. If version 3 is lost, the versions from 4 on are *held back* and not sent. Files are read
in blocks, so memory grows only with the number of aggregates.
"""

import asyncio
import hashlib
import os
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import compress, islice
from operator import attrgetter
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.formats.record import MAX_RECORD_BYTES, MAX_TEXT
from cursus.formats.recovery import jsonl, salvage_report
from cursus.formats.recovery.event_order import EventOrder, find_start_versions
from cursus.formats.recovery.jsonl import RecordLine, from_json_data
from cursus.formats.recovery.salvage_report import Report, Salvaged
from cursus.host.user_files import read_limited

#: Called with the name of a stage, and the number of records that it has just finished.
Progress = Callable[[str, int], None]
#: A block has about this size, or one longer line. It becomes one batch. Progress is reported
#: between blocks, and Ctrl-C takes effect there.
_BLOCK_BYTES: Final = 1 << 19
#: JSON needs at most six bytes for a byte of a record.
_LONGEST_LINE: Final = 7 * MAX_RECORD_BYTES
_SNAPSHOTS: Final = "snapshots"
#: The directories that are never sent, and what they hold.
_UNSENT_DIRECTORIES: Final = {
    "undecided": "records of aborted and undecided transactions",
    "conflicting": "records with the offset of another record",
    "doubtful": "records that may be wrong",
    "doubtful-snapshots": "snapshots that may be wrong",
}


def no_progress(_stage: str, _records: int) -> None:
    """Show no progress."""


class RestoreError(Exception):
    """The restore cannot begin or continue. Each argument is one reason."""


class Content(NamedTuple):
    """The fields of a record that a restore carries over."""

    value: bytes
    key: bytes
    event_type: bytes
    schema_version: int
    aggregate_version: int
    metadata: bytes


#: The fields of :class:`Content` by their kind.
TEXT_FIELDS: Final = ("value", "key", "event_type", "metadata")
NUMBER_FIELDS: Final = ("schema_version", "aggregate_version")
#: A :class:`Content` as an ordinary tuple, with the event type as the text that a consumer gets.
Row = tuple[bytes, bytes, str, int, int, bytes]


def digest_of(row: Row) -> str:
    """Return the SHA-256 of a record for ``positions.json``. Fields are length-prefixed."""
    value, key, event_type, schema, version, metadata = row
    type_bytes = event_type.encode("utf-8", "surrogateescape")
    parts = (value, key, type_bytes, b"%d" % schema, b"%d" % version, metadata)
    return hashlib.sha256(b"".join(b"%d:%b" % (len(part), part) for part in parts)).hexdigest()


class Block(NamedTuple):
    """Consecutive valid records, and their lines as a salvage writes them."""

    lines: list[RecordLine]
    text: bytes
    has_no_base64: bool = False

    def column(self, name: str) -> list[Any]:
        """One field of all lines."""
        return list(map(attrgetter(name), self.lines))

    def has_values(self, name: str) -> bool:
        """Is this field neither zero nor empty in some line?"""
        return any(map(attrgetter(name), self.lines))

    def byte_column(self, name: str) -> list[bytes]:
        """The bytes of a text field of all lines."""
        column = self.column(name)
        if not any(column):
            return [b""] * len(column)
        try:
            return list(map(str.encode, column))
        except TypeError:  # some values are in Base64
            return list(map(from_json_data, column))

    @property
    def offsets(self) -> list[int | None]:
        """The old offsets."""
        return self.column("offset")

    @property
    def rows(self) -> list[Row]:
        """The fields that a restore carries over."""
        values, keys, metadata = map(self.byte_column, ("value", "key", "metadata"))
        types = [item.decode("utf-8", "surrogateescape") for item in self.byte_column("event_type")]
        schemas, versions = map(self.column, ("schema_version", "aggregate_version"))
        return list(zip(values, keys, types, schemas, versions, metadata, strict=True))

    def admit_events(self, order: EventOrder) -> Iterator[bool]:
        """For each line, say whether its event continues its aggregate."""
        return map(order.admit, self.byte_column("key"), self.column("aggregate_version"))

    def with_lines(self, lines: Iterable[RecordLine]) -> Block:
        """Return a block with only these records. Its ``text`` is still that of the whole block."""
        return self._replace(lines=list(lines))


class LinesFile:
    """The records or the snapshots of one partition.

    ``count`` and ``sha256`` are from the report, and ``None`` if the report does not have them.

    ``key`` is the topic and partition that every line must name.
    """

    def __init__(
        self, path: Path, key: tuple[str, int], count: int | None, sha256: str | None
    ) -> None:
        self.path = path
        self._topic_partition = key
        self.count = count
        self._sha256 = sha256
        #: How the file differs from the report. :meth:`read_and_verify` sets this at the end of the
        #: file.
        self.change: str | None = None
        #: Does it have the bytes that the salvage wrote? This is assumed until a check refutes it.
        self.is_unedited = sha256 is not None

    def __iter__(self) -> Iterator[tuple[RecordLine, Content]]:
        if not self.path.exists():
            return
        for number, line in _read_lines(self.path):
            try:
                if (line.topic, line.partition) != self._topic_partition:
                    raise ValueError(
                        "it must name {} and partition {}".format(*self._topic_partition)
                    )
                yield line, _decode_content(line)
            except ValueError as error:
                raise RestoreError(f"{self.path}: line {number}: {error}") from None

    def read_and_verify(self) -> Iterator[tuple[RecordLine, Content]]:
        """Iterate, and compare the file with the report."""
        # The lines are encoded again, so that other line ends or encodings are no change.
        digest = hashlib.sha256()
        count = 0
        for item in self:
            digest.update(jsonl.encode(item[0]))
            count += 1
            yield item
        self._compare_with_report(count, digest.hexdigest())

    def read_blocks(self) -> Iterator[Block]:
        """The same records as ``iter(self)``, in blocks."""
        count = 0
        try:
            if self.path.is_file():
                decode_fast = (
                    jsonl.make_text_only_decoder(*self._topic_partition)
                    if self.is_unedited
                    else None
                )
                with self.path.open("rb") as file:
                    while text := _read_block(file):
                        block: Block | None
                        if decode_fast and (lines := decode_fast(text)):
                            block = Block(lines, text, has_no_base64=True)
                        elif (block := self._decode_unedited(text)) is None:
                            break
                        count += len(block.lines)
                        yield block
                    if not text:  # the end of the file
                        return
        except OSError as error:
            raise RestoreError(f"{self.path}: {error.strerror}") from error
        # Read the rest line by line.
        yield from _group_into_blocks(line for line, _ in islice(self, count, None))

    def read_and_verify_blocks(self) -> Iterator[Block]:
        """Like :meth:`read_blocks`, and compare the file with the report.

        If this clears ``is_unedited``, the result does not count, and the check must be repeated.
        """
        digest = hashlib.sha256()
        count = 0
        for block in self.read_blocks():
            digest.update(block.text)
            count += len(block.lines)
            yield block
        if self.is_unedited and digest.hexdigest() != self._sha256:
            self.is_unedited = False
        else:
            self._compare_with_report(count, digest.hexdigest())

    def _decode_unedited(self, text: bytes) -> Block | None:
        """Decode an unedited block. Return ``None`` if the line-by-line reader must take over."""
        lines = jsonl.decode_if_canonical(text)
        if not lines:
            return None
        if set(map(attrgetter("topic", "partition"), lines)) != {self._topic_partition}:
            return None
        block = Block(lines, text)
        try:
            longest_value, *longest_texts = (
                max(map(len, block.byte_column(name))) for name in TEXT_FIELDS
            )
            _require_sizes(max(longest_texts), longest_value)
            schemas, versions = map(block.column, NUMBER_FIELDS)
            for pick in (min, max):
                _require_versions(pick(schemas), pick(versions))
        except ValueError:
            return None
        return block

    def _compare_with_report(self, count: int, sha256: str) -> None:
        """Set ``change`` if the count or the checksum differs from the report."""
        if self.count is not None and count != self.count:
            state = f"has {format_quantity(count, 'line')}" if self.path.exists() else "is missing"
            self.change = f"{self.path} {state}, but the salvage wrote {self.count:,}"
        elif self._sha256 not in {None, sha256}:
            self.change = f"{self.path} has changed since the salvage wrote it"


def _read_block(file: BinaryIO) -> bytes:
    """Read about one block, up to the end of a line."""
    text = file.read(_BLOCK_BYTES)
    if end := text.rfind(b"\n") + 1:
        file.seek(end - len(text), os.SEEK_CUR)
        return text[:end]
    return text + file.readline(_LONGEST_LINE)


def _group_into_blocks(items: Iterable[RecordLine]) -> Iterator[Block]:
    lines: list[RecordLine] = []
    text = bytearray()
    for line in items:
        written = jsonl.encode(line)
        if lines and len(text) + len(written) > _BLOCK_BYTES:
            yield Block(lines, bytes(text))
            lines = []
            text = bytearray()
        lines.append(line)
        text += written
    if lines:
        yield Block(lines, bytes(text))


def _read_lines(path: Path) -> Iterator[tuple[int, RecordLine]]:
    try:
        if not path.is_file():
            raise ValueError("it is not a regular file")
        with path.open("rb") as file:
            pieces = iter(partial(file.readline, _LONGEST_LINE), b"")
            for number, line in enumerate(jsonl.read(pieces), 1):
                if line is not None:
                    yield number, line
    except OSError as error:
        raise RestoreError(f"{path}: {error.strerror}") from error
    except ValueError as error:
        raise RestoreError(f"{path}: {error}") from None


def _decode_content(line: RecordLine) -> Content:
    content = Content(
        from_json_data(line.value),
        from_json_data(line.key),
        from_json_data(line.event_type),
        line.schema_version,
        line.aggregate_version,
        from_json_data(line.metadata),
    )
    _require_sizes(
        max(map(len, (content.key, content.event_type, content.metadata))), len(content.value)
    )
    _require_versions(content.schema_version, content.aggregate_version)
    return content


def _require_sizes(text: int, value: int) -> None:
    """Raise ``ValueError`` if the length of a text field or of the value is too large."""
    if text > MAX_TEXT or value > MAX_RECORD_BYTES:
        raise ValueError("a field is too long for a record")


def _require_versions(schema: int, aggregate: int) -> None:
    if not (0 <= schema < 1 << 32 and 0 <= aggregate < 1 << 64):
        raise ValueError("a version is out of range")


@dataclass
class SavedLog:
    """One saved partition. :meth:`scan` sets the fields after ``start_versions``."""

    topic: str
    partition: int
    file: LinesFile
    snapshot_file: LinesFile
    report_entry: Salvaged | None = None
    #: Does the topic use event sourcing? The planner sets this before the scan.
    is_event_sourced: bool = False
    #: The version of each aggregate whose earlier events a snapshot replaces. The planner sets
    #: this before the scan, if the broker's log can begin above offset 0.
    start_versions: dict[bytes, int] = field(default_factory=dict)
    #: The number of records to send.
    record_count: int = 0
    #: The digest of the last of them.
    last_digest: str = ""
    #: The new offset for each old committed offset.
    new_offsets: dict[int, int] = field(default_factory=dict)
    #: The number of events that follow a missing version, and that version, by aggregate.
    held_back: dict[bytes, tuple[int, int]] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.topic} partition {self.partition}"

    @property
    def first_offset(self) -> int:
        """The new offset of the first record. Only above 0 may an aggregate lack first events."""
        return 1 if self.start_versions else 0

    @property
    def end_offset(self) -> int:
        """The new offset after the last record."""
        return self.first_offset + self.record_count

    def find_start_versions(self, snapshots: Mapping[bytes, int]) -> dict[bytes, int]:
        """Return where the aggregates begin, given the version of each one's last snapshot."""
        events = (
            event
            for block in self.file.read_blocks()
            for event in zip(
                block.byte_column("key"), block.column("aggregate_version"), strict=True
            )
        )
        return find_start_versions(events, snapshots)

    def read_sendable_blocks(self) -> Iterator[Block]:
        """The records to send, in batches."""
        blocks = self.file.read_blocks()
        order = EventOrder(self.start_versions)
        return self._filter_sendable(blocks, order) if self.held_back else blocks

    def select_sendable(self, values: Iterator[int]) -> Iterator[int]:
        """Of a value for each line of the file, keep those of the records to send."""
        order = EventOrder(self.start_versions)
        is_sendable = (it for block in self.file.read_blocks() for it in block.admit_events(order))
        return compress(values, is_sendable) if self.held_back else values

    def _filter_sendable(self, blocks: Iterable[Block], order: EventOrder) -> Iterator[Block]:
        """Omit the events after a missing version."""
        for block in blocks:
            if self.is_event_sourced:
                block = block.with_lines(compress(block.lines, block.admit_events(order)))
            yield block

    async def scan(self, committed: Collection[int], progress: Progress) -> dict[bytes, int]:
        """Check and count the records, and find the new offset for each ``committed`` offset.

        Returns the version that each aggregate will have.
        """
        order = EventOrder(self.start_versions)
        seemed_unedited = self.file.is_unedited
        untranslated = sorted(set(committed), reverse=True)
        end = self.first_offset
        for block in self._filter_sendable(self.file.read_and_verify_blocks(), order):
            if untranslated and block.lines:
                self._translate_offsets(untranslated, block.offsets, first_new_offset=end)
            end += len(block.lines)
            if block.lines:
                self.last_digest = digest_of(block.with_lines(block.lines[-1:]).rows[0])
            progress("checking", len(block.lines))
            await asyncio.sleep(0)
        # The checksum has revealed an edit, so scan again with all checks.
        if seemed_unedited and not self.file.is_unedited:
            return await self.scan(committed, no_progress)
        self.record_count = end - self.first_offset
        self.held_back = order.held_back
        self.new_offsets.update(dict.fromkeys(untranslated, end))
        if self.report_entry is not None and not self.report_entry.complete:
            # The last records may come from the transaction journal instead of the log. If the log
            # has lost its end, a committed offset can seem to be past them, although the group has
            # read other records at those offsets. So no group may start after the first of them.
            readable_end = max(end - self.report_entry.from_journal, self.first_offset)
            self.new_offsets = {
                old: min(new, readable_end) for old, new in self.new_offsets.items()
            }
        return order.versions

    def _translate_offsets(
        self, untranslated: list[int], old_offsets: list[int | None], first_new_offset: int
    ) -> None:
        """Map each committed offset that a block reaches to the first record at or after it.

        For example, if the first block has the old offsets 5, 6 and 9, the committed offset 7
        becomes 2. ``untranslated`` is in descending order, and each translated offset is popped.
        """
        if None not in old_offsets and max(filter(None, old_offsets), default=0) < untranslated[-1]:
            return
        for new, old in enumerate(old_offsets, first_new_offset):
            # A record without an old offset may be unread, so all remaining groups resume at it.
            while untranslated and (old is None or old >= untranslated[-1]):
                self.new_offsets[untranslated.pop()] = new

    def begins_with_event(self) -> bool:
        """Is the first record the first event of an aggregate?"""
        first = next((content for _, content in self.file), None)
        return first is not None and bool(first.key) and first.aggregate_version == 1


class Salvage:
    """A directory that ``inspect-db salvage`` wrote. Raises :class:`RestoreError`.

    ``report`` is ``None`` if the directory has no report. ``notes`` list the files that are not
    sent. ``is_complete`` is true if the report shows that nothing of its topics is missing.
    ``has_all_records`` says the same, but disregards the consumer offsets.
    """

    def __init__(self, directory: str | Path) -> None:
        self.directory = Path(directory)
        self.notes: list[str] = []
        self.is_complete = self.has_all_records = False
        try:
            self.report = self._read_report()
            files = [
                *self.directory.glob("[!.]*.jsonl"),
                *self.directory.glob(f"{_SNAPSHOTS}/[!.]*.jsonl"),
            ]
            self.logs = (
                self._logs_from_report(self.report, files)
                if self.report
                else self._logs_from_files(sorted(files))
            )
            for subdirectory, what in _UNSENT_DIRECTORIES.items():
                if any(self.directory.glob(f"{subdirectory}/*.jsonl")):
                    self.notes.append(f"not sent: {what}, in {self.directory / subdirectory}")
        except OSError as error:
            raise RestoreError(f"{error.filename}: {error.strerror}") from error
        seen: dict[tuple[str, int], SavedLog] = {}
        for log in self.logs:
            if (first := seen.setdefault((log.topic, log.partition), log)) is not log:
                raise RestoreError(f"both {first.file.path} and {log.file.path} hold {log}")

    def _read_report(self) -> Report | None:
        directory = self.directory
        if directory.is_file():
            raise RestoreError(f"{directory} is a file; pass the unpacked directory of a salvage")
        names = {path.name for path in directory.iterdir()}
        if salvage_report.FILE_NAME in names:
            path = directory / salvage_report.FILE_NAME
            try:
                if not path.is_file():
                    raise ValueError("it is not a regular file")
                report = salvage_report.decode(read_limited(path))
            except ValueError as error:
                raise RestoreError(f"{path}: {error}") from None
            if report.only_left_out:
                raise RestoreError(
                    f"{directory} has only the records that a rebuilt log directory lacks. To save "
                    "all records for a restore, run `inspect-db salvage LOG_DIR -o SALVAGE_DIR`"
                )
            return report
        # After a broker has run on a backup, it has a lock file and is an ordinary log directory.
        if layout.CHECKSUM_LIST in names and layout.LOG_DIR_LOCK not in names:
            backup = quote(str(directory))
            raise RestoreError(
                f"{directory} is a backup. To restore it, stop the broker and run "
                f"`cursus replace --log-dir LOG_DIR --with {backup} --archive ARCHIVE`. "
                f"To restore only one topic, first run "
                f"`inspect-db salvage {backup} --topic TOPIC -o SALVAGE_DIR`."
            )
        if names & {layout.MANIFEST, layout.INTERNAL_TOPIC}:
            raise RestoreError(
                f"{directory} is a log directory. To install it as it is, use `cursus replace`. "
                "To send its records to a broker, which renumbers them, first save them with "
                "`inspect-db salvage`."
            )
        if any(directory.glob("*.unfinished")) or any(directory.glob("*/*.unfinished")):
            raise RestoreError(
                f"the salvage in {directory} was interrupted; "
                "remove it, and run inspect-db salvage again"
            )
        return None

    def _logs_from_report(self, report: Report, files: list[Path]) -> list[SavedLog]:
        """Return the partitions that the report lists, and set ``is_complete``."""
        logs = []
        for item in report.partitions:
            if Path(item.file).name != item.file or "\0" in item.file:
                raise RestoreError(f"the report names {item.file}, which is not a file name")
            key = (item.topic, item.partition)
            records = LinesFile(self.directory / item.file, key, item.records, item.sha256)
            snapshots = LinesFile(
                self.directory / _SNAPSHOTS / item.file, key, item.snapshots, item.snapshots_sha256
            )
            logs.append(SavedLog(*key, records, snapshots, item))
        known = {file.path for log in logs for file in (log.file, log.snapshot_file)}
        for path in sorted(set(files) - known):
            self.notes.append(f"not sent: {path}, because the salvage did not write this file")
        counts = Counter(log.topic for log in logs)
        declared = {item.topic: item.definition for item in report.topics}
        self.has_all_records = (
            report.complete
            and not self.notes
            # Every topic has a definition, and as many saved partitions as that declares.
            and counts == {name: item and item.partitions for name, item in declared.items()}
        )
        self.is_complete = self.has_all_records and report.has_all_positions
        return logs

    def _logs_from_files(self, files: list[Path]) -> list[SavedLog]:
        """Find the partitions of a salvage that has no report.

        The topic comes from the first line of each file, because a file name can be a digest.
        """
        logs: dict[str, SavedLog] = {}
        for path in files:
            number, line = next(_read_lines(path), (0, None))
            if line is None:
                raise RestoreError(f"{path} is empty, but a salvage writes no empty files")
            if line.topic is None or line.partition is None:
                raise RestoreError(f"{path}: line {number}: it must name its topic and partition")
            key = (line.topic, line.partition)
            records, snapshots = (
                LinesFile(self.directory / subdirectory / path.name, key, count=None, sha256=None)
                for subdirectory in ("", _SNAPSHOTS)
            )
            logs.setdefault(path.name, SavedLog(*key, records, snapshots))
        if not logs:
            inner = next(self.directory.glob(f"*/{salvage_report.FILE_NAME}"), None)
            hint = f"; there is one in {inner.parent}" if inner else ""
            raise RestoreError(f"{self.directory} is not a salvage: it has no records{hint}")
        return list(logs.values())
