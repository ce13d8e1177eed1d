"""Read and write ``expected.json``: the topics and groups that a rebuilt broker must have.

``inspect-db bootstrap-plan`` writes this file from the old manifest, and an operator checks it.
``cursus restore --expect``, ``cursus topic create --from``, ``cursus group register --from`` and
``inspect-db bootstrap-check`` read the file. It contains no offsets, because offsets start again
at 0.

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from typing import Any

import msgspec
from msgspec.structs import replace

from cursus.catalogue.findings import FormatError
from cursus.console.name_lists import format_names
from cursus.formats.json import user_json
from cursus.formats.metadata.manifest import Policy
from cursus.formats.metadata.topic_changes import imply_access_policy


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
    min_in_sync_replicas: int | msgspec.UnsetType = msgspec.UNSET

    def definition(self) -> dict[str, Any]:
        """Return the definition without the topic name."""
        settings = msgspec.structs.asdict(self)
        del settings["topic"]
        return {name: value for name, value in settings.items() if value is not msgspec.UNSET}

    @property
    def policy(self) -> Policy:
        """The fields that make up the policy, as they are written."""
        settings = self.definition()
        return Policy(
            **{
                field.name: settings[field.name]
                for field in fields(Policy)
                if field.name in settings
            }
        )


class ExpectedGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A consumer group that must exist, without offsets.

    Only a group on a pattern has ``partitions``, because no single topic gives their number.
    """

    group: str
    topic: str
    partitions: int | msgspec.UnsetType = msgspec.UNSET


class Expectations(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    topics: tuple[ExpectedTopic, ...] = ()
    groups: tuple[ExpectedGroup, ...] = ()

    @property
    def policies(self) -> dict[str, Policy]:
        """The policy of each topic."""
        return {item.topic: item.policy for item in self.topics}


def encode(expectations: Expectations) -> bytes:
    """Encode the file with indentation, so that an operator can read it."""
    return msgspec.json.format(msgspec.json.encode(expectations), indent=2) + b"\n"


def decode(data: bytes) -> Expectations:
    """Decode a file as editors and Windows save it. Raises ``ValueError``."""
    expectations = user_json.decode(data, Expectations, "a file of expectations")
    topics = tuple(
        replace(topic, auth_policy=given.get("auth_policy", "open"))
        for topic, given in zip(expectations.topics, _read_given_settings(data), strict=True)
    )
    expectations = replace(expectations, topics=topics)
    _refuse_conflicting_entries(
        "topic", ((item.topic, _normalize_topic(item)) for item in expectations.topics)
    )
    _refuse_conflicting_entries("group", ((item.group, item) for item in expectations.groups))
    return expectations


def decode_topics(data: bytes) -> list[tuple[ExpectedTopic, Mapping[str, Any]]]:
    """Like :func:`decode`, but return each topic with the settings that its entry mentions."""
    return list(zip(decode(data).topics, _read_given_settings(data), strict=True))


def _read_given_settings(data: bytes) -> Iterator[Mapping[str, Any]]:
    """Yield the settings in each entry of a well-formed file, and the policy that they imply."""
    for given in user_json.parse(data).get("topics", ()):
        topic = given.pop("topic")
        if given.get("auth_policy"):
            yield given  # it may be that of a stored topic, which ignores its lists
            continue
        given.pop("auth_policy", None)
        try:
            yield imply_access_policy(None, given, "create")
        except FormatError as error:
            name = format_names([topic])
            raise ValueError(f"not a file of expectations: topic {name}: {error.message}") from None


def _normalize_topic(topic: ExpectedTopic) -> object:
    """Return the settings of a topic for a comparison that ignores the order of access lists."""
    return topic.definition() | {"read_acl": {*topic.read_acl}, "write_acl": {*topic.write_acl}}


def _refuse_conflicting_entries(noun: str, entries: Iterable[tuple[str, object]]) -> None:
    """Raise ``ValueError`` if two entries with the same name differ.

    Otherwise the last entry would win silently, and it can be the one without access limits.
    """
    first_entries: dict[str, object] = {}
    conflicting: dict[str, None] = {}  # an ordered set
    for name, entry in entries:
        if first_entries.setdefault(name, entry) != entry:
            conflicting[name] = None
    if conflicting:
        plural = "s" if len(conflicting) > 1 else ""
        raise ValueError(
            f"not a file of expectations: its entries contradict each other for the {noun}"
            f"{plural} {format_names(conflicting)}; keep one entry for each {noun}"
        )
