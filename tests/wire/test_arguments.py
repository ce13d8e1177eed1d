"""What a broker reads from a command, and what a client refuses to send."""

import pickle
import random
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cursus.wire.arguments import (
    arguments,
    command_payload,
    expects_no_response,
    parse_offsets,
    parse_signed,
    parse_unsigned,
)
from cursus.wire.command import CommandPayload, RequestDecoder, decode_command, encode_command
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

NAMES = st.from_regex(r"[a-z_][A-Za-z0-9_]{0,8}", fullmatch=True)
#: Text as it comes from the network: any bytes.
VALUES = st.binary(max_size=30).map(lambda data: data.decode("utf-8", "surrogateescape"))


@pytest.mark.slow
@given(st.dictionaries(NAMES, VALUES, max_size=6))
@settings(max_examples=60, deadline=None)
def test_a_command_comes_back_in_its_order(fields: dict[str, str]) -> None:
    payload = CommandPayload(fields, ("P0:1",))
    found = decode_command(encode_command(payload))
    assert found == payload
    assert list(found.fields) == list(fields)


def outcome(decode: Callable[[], object]) -> object:
    """A decoded command with the order of its fields, or the code and place of the error."""
    try:
        found = decode()
    except WireError as error:
        return error.code, error.position
    assert isinstance(found, CommandPayload)
    return list(found.fields.items()), found.positionals


@pytest.mark.slow
@given(st.dictionaries(NAMES, VALUES, min_size=1, max_size=4), st.lists(VALUES), st.randoms())
@settings(max_examples=150, deadline=None)
def test_repeated_commands_are_decoded_like_the_first(
    fields: dict[str, str], values: list[str], chance: random.Random
) -> None:
    """A connection remembers its previous command, also when the next one is damaged."""
    decoder, last = RequestDecoder(), list(fields)[-1]
    for value in [*values, "x", ""]:
        data = bytearray(encode_command(CommandPayload({**fields, last: value}, ("P0:1",))))
        if chance.random() < 0.3:
            data[chance.randrange(6, len(data))] ^= 1 << chance.randrange(8)
        if chance.random() < 0.2:
            del data[chance.randrange(6, len(data)) :]
        sent = bytes(data)
        found = outcome(lambda sent=sent: decoder.decode(Command.CONSUME, sent))
        assert found == outcome(lambda sent=sent: decode_command(sent))


def test_a_first_command_without_magic_is_refused() -> None:
    """The decoder has no previous command yet, whatever the first bytes look like."""
    for start in (b"", b"\0", b"\0\0\0\0"):
        data = start + b"\0\0\0\3abc"
        found = outcome(lambda data=data: RequestDecoder().decode(Command.LIST, data))
        assert found == ("bad_command_magic", 0)


def test_a_flood_of_names_does_not_slow_down_later_commands() -> None:
    """A known name is not decoded again, so both commands contain the same object."""
    for number in range(2000):
        decode_command(encode_command(CommandPayload({f"flood{number}": ""})))
    data = encode_command(CommandPayload({"after_the_flood": ""}))
    first, second = (next(iter(decode_command(data).fields)) for _ in range(2))
    assert first is second


@pytest.mark.slow
@given(st.dictionaries(NAMES | st.just("message"), VALUES, max_size=6))
@settings(max_examples=100, deadline=None)
def test_what_a_client_sends_is_what_the_broker_reads(fields: dict[str, str]) -> None:
    """Otherwise the client refuses, because of whitespace or ``message=`` in a value."""
    marks = (*" \t\n\v\f\r", "message=")
    try:
        payload = command_payload(Command.PUBLISH, fields)
    except WireError:
        assert any(mark in value for mark in marks for value in fields.values())
    else:
        assert arguments(Command.PUBLISH, payload) == fields


