"""Parse the named arguments of a command in the same way as upstream Cursus, the Go broker.

The server calls :func:`arguments` for each request, and the client builds its requests with
:func:`command_payload`.

Upstream Cursus converts each decoded command to one line of text, and then parses that line::

    PUBLISH topic=orders key=a producerId=p1 message=some words

1. Everything after the first ``message=`` in the line is the message. Whitespace at both ends is
   removed.
2. The broker splits the text before ``message=`` at whitespace, and ignores parts without ``=``.
   If a name is repeated, the last value is used.

As a result, a field after ``message`` becomes part of the message, and a value ends at the first
whitespace character. This broker does the same, so that both brokers accept and refuse the same
requests. The client refuses to send a value that the broker would read differently.

Whitespace characters are space, tab, line feed, vertical tab, form feed and carriage return.

Source: docs/spec/wire-v2.md, sections 4.1 to 4.3; docs/spec/README.md, decisions 55, 73 and 81.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Final

from cursus.wire.command import CommandPayload
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

MAX_OFFSET_PAIRS: Final = 1024
#: Maximum number of whitespace characters in the values before the message.
MAX_SEPARATORS: Final = 1 << 16
#: With ``probe=true``, a request only asks whether something exists. The response is the same, but
#: the metrics do not count "not found" as an error. Upstream Cursus ignores the field.
PROBE_FIELD: Final = "probe"
#: ``CREATE`` creates or changes the topic that ``topic`` names. With ``new_topic`` in its place, it
#: never changes a topic, and with ``existing_topic`` it never creates one. These are not flags,
#: which upstream Cursus would ignore: it refuses both requests with ``missing_topic``.
NEW_TOPIC_FIELD: Final = "new_topic"
EXISTING_TOPIC_FIELD: Final = "existing_topic"
#: With ``stored=true``, ``CREATE`` has the saved definition of a topic, whose access lists are kept
#: even if its policy ignores them. Upstream Cursus always keeps them.
STORED_FIELD: Final = "stored"
#: With ``report_blocked=true``, a fetch fails at a transaction whose marker is lost, instead of
#: returning no records. It is optional, because an error ends the consumers of other clients.
REPORT_BLOCKED_FIELD: Final = "report_blocked"
#: With ``loss_records=true``, an uncommitted read gets loss records, and so can commit past them.
#: It is optional, because other clients may expect no markers in a topic without transactions.
LOSS_RECORDS_FIELD: Final = "loss_records"
#: With ``handover_ms``, a join takes part in handovers. ``holding`` lists the partitions that the
#: member still works on, and in the response those that it may. A ``SYNC_GROUP`` answers
#: ``rejoin=true`` if a join would give the member more. If the member has expired while that
#: request was waiting, the refusal has ``expired=true``.
HANDOVER_FIELD: Final = "handover_ms"
HOLDING_FIELD: Final = "holding"
REJOIN_FIELD: Final = "rejoin"
EXPIRED_FIELD: Final = "expired"
MAX_HANDOVER_MS: Final = 2**31 - 1
#: With ``start=latest``, a join that creates its group lets it begin at the ends of the partitions.
#: The response repeats the field. Upstream Cursus ignores it.
START_FIELD: Final = "start"
#: With ``reset=true``, a ``BATCH_COMMIT`` is an operator's, and the broker records it in the
#: history of operations. ``reset=restore`` adds that the offsets are saved ones, and so skip
#: nothing. Upstream Cursus ignores the field.
RESET_FIELD: Final = "reset"
#: In ``READ_STREAM``, ``page_events`` replaces ``max_events``, so that one request suits both
#: brokers: upstream Cursus ignores the former, and refuses a high number in the latter.
PAGE_EVENTS_FIELD: Final = "page_events"
_NO_PARTITIONS: Final = "none"

_MESSAGE: Final = "message="
_WHITE_SPACE: Final = " \t\n\v\f\r"
#: An argument ``name=value``. The value ends at the next whitespace character.
_ARGUMENT: Final = re.compile(r"(?<![^ \t\n\v\f\r])([^= \t\n\v\f\r]*+)=([^ \t\n\v\f\r]*+)")
_SIGNED: Final = re.compile(r"([+-]?)0*([0-9]{1,20})")
_UNSIGNED: Final = re.compile(r"0*([0-9]{1,20})")
#: A number with at most this many digits is in the range of every numeric field.
_ALWAYS_VALID_DIGITS: Final = 9
#: For each command, the fields whose values are used as they were sent. The other fields are
#: converted to one line of text, which is then parsed.
_VERBATIM_FIELDS: Final[Mapping[Command, frozenset[str]]] = {
    Command.APPEND_STREAM: frozenset({"metadata"}),
}
_NO_FIELDS: Final[frozenset[str]] = frozenset()


def command_line(command: Command, payload: CommandPayload) -> str:
    """Return the command as one line, for the error about an unknown command."""
    return " ".join([command.name, *_line_parts(payload, _NO_FIELDS)])


def _line_parts(payload: CommandPayload, excluded: frozenset[str]) -> list[str]:
    """Return the positional arguments and the fields as ``name=value``, in the sender's order."""
    fields: Iterable[tuple[str, str]] = payload.fields.items()
    if excluded:
        fields = (item for item in fields if item[0] not in excluded)
    return [*payload.positionals, *map("=".join, fields)]


