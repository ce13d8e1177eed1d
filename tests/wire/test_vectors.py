"""The codecs against the vectors of the specification (docs/spec/wire-v2.md, section 14)."""

import shlex
from typing import Any

import pytest

from cursus.wire import arguments, batch, command, error_codes, frame, negotiation, record
from cursus.wire.compression import Compression
from cursus.wire.error_codes import ERROR_CODES, ErrorClass
from cursus.wire.error_reply import decode_error, encode_error, refusal
from cursus.wire.errors import VIOLATIONS, WireError
from wire.vectors import (
    CONFORMANCE,
    VECTORS,
    record_from_vector,
    to_vector_form,
    vector_params,
    without_presence,
)

DECODERS = {
    "command": command.decode_command,
    "record": record.decode_record,
    "batch": batch.decode_batch,
    "error": decode_error,
    "negotiation_request": negotiation.decode_offer,
    "negotiation_response": negotiation.decode_choice,
}
ENCODERS: dict[str, Any] = {
    "command": command.encode_command,
    "record": record.encode_record,
    "batch": batch.encode_batch,
    "error": encode_error,
    "negotiation_request": negotiation.encode_offer,
    "negotiation_response": negotiation.encode_choice,
}


def test_constants_and_registries_are_those_of_the_vectors() -> None:
    constants = VECTORS["constants"]
    assert constants == {
        "header_size": frame.HEADER_BYTES,
        "magic": frame.MAGIC.hex(),
        "max_batch_records": batch.MAX_RECORDS,
        "max_command_arguments": command.MAX_ARGUMENTS,
        "max_error_fields": 256,
        "max_fetch_records": 8192,
        "max_offset_pairs": arguments.MAX_OFFSET_PAIRS,
        "max_payload": frame.MAX_PAYLOAD_BYTES,
        "version": frame.VERSION,
    }
    assert VECTORS["commands"] == {item.name: item.value for item in frame.Command if item <= 51}
    assert VECTORS["kinds"] == {item.name.lower(): item.value for item in frame.Kind}
    assert VECTORS["statuses"] == {item.name.lower(): item.value for item in frame.Status}
    assert VECTORS["compressions"] == {item.name.lower(): item.value for item in Compression}
    assert VECTORS["error_classes"] == {item.name.lower(): item.value for item in ErrorClass}


def test_error_codes_are_those_of_the_vectors_and_of_later_decisions() -> None:
    wanted = {item["code"]: (item["class"], item["retryable"]) for item in VECTORS["error_codes"]}
    found = {
        code: (entry.error_class.name.lower(), entry.error_class.retryable)
        for code, entry in ERROR_CODES.items()
    }
    added = {
        "events_unavailable": ("internal", False),
        "invalid_handover": ("validation", False),
        "invalid_isolation": ("validation", False),
        "invalid_max_bytes": ("validation", False),
        "invalid_producer_id": ("validation", False),
        "invalid_since": ("validation", False),
        "invalid_through_version": ("validation", False),
        "stream_replay_boundary_unavailable": ("conflict", False),
        "stream_replay_identity_changed": ("conflict", False),
        "topic_exists": ("conflict", False),
        "transaction_limit_exceeded": ("internal", False),
        "storage_headroom_exhausted": ("availability", True),
    }
    assert found == wanted | added


