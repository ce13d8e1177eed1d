"""Encode the *start record* of a partition, which says why its log does not begin at offset 0.

``partition_<p>.start`` has one line of JSON, and then its CRC32C as eight hexadecimal digits::

    {"version":1,"lifecycle_epoch":1,"removals":[{"first":0,"end":20,"cause":"retention",
    "removed_at":"2030-01-30T03:00:00Z","limit":"retention_hours=24"}]}
    5d1c07aa

The removals cover all offsets below the recorded start, in order. The checksum is there because one
changed digit would invent a loss, or hide one. Upstream Cursus has no such file.
"""

from collections.abc import Iterable
from datetime import datetime
from itertools import pairwise
from typing import Annotated, Final, Literal

import msgspec

from cursus.formats.crc32c import crc32c

#: Enough for thousands of removals. A longer file is invalid.
MAX_BYTES: Final = 1 << 20
#: Beyond this number of removals, the oldest ones by retention are merged.
_MAX_REMOVALS: Final = 32
#: ``lost`` offsets were gone before retention reached them, and a rebuild accepts that as final.
#: ``unknown`` ones were gone before the first record, as in the storage of an earlier release.
Cause = Literal["retention", "lost", "accepted_loss", "unknown"]


class Removal(msgspec.Struct, frozen=True, omit_defaults=True):
    """The offsets from ``first`` to before ``end``, which are gone for one cause.

    For retention, ``removed_at`` is the time of the last pass, and ``limit`` the one that the
    segments exceeded, or ``None`` if removals with different limits were merged. For other
    causes, the time says when a broker found the offsets missing. ``has_lost_offsets`` means that
    some of them had loss records, whose ranges only the history of operations has.
    """

    first: int
    end: int
    cause: Cause
    removed_at: Annotated[datetime, msgspec.Meta(tz=True)] | None = None
    limit: str | None = None
    has_lost_offsets: bool = False


class StartRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The removals of a log. A truncation begins a new ``lifecycle_epoch``, without any."""

    version: Literal[1] = 1
    lifecycle_epoch: int
    removals: tuple[Removal, ...] = ()

    def __post_init__(self) -> None:
        bounds = pairwise([0, *(it.end for it in self.removals)])
        for item, (first, end) in zip(self.removals, bounds, strict=True):
            if item.first != first or end <= first:
                raise ValueError("the removals do not follow each other")

    @property
    def start(self) -> int:
        """The offset at which the log should begin."""
        return self.removals[-1].end if self.removals else 0

    def list_below(self, offset: int) -> tuple[Removal, ...]:
        """Return the removals below an offset. A crash can leave a log that has the later ones."""
        return tuple(
            msgspec.structs.replace(it, end=min(it.end, offset))
            for it in self.removals
            if it.first < offset
        )

    def extend(self, later: Iterable[Removal]) -> StartRecord:
        """Return the record with later removals. Only removals by retention are ever merged."""
        removals = list(self.removals)
        for item in later:
            last = removals[-1] if removals else None
            if last and last.cause == item.cause == "retention" and last.limit == item.limit:
                item = _merge(removals.pop(), item)
            removals.append(item)
        index = 1
        while len(removals) > max(index, _MAX_REMOVALS):
            last, item = removals[index - 1 : index + 1]
            if last.cause == item.cause == "retention":
                removals[index] = msgspec.structs.replace(_merge(last, item), limit=None)
                del removals[index - 1]
            else:
                index += 1
        return msgspec.structs.replace(self, removals=tuple(removals))


def _merge(earlier: Removal, later: Removal) -> Removal:
    has_lost_offsets = earlier.has_lost_offsets or later.has_lost_offsets
    return msgspec.structs.replace(later, first=earlier.first, has_lost_offsets=has_lost_offsets)


_DECODER: Final = msgspec.json.Decoder(StartRecord)


def encode(record: StartRecord) -> bytes:
    """Return the content of the file."""
    line = msgspec.json.encode(record)
    return b"%b\n%08x\n" % (line, crc32c(line))


def decode(data: bytes) -> StartRecord | None:
    """Return the record, or ``None`` if the content is invalid."""
    line, _, checksum = data.partition(b"\n")
    if checksum != b"%08x\n" % crc32c(line):
        return None
    try:
        return _DECODER.decode(line)
    except msgspec.DecodeError:
        return None