def arguments(command: Command, payload: CommandPayload) -> dict[str, str]:
    """Return the arguments of a command by name."""
    return _parse_simple_arguments(payload) or _parse_as_line(command, payload)


def _parse_simple_arguments(payload: CommandPayload) -> dict[str, str] | None:
    """Do the same as :func:`_parse_as_line` faster, or return ``None`` for an unusual field."""
    values = dict(payload.fields)
    if payload.positionals or not values:
        return None
    message = values.pop("message") if next(reversed(values)) == "message" else None
    text = "".join([*values, *values.values()])
    # The space is the only whitespace character that is printable.
    if "message" in text or "=" in text or " " in text or not text.isprintable():
        return None
    if message is not None:
        values["message"] = message.strip(_WHITE_SPACE)
    return values


def _parse_as_line(command: Command, payload: CommandPayload) -> dict[str, str]:
    """Join the payload into one line and parse that line, as the module's docstring describes."""
    verbatim_names = _VERBATIM_FIELDS.get(command, _NO_FIELDS)
    head, separator, message = " ".join(_line_parts(payload, verbatim_names)).partition(_MESSAGE)
    values: dict[str, str] = dict(_ARGUMENT.findall(head))
    if separator:
        values["message"] = message.strip(_WHITE_SPACE)
    for name in verbatim_names:
        if name in payload.fields:
            values[name] = payload.fields[name]
    return values


def check_separators(payload: CommandPayload) -> None:
    """Raise :class:`WireError` ``too_many_arguments`` if the values split into too many parts."""
    fields = takewhile(lambda item: item[0] != "message", payload.fields.items())
    values = [*payload.positionals, *(value for _, value in fields)]
    count = sum(value.count(space) for value in values for space in _WHITE_SPACE)
    if count > MAX_SEPARATORS:
        message = f"{count} whitespace characters in values; the limit is {MAX_SEPARATORS}"
        raise WireError("too_many_arguments", message)


def requested_acks(payload: CommandPayload) -> str:
    """Return the first ``acks`` before the message. Text in the value of a field does not count."""
    if payload.positionals:
        head, message, _ = " ".join(payload.positionals).partition(_MESSAGE)
        for name, value in _ARGUMENT.findall(head):
            if name == "acks":
                return str(value)
        if message:
            return ""
    for name, value in payload.fields.items():
        if name == "acks":
            return value.strip()
        if name == "message":
            break
    return ""


def expects_no_response(payload: CommandPayload) -> bool:
    """Check whether ``acks`` is 0, which means that the broker sends no response."""
    return requested_acks(payload) == "0"


def is_probe_miss(payload: object, error_code: str) -> bool:
    """Is this error only the negative result of a request with :data:`PROBE_FIELD`?"""
    return (
        error_code in {"topic_not_found", "transaction_not_found"}
        and isinstance(payload, CommandPayload)
        and payload.fields.get(PROBE_FIELD) == "true"
    )


def command_payload(
    command: Command, fields: Mapping[str, str], positionals: Sequence[str] = ()
) -> CommandPayload:
    """Create a payload that the broker reads as exactly these ``fields``.

    ``message`` becomes the last field. Raises :class:`WireError` ``invalid_field_value`` if the
    broker would read a value differently, because it contains whitespace or ``message=``.
    """
    ordered = {name: value for name, value in fields.items() if name != "message"}
    if "message" in fields:
        ordered["message"] = fields["message"]
    payload = CommandPayload(ordered, tuple(positionals))
    parsed = arguments(command, payload)
    for name, value in ordered.items():
        if parsed.get(name) != value:
            message = f"the broker would read {name} as {parsed.get(name)!r}, not as {value!r}"
            raise WireError("invalid_field_value", _add_broken_rule(command, ordered, message))
    return payload


