"""The topics, policies and groups that must exist after a clean bootstrap.

``inspect-db bootstrap-plan`` writes this file from the old manifest, and an operator checks it.
``cursus topic create --from``, ``cursus group register --from`` and ``inspect-db bootstrap-check``
read the file. It contains no offsets, because offsets start again at 0.

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

from __future__ import annotations

import json
from typing import Any

import msgspec

from cursus.formats.typed_text import decode_typed


class ExpectedTopic(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A topic that must exist with exactly this definition."""

    topic: str
    partitions: int
    cleanup_policy: str = "delete"
    retention_hours: int = 0
    retention_bytes: int = 0
    idempotent: bool = False
    event_sourcing: bool = False
    partitioner: str = "hash_key"
    auth_policy: str = "open"
    read_acl: tuple[str, ...] = ()
    write_acl: tuple[str, ...] = ()

    def definition(self) -> dict[str, Any]:
        """Return the definition without the topic name."""
        found = msgspec.structs.asdict(self)
        del found["topic"]
        return found


class ExpectedGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A consumer group that must exist, without offsets."""

    group: str
    topic: str


class Expectations(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    topics: tuple[ExpectedTopic, ...] = ()
    groups: tuple[ExpectedGroup, ...] = ()


def encode(expectations: Expectations) -> bytes:
    """Encode the file with indentation, so that an operator can read it."""
    return msgspec.json.format(msgspec.json.encode(expectations), indent=2) + b"\n"


def decode(data: bytes) -> Expectations:
    """Decode a file as editors and Windows save it. Raises ``ValueError``."""
    try:
        text = decode_typed(data)
        # Unlike msgspec, the json module names the line of an error and shows repeated keys.
        json.loads(text, object_pairs_hook=_without_contradiction)
        return msgspec.json.decode(text, type=Expectations)
    except json.JSONDecodeError as error:
        cause = f"line {error.lineno}, column {error.colno}: {_cause(error)}"
    except RecursionError:
        cause = "its values are nested too deeply"
    except (ValueError, msgspec.MsgspecError) as error:
        cause = str(error)
    raise ValueError(f"not a file of expectations: {cause}")


def _without_contradiction(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in members:
        if found.setdefault(key, value) != value:
            raise ValueError(f"an object has two different values for {json.dumps(key)}")
    return found


def _cause(error: json.JSONDecodeError) -> str:
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :]
    if not rest:
        return "the file ends too early" if before else "the file is empty"
    if rest.startswith(("//", "/*", "#")):
        return "JSON does not allow comments"
    if rest[0] in "'\u2018\u2019\u201c\u201d\u201e":
        return 'JSON needs straight double quotes (")'
    if rest[0] in "]}" and before.endswith(","):
        return "JSON does not allow a comma after the last item"
    return error.msg