@pytest.mark.slow
def test_fields_are_read_as_one_line() -> None:
    """The expected arguments follow the two rules of docs/spec/wire-v2.md, section 4.2."""
    chance = random.Random(1)
    pieces = [*"abcdefghijklmnop=ä\x1c\x85 \t\n\v\f\r", "message", "message="]
    for _ in range(20_000):
        names = chance.sample(["topic", "key", "a", "message", "my_message"], chance.randrange(4))
        fields = {name: "".join(chance.choices(pieces, k=chance.randrange(4))) for name in names}
        line = " ".join(f"{name}={value}" for name, value in fields.items()).encode()
        head, mark, message = line.partition(b"message=")
        expected = dict(part.decode().split("=", 1) for part in head.split() if b"=" in part)
        if mark:
            expected["message"] = message.strip().decode()
        assert arguments(Command.PUBLISH, CommandPayload(fields)) == expected


def test_a_client_refuses_what_would_be_damaged() -> None:
    for fields in (
        {"key": "a b"},
        {"key": "message=x"},
        {"message": " outer white space"},
        {"key": "a\tb", "message": "fine"},
    ):
        with pytest.raises(WireError):
            command_payload(Command.PUBLISH, fields)
    payload = command_payload(Command.PUBLISH, {"message": "a message=b", "topic": "t"})
    assert list(payload.fields) == ["topic", "message"], "the message goes last"


def test_white_space_outside_of_ascii_belongs_to_the_value() -> None:
    fields = {"key": "a\u00a0b", "message": "\u2003wide\u0085"}
    assert arguments(Command.PUBLISH, CommandPayload(fields)) == fields


def test_metadata_of_an_event_is_taken_whole() -> None:
    """Without this rule, a blank in the JSON could set another field."""
    fields = {"topic": "t", "metadata": '{"a": "b topic=other message=c"}', "message": "m"}
    payload = CommandPayload(fields)
    assert arguments(Command.APPEND_STREAM, payload) == fields
    assert arguments(Command.PUBLISH, payload)["topic"] == "other"


def test_only_the_first_acks_before_the_message_silences() -> None:
    """docs/spec/README.md, decision 55."""
    for fields, silent in (
        ({"acks": "0"}, True),
        ({"acks": "1"}, False),
        ({"message": "acks=0"}, False),
        ({"message": "x", "acks": "0"}, False),
        ({"key": "k acks=0", "acks": "1"}, False),
        ({"acks": "0", "key": "k acks=1"}, True),
        ({"key": "k acks=0"}, False),
        ({}, False),
    ):
        assert expects_no_response(CommandPayload(fields)) is silent


def test_numbers_have_the_syntax_of_the_protocol() -> None:
    assert [parse_signed(text) for text in ("+5", "-07", "-0", str(2**63 - 1), str(-(2**63)))] == [
        5,
        -7,
        0,
        2**63 - 1,
        -(2**63),
    ]
    assert [parse_unsigned(text) for text in ("0005", str(2**64 - 1), "0" * 5000 + "1")] == [
        5,
        2**64 - 1,
        1,
    ]
    for text in ("", "+", "1_0", " 1", "1 ", "0x1", "1.0", "\u0661", str(2**64), "9" * 5000):
        assert parse_unsigned(text) is None
        assert parse_signed(text) is None
    assert parse_unsigned("+5") is None
    assert parse_signed(str(2**63)) is None


def test_offset_lists_have_a_limit() -> None:
    good = ",".join(f"P{n}:{n}" for n in range(1024))
    assert len(parse_offsets(good)) == 1024
    with pytest.raises(WireError) as caught:
        parse_offsets(good + ",P1024:1")
    assert caught.value.code == "too_many_offset_pairs"


def test_errors_survive_pickling() -> None:
    error = WireError("truncated", "words", 7)
    copy = pickle.loads(pickle.dumps(error))
    assert (copy.code, copy.message, copy.position) == ("truncated", "words", 7)
    assert str(copy) == "truncated: words"
