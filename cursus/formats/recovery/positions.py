"""Read and write ``positions.json``, which has the consumer offsets in a restored broker.

``cursus restore`` renumbers records, and so does a translation by ``inspect-db recover``. They
write the new offset of each group's next record to this file.

::

    {"version": 1, "positions": [
      {"group": "billing", "topic": "payments", "partition": 0, "offset": 2907, "old_offset": 2929}
    ], "last_records": [
      {"topic": "payments", "partition": 0, "offset": 3107, "sha256": "9f86…"}
    ]}

``cursus offset reset --from`` reads the file, and commits each ``offset`` on the new broker.
``old_offset`` only tells the operator what the group had committed on the old broker. If some
groups have no positions, the field ``unknown`` has the reason for each of them.

``last_records`` ties the file to one recovery. It has the last record that the restore has sent to
each partition; :func:`cursus.restore.source.digest_of` defines the digest. A stored file may
lack this field.

``positions.json`` has only *exact* positions: those that are provably a group's last commit. If
that commit is lost, an earlier one may survive, for example in a backup. It goes into a *dated*
file of the same format, such as ``positions-2026-09-15.json``. A group that starts there reads
some records twice, but skips none.

Both commands commit the exact positions themselves by default. Such a position also has the field
``committed``. The file of a recovery that has kept all offsets has no positions, and says so with
``keeps_offsets``.
"""

import json
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, Final, Literal

import msgspec

from cursus.console.name_lists import format_names
from cursus.formats.json import user_json

FILE_NAME: Final = "positions.json"
#: The file with both the exact and the dated positions, if there are both.
ALL_NAME: Final = "positions-all.json"
#: The content of the file after a recovery that has kept all offsets.
NOTHING_TO_RESTORE: Final = b'{"version": 1, "positions": [], "keeps_offsets": true}\n'
#: The file with commits that may be from before a truncation or deletion of their topic, and the
#: warning that must go with it.
UNPROVEN_NAME: Final = "unproven-positions.json"
UNPROVEN_RISK: Final = (
    "skips records permanently if the topic was truncated or created again since, or if its files "
    "are from before a truncation"
)

#: The comma that remains when an operator deletes the last line of a list. It cannot be inside a
#: string, which has no line ends.
_TRAILING_COMMA: Final = re.compile(rb",(?=[ \t]*+[\r\n]\s*+[]}])")

_Number = Annotated[int, msgspec.Meta(ge=0)]


class Position(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The next offset that a group reads from one partition."""

    group: str
    topic: str
    partition: _Number
    offset: _Number
    old_offset: int | None = None
    #: What the command that wrote the file has committed. An operator may have edited ``offset``.
    committed: _Number | None = None

    @property
    def is_pending(self) -> bool:
        """Would committing this position still move its group?"""
        return self.offset > (self.committed or 0)


class LastRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The offset and the digest of the last record that a restore has sent to one partition."""

    topic: str
    partition: _Number
    offset: _Number
    sha256: str


class Positions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    version: Literal[1]
    positions: tuple[Position, ...]
    unknown: dict[str, str] = {}
    last_records: tuple[LastRecord, ...] | None = None
    keeps_offsets: bool = False


def format_dated_file_name(date: str) -> str:
    """The name of the file with the earlier positions of groups that have no exact ones."""
    # Keep only characters that are safe in a file name, and only the length of YYYY-MM-DD.
    return f"positions-{re.sub('[^0-9a-z-]', '', date)[:10]}.json"


def format_new_records_warning(
    topics: Collection[str],
    remedy: str = "first remove the topic's lines from the file, and all its groups read it again",
) -> str:
    """Return the warning for ``topics`` whose logs have lost their last records.

    Suppose that a group had committed offset 100, and the log then lost everything from 90 on. New
    records reuse the offsets 90 to 99, and a group that continues at 100 never reads them.
    """
    which = "it" if len(topics) == 1 else "one of them"
    return (
        f"Groups had read beyond the end of {format_names(topics)}. "
        "If producers may have written to "
        f"{which} since the loss, these offsets skip the new records. In that case, {remedy}"
    )


def encode(
    positions: Iterable[Position],
    last_records: Iterable[LastRecord],
    unknown: Mapping[str, str] | None = None,
) -> bytes:
    """Encode the file with one position per line, so that an operator can search and edit it."""
    members = (
        f'"positions": {_format_array(positions)}, "last_records": {_format_array(last_records)}'
    )
    if unknown:
        members += f', "unknown": {json.dumps(unknown, ensure_ascii=False, indent=2)}'
    return f'{{"version": 1, {members}}}\n'.encode("utf-8", "backslashreplace")


def _format_array(items: Iterable[msgspec.Struct]) -> str:
    lines = (f"\n  {json.dumps(msgspec.to_builtins(item), ensure_ascii=False)}" for item in items)
    return f"[{','.join(lines)}\n]"


def decode(data: bytes) -> Positions:
    """Decode a file from which an operator may have deleted lines. Raises ``ValueError``."""
    content = user_json.decode(_TRAILING_COMMA.sub(b" ", data), Positions, "a file of positions")
    by_partition: dict[tuple[str, str, int], Position] = {}
    for item in content.positions:
        first = by_partition.setdefault((item.group, item.topic, item.partition), item)
        if first.offset != item.offset:
            raise ValueError(
                f"group {item.group} has two offsets for {item.topic} partition {item.partition}"
            )
    return msgspec.structs.replace(content, positions=tuple(by_partition.values()))
