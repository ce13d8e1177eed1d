"""Create, alter and look up a topic, with the same rules on every broker.

Source: docs/spec/wire-v2.md, section 8.1.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, Protocol

from cursus.catalogue.findings import FormatError
from cursus.client.arguments import read_names, read_topic
from cursus.client.errors import Conflict, InvalidRequest, NotFound
from cursus.client.network import responses
from cursus.client.network.address import Address
from cursus.client.network.requests import format_field
from cursus.client.network.responses import Description, TopicDefinition
from cursus.client.refusal_text import describe_refusal
from cursus.formats.arguments import is_unset, read_flag, read_integer
from cursus.formats.metadata.topic_changes import (
    ACCESS_LISTS,
    Intent,
    describe_conflict,
    drop_unused_lists,
    imply_access_policy,
)
from cursus.wire.arguments import EXISTING_TOPIC_FIELD, NEW_TOPIC_FIELD, PROBE_FIELD, STORED_FIELD
from cursus.wire.frame import Command

#: The field of ``CREATE`` that names the topic.
_NAME_FIELDS: Final[Mapping[Intent, str]] = {
    "create": NEW_TOPIC_FIELD,
    "alter": EXISTING_TOPIC_FIELD,
    "create_or_alter": "topic",
}
_TEXT_SETTINGS: Final = ("cleanup_policy", "partitioner", "auth_policy")
_SWITCHES: Final = ("idempotent", "event_sourcing")


class _Client(Protocol):
    """The members of :class:`cursus.client.Client` that this module uses."""

    address: Address

    async def ask(
        self, command: Command, fields: Mapping[str, object], *, timeout: float | None = None
    ) -> bytes:
        """Send a command and return its response."""

    async def topic(self, topic: str, *, timeout: float | None = None) -> TopicDefinition:
        """Return the definition of a topic."""


async def find_topic(
    client: _Client, topic: str, timeout: float | None = None
) -> TopicDefinition | None:
    """Return the definition of a topic, or ``None``, which the broker does not count as an error.

    The list of topics cannot be used for this, because it omits those that the client may not read.
    """
    fields = {"topic": topic, PROBE_FIELD: True}
    with suppress(NotFound):
        response = await client.ask(Command.METADATA, fields, timeout=timeout)
        return responses.parse_definition(response)
    return None


async def create_if_missing(client: _Client, topic: str, partitions: int) -> TopicDefinition:
    """Create a topic, or return the existing one, however many partitions it has."""
    try:
        return await define_topic(client, topic, {"partitions": partitions}, "create")
    except Conflict as error:
        if error.code != "topic_exists":
            raise
    return await client.topic(topic)


async def define_topic(
    client: _Client,
    topic: str,
    settings: Mapping[str, object],
    intent: Intent,
    *,
    stored: bool = False,
    timeout: float | None = None,
) -> TopicDefinition:
    """Create or alter a topic, as far as ``intent`` allows. ``None`` leaves a setting out.

    ``stored`` says that the settings were saved from a topic, so that its policy and its access
    lists stay as they are.
    """
    topic, settings = read_topic(topic), _read_settings(settings)
    fields = {_NAME_FIELDS[intent]: topic, **settings, STORED_FIELD: stored or None}
    try:
        return responses.parse_definition(await client.ask(Command.CREATE, fields, timeout=timeout))
    except InvalidRequest as error:
        if error.code != "missing_topic":
            raise
    # The broker does not know the field with the name, so it has done nothing.
    try:
        return await _define_in_two_steps(client, topic, settings, intent, stored, timeout)
    except FormatError as error:
        host = str(client.address)
        raise InvalidRequest(error.message, code="invalid_topic_policy", host=host) from None


async def _define_in_two_steps(
    client: _Client,
    topic: str,
    given: Mapping[str, Any],
    intent: Intent,
    stored: bool,
    timeout: float | None,
) -> TopicDefinition:
    """Look at the topic first, for a broker whose only ``CREATE`` creates or alters a topic."""
    current = None
    try:
        lookup = {"topic": topic, PROBE_FIELD: True}
        response = await client.ask(Command.DESCRIBE, lookup, timeout=timeout)
        current = responses.parse_json(response, Description).definition
    except NotFound:
        if intent == "alter":
            raise
    if not stored:
        given = imply_access_policy(current, given, intent)
    if current is not None and intent == "create":
        if conflict := describe_conflict(current, given):
            details = {"topic": current.name, "reason": conflict}
            text = describe_refusal("topic_exists", details, "")
            raise Conflict(text, code="topic_exists", fields=details, host=str(client.address))
        return await client.topic(topic, timeout=timeout)
    if not stored:
        given = drop_unused_lists(current, given)
    response = await client.ask(Command.CREATE, {"topic": topic, **given}, timeout=timeout)
    return responses.parse_definition(response)


def _read_settings(settings: Mapping[str, object]) -> Mapping[str, Any]:
    """Return the settings that have a value, as a broker reads them. Raises ``ArgumentError``."""
    given: dict[str, Any] = {}
    for name, value in settings.items():
        if value is None or (name in _SWITCHES and is_unset(value)):
            continue
        if name in ACCESS_LISTS:
            given[name] = read_names(name, value)
        elif name in _TEXT_SETTINGS:
            given[name] = format_field(value)
        elif name in _SWITCHES:
            given[name] = read_flag(name, value, default=False)
        else:
            given[name] = read_integer(name, value)
    return given
