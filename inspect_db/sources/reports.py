"""Decode saved JSON reports of ``cursus-storage``, for an inspection without the log directory.

There are four reports. The members of a file, not its name, say which one it is::

    inventory          "manifest_present" and "topics"   all topics, segments and consumer records
    consumer records   "records"                         the records of ``__consumer_offsets``
    orphans            "topics" alone                    topics that the manifest does not declare
    backup validation  "ready" and "inventory"           an inventory, and the tool's own verdict

Each can also list ``problems``. Unknown members are ignored, because later releases add some.

If the user names a directory, :func:`is_report` selects the files to read, and
:func:`explain_unread` gives a warning for skipped files that may be broken reports.
:func:`read_reports` then merges the reports. Where they overlap, they must agree.

Source: docs/spec/manifest.md, sections 8.2 and 8.6 to 8.8.
"""

import json
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from cursus import layout
from cursus.evidence.fs.files import open_file
from cursus.evidence.fs.location import Location
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json import user_json
from cursus.formats.utf8 import NOT_UTF8
from inspect_db.failure import Failure
from inspect_db.sources.file_types import detect_file_type

MAX_BYTES: Final = 512 << 20
#: Larger reports are decoded with less memory, but their errors have no line numbers.
_MAX_BYTES_WITH_LINE_NUMBERS: Final = 8 << 20
#: The usual names of the reports. The runbook gives the first three.
NAMES: Final = ("inventory.json", "consumer-records.json", "orphans.json", "backup-validate.json")
#: Byte order marks and whitespace in any Unicode encoding.
_BLANK: Final = b"\xef\xbb\xbf\xff\xfe\0 \r\n"
_DESCRIPTION: Final = "a report of `cursus-storage`"
_REPORT_START: Final = re.compile(
    r'\{\s*"(manifest_present|consumer_metadata_records|records|topics|problems|ready)"'
)

_SURROGATE: Final = re.compile("[\ud800-\udfff]")

_Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Signed = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
#: msgspec has no upper bound above 2**63-1, so :class:`_ValidatedStruct` tests it.
_Unsigned = Annotated[int, Meta(ge=0)]
_State = Literal["active", "deleted"]


class _ValidatedStruct(Struct, frozen=True, omit_defaults=True):
    """A struct that rejects numbers above 64 bits and strings with surrogates."""

    def __post_init__(self) -> None:
        for value in msgspec.structs.astuple(self):
            if isinstance(value, int) and value >= 2**64:
                raise ValueError("a number has more than 64 bits")
            if isinstance(value, str) and _SURROGATE.search(value):
                raise ValueError("a string is not valid Unicode")


class Segment(_ValidatedStruct, frozen=True):
    base_offset: _Unsigned
    path: str
    size: _Count
    modified_unix_nano: _Signed
    state: _State
    active: bool
    first_offset: _Unsigned
    last_offset: _Unsigned
    record_count: Annotated[int, Meta(ge=0, le=2**40)]


class Partition(_ValidatedStruct, frozen=True, kw_only=True):
    id: _Count
    segments: tuple[Segment, ...] | None
    deleted_segments: tuple[Segment, ...] | None = None
    log_start: _Unsigned
    log_end: _Unsigned
    hwm: _Unsigned | None

    @property
    def all_segments(self) -> tuple[Segment, ...]:
        """The live segments, and then the deleted ones."""
        return (*(self.segments or ()), *(self.deleted_segments or ()))


class Topic(Struct, frozen=True):
    name: str
    partitions: tuple[Partition, ...] | None

    def __post_init__(self) -> None:
        _require_unique("partition", [item.id for item in self.partitions or ()])


class Offset(_ValidatedStruct, frozen=True):
    partition: _Signed
    offset: _Unsigned


class InitialOffsets(_ValidatedStruct, frozen=True):
    topic: str
    revision: _Unsigned
    offsets: tuple[Offset, ...] | None


class Record(_ValidatedStruct, frozen=True):
    """A record of ``__consumer_offsets``, without its time, key and position."""

    segment_state: _State
    log_partition: _Count
    segment_base: _Unsigned
    record_offset: _Unsigned
    record_type: str
    version: _Signed
    group: str = ""
    topic: str = ""
    partition_count: _Signed = 0
    lifecycle_epoch: _Unsigned = 0
    snapshot_revision: _Unsigned = 0
    offsets: tuple[Offset, ...] | None = None
    initial_offsets: tuple[InitialOffsets, ...] | None = None


