"""Encode the history of operations: what operators did to a log directory, and when.

The file has one JSON object in ASCII on each line, from the oldest::

    {"at":"2027-01-05T09:30:00.123456Z","kind":"topic_changed","topic":"orders","epoch":1,
     "revision":2,"old":{"retention_hours":168},"new":{"retention_hours":1},
     "by":{"principal":"ada","address":"10.0.0.7"}}

The lines of restores, rebuilds and recoveries are an older format, which ``restore_history`` has.

The file only informs. Nothing is deleted, allowed or refused because of an operation in it, and no
path in it is ever opened. A line that cannot be decoded is skipped. Lines can be missing too: a
failed write fails no operation, and upstream Cursus writes none.

Source: docs/spec/segments.md, section 27.
"""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal

import msgspec

#: A writer keeps the file below this size, and readers ignore the rest of a longer one.
MAX_BYTES: Final = 8 << 20
#: Matches the line of a restore, a rebuild or a recovery. In a string, quotes would be escaped.
RESTORE_LINE: Final = re.compile(rb'"restored_at"\s*:')
#: What remains of each class of lines when the file is full. So no class pushes out another.
_BYTES_BY_CLASS: Final = (
    (RESTORE_LINE, 1 << 20),
    (re.compile(rb'"kind"\s*:\s*"(?:repair|records_kept|orphan_archived)"'), 1 << 20),
    (re.compile(rb'"kind"\s*:\s*"group_moved"'), 1 << 20),
    (re.compile(rb'"kind"\s*:\s*"offsets_reset"'), 1 << 20),  # any consumer can send these
    (re.compile(rb""), 3 << 20),  # topics, deleted groups, and lines that cannot be decoded
)
#: A longer line loses its values, so that it cannot fill the room of its class.
_MAX_LINE_BYTES: Final = 1 << 19
_TIME: Final = re.compile(rb'"(?:restored_)?at"\s*:\s*"([-0-9]{10}T[0-9:.]+)Z"')
DECODING_ERRORS: Final = (ValueError, OverflowError, RecursionError, msgspec.ValidationError)

Time = Annotated[datetime, msgspec.Meta(tz=True)]
_Count = Annotated[int, msgspec.Meta(ge=0)]
Kind = Literal[
    "topic_created",
    "topic_changed",
    "topic_truncated",
    "topic_deleted",
    "group_deleted",
    "offsets_reset",
    "group_moved",
    "repair",
    "records_kept",
    "orphan_archived",
    "forgotten",
]


class Actor(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Who asked for an operation.

    A request to a broker has the client's ``address``, and its ``principal`` after a login. A
    command or a program that opens the files has its Unix ``account``, and under ``sudo`` also the
    ``sudo_user`` who started it.
    """

    principal: str | None = None
    address: str | None = None
    account: str | None = None
    sudo_user: str | None = None


class Operation(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line, which is written after the operation has taken effect.

    ``epoch`` and ``revision`` are those of the topic after the operation, or before its deletion.
    A step in them that no line explains shows that lines are missing. With a ``group``, ``epoch``
    is that of the group, and ``revision`` that of the commit that a reset has made.

    For a topic, ``old`` and ``new`` have settings by name. For a group, they have offsets by
    partition. The specification lists the ``details`` of each kind.
    """

    at: Time
    kind: Kind
    topic: str | None = None
    partition: _Count | None = None
    group: str | None = None
    epoch: _Count | None = None
    revision: _Count | None = None
    old: dict[str, Any] | None = None
    new: dict[str, Any] | None = None
    details: dict[str, Any] | None = None
    by: Actor = Actor()

    def __post_init__(self) -> None:
        self.at.astimezone(UTC)  # overflows in the years 1 and 9999


def encode(operations: Iterable[Operation]) -> bytes:
    """Return the lines of these operations."""
    return b"".join(map(_encode_line, operations))


def _encode_line(operation: Operation) -> bytes:
    line = json.dumps(msgspec.to_builtins(operation), separators=(",", ":"))
    if len(line) > _MAX_LINE_BYTES and operation.details != (mark := {"too_long": True}):
        return _encode_line(msgspec.structs.replace(operation, old=None, new=None, details=mark))
    return f"{line}\n".encode()


def decode(data: bytes) -> Iterator[tuple[int, Operation]]:
    """Yield the position of each line in the file, and its operation, from the oldest."""
    for position, line in split_lines(data):
        with suppress(*DECODING_ERRORS):
            yield position, msgspec.convert(json.loads(line), Operation)


def split_lines(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield each line with its position."""
    position = 0
    for line in data.splitlines(keepends=True):
        yield position, line
        position += len(line)


def extend(data: bytes, lines: bytes) -> bytes:
    """Return the content of the file with more lines.

    If that is too long, each class of lines loses its oldest. A first line of the kind
    ``forgotten`` then has the latest time of all that was dropped.
    """
    data += lines if data.endswith(b"\n") or not data else b"\n" + lines
    if len(data) <= MAX_BYTES:
        return data
    room = dict(_BYTES_BY_CLASS)
    kept: list[bytes] = []
    times: list[bytes] = []
    for line in reversed(data.splitlines(keepends=True)):
        line_class = next(it for it in room if it.search(line))
        room[line_class] -= len(line)
        if room[line_class] >= 0:
            kept.append(line)
        else:
            times += _TIME.findall(line)
    mark = b'{"at":"%bZ","kind":"forgotten"}\n' % max(times) if times else b""
    return mark + b"".join(reversed(kept))