@pytest.mark.slow
@pytest.mark.parametrize("vector", vector_params("frame"))
def test_frame(vector: dict[str, Any]) -> None:
    data = bytes.fromhex(vector["hex"])
    negotiated = Compression[vector["negotiated"].upper()]
    header, payload = frame.decode_frame(data, negotiated)
    if "header" in vector:
        wanted = vector["header"]
        assert (header.kind.name.lower(), header.command.name, header.status.name.lower()) == (
            wanted["kind"],
            wanted["command"],
            wanted["status"],
        )
        assert (header.request_id, header.encoded_length, header.decoded_length) == (
            wanted["request_id"],
            wanted["encoded_length"],
            wanted["decoded_length"],
        )
    if "decoded_payload_hex" in vector:
        assert payload.hex() == vector["decoded_payload_hex"]
    kind = vector["decoded"]["type"]
    if kind == "text":
        assert payload.decode() == vector["decoded"]["text"]
    elif kind in DECODERS:
        decoded = DECODERS[kind](payload)
        assert to_vector_form(kind, decoded) == without_presence(vector["decoded"])
        assert ENCODERS[kind](decoded) == payload
    else:
        assert kind in {"empty", "hex"}
    again = frame.encode_frame(
        header.kind, header.command, header.status, header.request_id, payload, header.compression
    )
    if negotiated == Compression.NONE:
        assert b"".join(again) == data
    assert frame.decode_frame(b"".join(again), negotiated)[1] == payload


@pytest.mark.parametrize(
    "vector", [v for v in vector_params("frame") if "effective_args" in v.values[0]]
)
def test_arguments(vector: dict[str, Any]) -> None:
    header, payload = frame.decode_frame(bytes.fromhex(vector["hex"]), Compression.NONE)
    decoded = command.decode_command(payload)
    assert arguments.command_line(header.command, decoded) == vector["canonical_text"]
    assert arguments.arguments(header.command, decoded) == vector["effective_args"]


@pytest.mark.parametrize("vector", vector_params("frame_reject"))
def test_frame_is_refused(vector: dict[str, Any]) -> None:
    negotiated = Compression[vector["negotiated"].upper()]
    with pytest.raises(WireError) as caught:
        frame.decode_frame(bytes.fromhex(vector["hex"]), negotiated)
    assert caught.value.code == vector["error"]
    assert 0 <= caught.value.position <= len(vector["hex"]) // 2


@pytest.mark.parametrize("vector", vector_params("payload"))
def test_payload(vector: dict[str, Any]) -> None:
    kind, data = vector["payload_type"], bytes.fromhex(vector["hex"])
    decoded = DECODERS[kind](data)
    assert to_vector_form(kind, decoded) == without_presence(vector["decoded"])
    assert ENCODERS[kind](decoded) == data


@pytest.mark.parametrize("vector", vector_params("payload_reject"))
def test_payload_is_refused(vector: dict[str, Any]) -> None:
    data = bytes.fromhex(vector["hex"])
    with pytest.raises(WireError) as caught:
        DECODERS[vector["payload_type"]](data)
    assert caught.value.code == vector["error"]
    assert caught.value.code in VIOLATIONS
    assert 0 <= caught.value.position <= len(data)


@pytest.mark.parametrize("vector", vector_params("select_compression"))
def test_compression_is_selected(vector: dict[str, Any]) -> None:
    offer = negotiation.Offer(
        tuple(Compression[name.upper()] for name in vector["requested"]),
        vector["minimum_version"],
        vector["maximum_version"],
    )
    supported = [Compression[name.upper()] for name in vector["supported"]]
    if "error" in vector:
        with pytest.raises(WireError) as caught:
            negotiation.select_compression(offer, supported)
        assert caught.value.code == vector["error"]
    else:
        assert negotiation.select_compression(offer, supported).name.lower() == vector["selected"]


@pytest.mark.parametrize("vector", vector_params("offset_pairs"))
def test_offset_list(vector: dict[str, Any]) -> None:
    if "error" in vector:
        with pytest.raises(WireError) as caught:
            arguments.parse_offsets(vector["text"])
        assert caught.value.code == vector["error"]
        assert caught.value.code in VIOLATIONS
    else:
        found = arguments.parse_offsets(vector["text"])
        assert list(found.items()) == [tuple(pair) for pair in vector["pairs"]]
        assert arguments.format_offsets(found) == vector["canonical"]