class Problem(_ValidatedStruct, frozen=True):
    path: str
    message: str


class _CheckedFile(Struct, frozen=True):
    present: bool = True


class _Document(Struct, frozen=True, omit_defaults=True):
    """The members of all reports."""

    manifest_present: bool | UnsetType = UNSET
    manifest_topics: tuple[str, ...] | None = None
    topics: tuple[Topic, ...] | UnsetType = UNSET
    consumer_metadata_records: tuple[Record, ...] | None = None
    records: tuple[Record, ...] | UnsetType = UNSET
    problems: tuple[Problem, ...] | None = None
    ready: bool | None = None
    inventory: _Document | None = None
    transaction_journal: _CheckedFile | None = None
    transaction_manifest: _CheckedFile | None = None

    def __post_init__(self) -> None:
        topics = self.topics or ()
        names = [topic.name for topic in topics]
        _require_unique("topic", names)
        for name in (*names, *(self.manifest_topics or ())):
            if not layout.is_topic_name(name):
                raise ValueError(f'"{name[:100]}" is not a valid topic name')
        partitions = (item for topic in topics for item in topic.partitions or ())
        _require_unique("segment", [item.path for part in partitions for item in part.all_segments])


def _require_unique(what: str, names: Sequence[object]) -> None:
    for name, times in Counter(names).most_common(1):
        if times > 1:
            raise ValueError(f"{what} {name} is listed {times} times")


@dataclass(frozen=True, slots=True)
class Reports:
    """The combined content of the reports. ``None`` means that no report has the value.

    ``inventory`` is the inventory report, formatted as ``cursus-storage`` prints it. ``topics`` is
    complete only with an inventory; otherwise it has only the orphans. ``declared`` lists the
    topics of the manifest, and is also ``None`` if the log directory has no manifest.

    ``is_rejected_backup`` means that ``backup validate`` has failed. ``absent_files`` has the files
    of the transaction journal that it did not find.
    """

    names: tuple[str, ...]
    inventory: bytes | None
    declared: tuple[str, ...] | None
    topics: tuple[Topic, ...] | None
    records: tuple[Record, ...] | None
    problems: tuple[Problem, ...]
    is_rejected_backup: bool
    absent_files: tuple[str, ...]

    @property
    def has_inventory(self) -> bool:
        """Are all topics listed?"""
        return self.inventory is not None

    def partitions(self) -> Iterator[tuple[str, Partition]]:
        """Yield each listed partition, with the name of its topic."""
        for topic in self.topics or ():
            for partition in topic.partitions or ():
                yield topic.name, partition


def is_report(file: Location) -> bool:
    """Is this file, which was found in a directory, meant as a report?

    A redirection leaves an empty file if ``cursus-storage`` fails. Such a file is no report.
    """
    name = os.path.basename(file.name).lower()
    try:
        text = _read_beginning(file)
        if name in NAMES:
            return bool(text)
        match = _REPORT_START.match(text)
        if match is None:
            return False
        if match[1] != "manifest_present":  # only an inventory has this key
            _read_document(file)  # raises if the file is no report
        return True
    except OSError:
        return name in NAMES
    except Failure:
        return False  # other files can also begin with "topics"; see :func:`explain_unread`


def explain_unread(file: Location) -> str | None:
    """Return a warning for a file that :func:`is_report` has rejected, with its name and the cause.

    The result is ``None`` if nothing suggests that the file is or contains a report.
    """
    try:
        text = _read_beginning(file)
        # A report can follow the output of a shell or of kubectl.
        if text[:1] in {"", "{"} or _REPORT_START.search(text):
            _read_document(file)  # if this fails, its error is the explanation
            return f"{file.name}: it does not begin like a report. Name the file itself"
        if detect_file_type(file.path) is not None:
            return f"{file.name}: it is an archive or a database"
    except OSError as error:
        return f"{file.name}: {error.strerror}" if os.path.isfile(file.path) else None
    except Failure as error:
        return str(error)
    return None


def _read_beginning(file: Location) -> str:
    """Return the first characters of a file, as ``json.loads`` would decode them."""
    with open_file(file.path) as source:
        head = source.pread(1024, 0)
    return head.decode(json.detect_encoding(head), "replace").strip()


