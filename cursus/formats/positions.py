"""The file in which ``cursus restore`` says where the next record of each group now lies.

::

    {"version": 1, "positions": [
      {"group": "billing", "topic": "payments", "partition": 0, "offset": 2907, "old_offset": 2929}
    ]}

``offset`` is the offset on the new broker. ``old_offset`` is the committed offset on the old one,
and is only there for the reader. ``cursus offset reset --from`` reads the file.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec

from cursus.formats import typed_json

FILE_NAME: Final = "positions.json"

_Number = Annotated[int, msgspec.Meta(ge=0)]


class Position(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The next offset that a group reads from one partition."""

    group: str
    topic: str
    partition: _Number
    offset: _Number
    old_offset: int | None = None


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    version: Literal[1]
    positions: tuple[Position, ...]


def encode(positions: Iterable[Position]) -> bytes:
    """Encode the file with one position per line, so that an operator can search and edit it."""
    lines = ",".join(
        f"\n  {json.dumps(msgspec.to_builtins(item), ensure_ascii=False)}" for item in positions
    )
    return f'{{"version": 1, "positions": [{lines}\n]}}\n'.encode("utf-8", "backslashreplace")


def decode(data: bytes) -> tuple[Position, ...]:
    """Decode a file as editors and Windows save it. Raises ``ValueError``."""
    found: dict[tuple[str, str, int], Position] = {}
    for item in typed_json.decode(data, _File, "a file of positions").positions:
        if found.setdefault((item.group, item.topic, item.partition), item).offset != item.offset:
            raise ValueError(
                f"group {item.group} has two offsets for {item.topic} partition {item.partition}"
            )
    return tuple(found.values())