def _add_broken_rule(command: Command, fields: Mapping[str, str], message: str) -> str:
    """Name the rule behind a misread value. Another field than the misread one can break it."""
    for name, value in fields.items():
        if name == "message":
            return (
                f"a value cannot begin or end with whitespace: {message}; "
                "strip text, and encode binary data such as Protobuf with Base64"
            )
        if name not in _VERBATIM_FIELDS.get(command, _NO_FIELDS):
            if any(space in value for space in _WHITE_SPACE):
                return f"{name} cannot contain whitespace: {message}"
            if _MESSAGE in value:
                return f'{name} cannot contain "{_MESSAGE}": {message}'
    return message


def parse_signed(value: str, bits: int = 64) -> int | None:
    """Parse a decimal number with an optional sign.

    Returns ``None`` if it is invalid or too large.
    """
    if len(value) <= _ALWAYS_VALID_DIGITS and value.isdigit() and value.isascii():
        return int(value)
    match = _SIGNED.fullmatch(value)
    if match is None:
        return None
    number = int(match[2]) if match[1] != "-" else -int(match[2])
    limit = 1 << (bits - 1)
    return number if -limit <= number < limit else None


def parse_unsigned(value: str, bits: int = 64) -> int | None:
    """Parse a decimal number without a sign. Returns ``None`` if it is invalid or too large."""
    if len(value) <= _ALWAYS_VALID_DIGITS and value.isdigit() and value.isascii():
        return int(value)
    match = _UNSIGNED.fullmatch(value)
    if match is None:
        return None
    number = int(match[1])
    return number if number < 1 << bits else None


def parse_offsets(value: str) -> dict[int, int]:
    """Parse a list of next offsets such as ``P0:3,P2:1``. The keys of the result are partitions.

    Raises :class:`WireError` ``missing_offset_pairs``, ``too_many_offset_pairs``,
    ``invalid_offset_pair``, ``invalid_partition``, ``invalid_offset`` or
    ``duplicate_partition``.
    """
    value = value.strip(_WHITE_SPACE)
    if not value:
        raise WireError("missing_offset_pairs", "the list of offsets is empty")
    if value.count(",") >= MAX_OFFSET_PAIRS:
        raise WireError("too_many_offset_pairs", f"more than {MAX_OFFSET_PAIRS} offsets")
    offsets: dict[int, int] = {}
    position = 0
    for pair in value.split(","):
        left, colon, right = pair.partition(":")
        if not colon or not left.startswith("P"):
            raise WireError("invalid_offset_pair", f"{pair!r} is not P<n>:<offset>", position)
        partition = parse_signed(left[1:])
        offset = parse_unsigned(right)
        if partition is None or partition < 0:
            raise WireError("invalid_partition", f"partition {left[1:]!r}", position)
        if offset is None:
            raise WireError("invalid_offset", f"offset {right!r}", position)
        if partition in offsets:
            raise WireError("duplicate_partition", f"partition {partition} is repeated", position)
        offsets[partition] = offset
        position += len(pair) + 1
    return offsets


def format_holding(partitions: Iterable[int]) -> str:
    """Format the field ``holding``, as in ``0,1,5`` or ``none``."""
    return ",".join(map(str, sorted(partitions))) or _NO_PARTITIONS


def parse_holding(text: str, limit: int) -> frozenset[int] | None:
    """Parse the field ``holding``. Return ``None`` unless it lists at most ``limit`` partitions."""
    if text.count(",") >= limit:
        return None
    items = [] if text == _NO_PARTITIONS else [parse_unsigned(item) for item in text.split(",")]
    return None if None in items else frozenset(item for item in items if item is not None)


def format_offsets(offsets: Mapping[int, int]) -> str:
    """Encode next offsets as a list for :func:`parse_offsets`, sorted by partition.

    Raises :class:`WireError` ``missing_offset_pairs`` or ``too_many_offset_pairs``.
    """
    if not offsets:
        raise WireError("missing_offset_pairs", "there are no offsets to send")
    if len(offsets) > MAX_OFFSET_PAIRS:
        raise WireError("too_many_offset_pairs", f"more than {MAX_OFFSET_PAIRS} offsets")
    return ",".join(f"P{partition}:{offset}" for partition, offset in sorted(offsets.items()))