def read_reports(files: Sequence[Location]) -> Reports:
    """Read reports of one log directory. Raises :class:`Failure`, also if they disagree."""
    first_seen: dict[str, tuple[str, object]] = {}

    def require_same[T](subject: str, name: str, value: T) -> T:
        """Return ``value``, or raise if an earlier report had another value for ``subject``."""
        first_file, first_value = first_seen.setdefault(subject, (name, value))
        if first_value != value:
            raise Failure(
                f"{first_file} and {name} list different {subject}, so they show different log "
                "directories or moments. Name one of them; an inventory contains the other reports"
            )
        return value

    inventory: _Document | None = None
    topics = records = None
    problems: tuple[Problem, ...] = ()
    validation = _Document()
    for file in files:
        name, document = file.name, _read_document(file)
        if document.inventory is not None:
            validation = require_same("results of `backup validate`", name, document)
            document = document.inventory
        problems = require_same("problems", name, document.problems or ())
        if document.manifest_present is not UNSET:  # an inventory, which includes the next two
            inventory = require_same("contents", name, document)
            topics = document.topics or ()
            records = require_same(
                "consumer records", name, document.consumer_metadata_records or ()
            )
            declared = set(document.manifest_topics or ())
            require_same(
                "orphans", name, tuple(item for item in topics if item.name not in declared)
            )
        elif document.records is not UNSET:
            records = require_same("consumer records", name, document.records)
        else:
            orphans = require_same("orphans", name, document.topics or ())
            if inventory is None:
                topics = orphans
    manifest_topics = None
    if inventory and inventory.manifest_present:
        manifest_topics = inventory.manifest_topics or ()
    checked_files = {
        layout.JOURNAL: validation.transaction_journal,
        layout.JOURNAL_MANIFEST: validation.transaction_manifest,
    }
    return Reports(
        names=tuple(item.name for item in files),
        inventory=_format_inventory(inventory) if inventory else None,
        declared=manifest_topics,
        topics=topics,
        records=records,
        problems=problems,
        is_rejected_backup=validation.ready is False,
        absent_files=tuple(path for path, it in checked_files.items() if it and not it.present),
    )


def _format_inventory(inventory: _Document) -> bytes:
    compact = canonical_json.try_compact_fast(inventory)
    assert compact is not None  # the types admit neither surrogates nor larger numbers
    return msgspec.json.format(compact, indent=2) + b"\n"


def _decode_document(data: bytes) -> _Document:
    if len(data) <= _MAX_BYTES_WITH_LINE_NUMBERS:
        return user_json.decode(data, _Document, _DESCRIPTION)
    try:
        return msgspec.json.decode(data.decode(json.detect_encoding(data)), type=_Document)
    except UnicodeDecodeError:
        raise ValueError(NOT_UTF8) from None
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(f"not {_DESCRIPTION}: {error}") from None


def _read_document(file: Location) -> _Document:
    try:
        with open_file(os.path.realpath(file.path)) as source:
            if source.size > MAX_BYTES:
                raise ValueError(f"a report can have at most {MAX_BYTES >> 20} MiB")
            data = source.pread(source.size, 0)
        if not data.strip(_BLANK):
            raise ValueError(
                "the file is empty. `cursus-storage` prints no report if it fails; ask for its "
                "error message, or for the log directory"
            )
        if data[:200].translate(None, _BLANK).removeprefix(b"[").startswith(b'{"path":'):
            raise ValueError(
                "this is a list of files from `inspect-db inventory`, not an inventory.json. Pass "
                "the log directory, or the output of "
                "`cursus-storage manifest inspect --log-dir LOG_DIR`"
            )
        document = _decode_document(data)
    except (OSError, ValueError) as error:
        raise Failure(f"{file.name}: {getattr(error, 'strerror', None) or error}") from None
    content = document.inventory or document
    has_topics = content.topics is not UNSET
    has_records = content.records is not UNSET
    is_inventory = content.manifest_present is not UNSET
    # An inventory has "topics" too, and keeps its records under another name than "records".
    if has_topics == has_records or (is_inventory and not has_topics):
        raise Failure(f'{file.name}: not {_DESCRIPTION}: a report has either "topics" or "records"')
    return document
