"""Choose the name to send when a topic, group, ID or key is a member of a ``(str, Enum)``.

Earlier releases sent ``str(member)``, such as ``Kind.OPENED``. That is the member's *old name*. The
client now sends the member's value, unless the broker has data under the old name. It asks the
broker once for each member, before the first request, and warns if it uses the old name:

===================  =======================================================================
topic                the old name if it exists, unless it is unused and the value exists too
topic of a producer  the value if it exists, because producers have always sent the value
group, ID            the old name if it exists
key of an aggregate  the old name if only it has events; only upstream's client sent it
===================  =======================================================================

For example, a program reads with the group ``Group.MAIL``, whose value is ``"mail"``. If the broker
has a group named ``Group.MAIL``, the client keeps using it, so that an upgrade does not lose the
committed offsets. Otherwise it uses ``mail``.

The last row is about event sourcing, where the events with one key form an *aggregate*. Only the
client of the original (upstream) Cursus project sent such keys under their old names.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import cache
from typing import Final

from cursus.client.errors import InvalidRequest, NotFound, PermissionDenied
from cursus.client.network import responses
from cursus.client.network.backoff import log
from cursus.formats.enum_names import enum_text, old_name, old_name_warning
from cursus.wire.arguments import PROBE_FIELD, command_payload
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

#: The fields that name something at the broker, and what they name. A key needs its topic first.
_NAME_FIELDS: Final = {
    "topic": "topic",
    "group": "group",
    "transactional_id": "transactional ID",
    "key": "aggregate",
}
_AGGREGATE_COMMANDS: Final = frozenset(
    {Command.APPEND_STREAM, Command.READ_STREAM, Command.STREAM_VERSION}
    | {Command.SAVE_SNAPSHOT, Command.READ_SNAPSHOT}
)
#: Sends a request whose fields contain no enum members.
Ask = Callable[[Command, Mapping[str, object]], Awaitable[bytes]]


def is_name_field(command: Command, field: str) -> bool:
    """Does the field name something that the broker may know under an old name?"""
    return command in _AGGREGATE_COMMANDS if field == "key" else field in _NAME_FIELDS


def choose_encodable_text(field: str, member: str) -> str:
    """Return the value of a member, or its old name if the protocol cannot carry the value."""
    old = old_name(member)
    value = enum_text(member)
    return value if old is None else _value_if_encodable(field, old, value)


@cache
def _value_if_encodable(field: str, old: str, value: str) -> str:
    """Try to encode ``value`` in an arbitrary command. The cache prevents a second warning."""
    try:
        command_payload(Command.HELP, {field: value})
    except WireError:
        log.warning("the protocol cannot carry %r as %s, so %r is sent instead", value, field, old)
        return old
    return value


def has_enum_members(fields: Mapping[str, str]) -> bool:
    """Is one of the names an enum member? This runs for every request, so it must be fast."""
    get = fields.get
    return not (
        type(get("topic", ""))
        is type(get("group", ""))
        is type(get("transactional_id", ""))
        is type(get("key", ""))
        is str
    )


class EnumNameResolver:
    """The names that one client has chosen. They do not change while it lives."""

    def __init__(self) -> None:
        #: The name to send, by field, topic (empty except for a key), old name and value.
        self._chosen: dict[tuple[str, ...], str] = {}

    def get_chosen_name(self, field: str, member: str) -> str:
        """Return the name that is sent for a topic, group or ID, for results and messages."""
        old = old_name(member)
        value = str(enum_text(member))
        if old is None:
            return value
        value = choose_encodable_text(field, member)
        return self._chosen.get((field, "", old, value), value)

    async def choose(self, fields: Mapping[str, str], ask: Ask) -> dict[str, str]:
        """Return ``fields`` with enum members replaced by names. Raises the errors of ``ask``."""
        resolved = dict(fields)
        for field in _NAME_FIELDS:
            if field in resolved:
                topic = resolved.get("topic", "") if field == "key" else ""
                resolved[field] = await self._choose_name(field, resolved[field], topic, ask)
        return resolved

    async def _choose_name(self, field: str, member: str, topic: str, ask: Ask) -> str:
        """Return the name to send for one field. Ask the broker only the first time."""
        old = old_name(member)
        value = choose_encodable_text(field, member)
        if old is None or old == value:
            return value
        cache_key = field, topic, old, value
        if cache_key not in self._chosen:
            warning = old_name_warning(_NAME_FIELDS[field], member)
            try:
                name = old if await _should_send_old_name(field, old, value, topic, ask) else value
            except PermissionDenied:
                if field == "key":  # earlier releases sent the value
                    return value
                name = old
                warning = (
                    f"the {_NAME_FIELDS[field]} {old!r} is used instead of {value!r}, as in "
                    "earlier releases, because the principal may not ask whether it exists; pass "
                    "one of the two as a plain string"
                )
            if cache_key not in self._chosen and name == old:
                log.warning("%s", warning)
            self._chosen.setdefault(cache_key, name)
        return self._chosen[cache_key]


async def _should_send_old_name(field: str, old: str, value: str, topic: str, ask: Ask) -> bool:
    """Should the old name be sent? See the table above."""
    if field == "group":
        response = await ask(Command.LIST_GROUPS, {})
        return old in responses.split_names(responses.parse_fields(response).get("groups", ""))
    if field == "key":
        return not await _has_events(topic, value, ask) and await _has_events(topic, old, ask)
    if field == "transactional_id":
        return await _probe(ask, Command.TXN_STATUS, field, old) is not None
    description = await _probe(ask, Command.DESCRIBE, field, old)
    if description is None:
        return False
    partitions = responses.parse_json(description, responses.Description).partitions
    if any(partition.leo > 0 for partition in partitions):  # the old topic was written to
        return True
    return await _probe(ask, Command.DESCRIBE, field, value) is None


async def _has_events(topic: str, key: str, ask: Ask) -> bool:
    response = await ask(Command.STREAM_VERSION, {"topic": topic, "key": key})
    return responses.parse_fields(response).get("version") != "0"


async def _probe(ask: Ask, command: Command, field: str, name: str) -> bytes | None:
    """Return the response, or ``None`` if nothing has this name, or can have it."""
    try:
        return await ask(command, {field: name, PROBE_FIELD: True})
    except NotFound, InvalidRequest:
        return None