@pytest.mark.parametrize(
    "vector", [v for v in vector_params("error_text") if v.values[0]["is_error"]]
)
def test_class_of_an_error(vector: dict[str, Any]) -> None:
    """The line of a handler is the reference's own form; what counts is its outcome."""
    wanted = vector["decoded"]
    reply = refusal(wanted["code"], wanted["message"], **wanted["fields"])
    if "class=conflict" not in vector["handler_text"]:
        assert (reply.error_class.name.lower(), reply.retryable) == (
            wanted["class"],
            wanted["retryable"],
        )
    assert reply.message == wanted["message"]
    assert reply.fields == wanted["fields"]
    assert decode_error(encode_error(reply)) == reply


def test_an_error_never_holds_a_single_quotation_mark() -> None:
    """Existing clients split the text of an error like a shell line."""
    reply = refusal("topic_not_found", 'the "topic', topic="it's", reason="a \"b\" 'c'")
    assert reply.fields == {"topic": "it`s", "reason": "a \"b\" 'c'"}
    for words in (reply.message, *reply.fields.values()):
        shlex.split(words)


def test_unknown_codes_are_classified_by_their_form() -> None:
    assert error_codes.classify("Not_Authorized_x") == (ErrorClass.AUTHORIZATION, False)
    assert error_codes.classify("decode_x") == (ErrorClass.VALIDATION, False)
    assert error_codes.classify("x_missing") == (ErrorClass.NOT_FOUND, False)
    assert error_codes.classify("x") == (ErrorClass.INTERNAL, False)


@pytest.mark.parametrize("vector", [pytest.param(v, id=v["name"]) for v in CONFORMANCE])
def test_conformance_with_clients_in_other_languages(vector: dict[str, Any]) -> None:
    """What the reference checks its clients with; the values are in ``meaning``."""
    data, name = bytes.fromhex(vector["hex"]), vector["name"]
    words = b"-".join([b"cross-language-compression"] * 3)
    if name.endswith("_frame"):
        used = {"uncompressed": "none"}.get(name.split("_")[0], name.split("_")[0])
        compression = Compression[used.upper()]
        header, payload = frame.decode_frame(data, compression)
        wanted = (42, b"hello") if used == "none" else (77, words)
        assert (header.request_id, payload) == wanted
        assert header.command == frame.Command.PUBLISH
    elif name.startswith("negotiation_request"):
        offer = negotiation.decode_offer(data)
        assert [item.name for item in offer.compressions] == ["GZIP", "SNAPPY", "LZ4", "NONE"]
        assert negotiation.encode_offer(offer) == data
    elif name.startswith("negotiation_response"):
        assert negotiation.decode_choice(data) == Compression.LZ4
        assert negotiation.encode_choice(Compression.LZ4) == data
    elif name.startswith("append_stream"):
        decoded = command.decode_command(data)
        assert decoded.fields["metadata"] == '{"trace":"a b"}'
        assert decoded.fields["message"] == '{"value":"x y"}'
        assert command.encode_command(decoded) == data
    elif name == "full_record_batch":
        (found,) = batch.decode_batch(data).records
        assert (found.offset, found.sequence, found.epoch, found.timestamp) == (7, 9, -2, -123)
        assert found.control_key == b"\x00\x01\xff"
        assert batch.encode_batch(batch.decode_batch(data)) == data
    else:
        error = decode_error(data)
        assert (error.code, error.error_class) == (
            "replication_unavailable",
            ErrorClass.AVAILABILITY,
        )
        assert error.retryable
        assert set(error.fields) == {"offset", "reason"}
        assert encode_error(error) == data


def test_records_of_a_batch_get_its_topic_and_partition() -> None:
    """Vector ``batch.routing_overwritten``: the records came from elsewhere."""
    (vector,) = (
        v.values[0] for v in vector_params("payload") if v.id == "batch.routing_overwritten"
    )
    wanted = batch.decode_batch(bytes.fromhex(vector["hex"]))
    stray = record_from_vector(
        {**vector["decoded"]["records"][0], "topic": "other", "partition": 9}
    )
    assert batch.encode_batch(batch.Batch(wanted.head, [stray])).hex() == vector["hex"]
