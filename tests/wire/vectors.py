"""The golden vectors of Wire v2, and decoded values in the form that they use."""

import json
from pathlib import Path
from typing import Any

import pytest

from cursus.wire.batch import Batch
from cursus.wire.command import CommandPayload
from cursus.wire.error_reply import ErrorReply
from cursus.wire.negotiation import Offer
from cursus.wire.record import WireRecord

GOLDEN = Path(__file__).resolve().parent.parent.parent / "fixtures" / "golden" / "wire-v2"
VECTORS: dict[str, Any] = json.loads((GOLDEN / "vectors.json").read_text("utf-8"))
CONFORMANCE: list[dict[str, Any]] = json.loads((GOLDEN / "conformance.json").read_text("utf-8"))[
    "vectors"
]

#: Names of the vectors for fields that have other names here.
RENAMED = {
    "sequence": "seq_num",
    "control_type": "control_batch_type",
    "control_version": "control_batch_version",
    "control_coordinator_epoch": "control_batch_coordinator_epoch",
    "control_key": "control_batch_key_hex",
    "control_value": "control_batch_value_hex",
}


def vector_params(kind: str) -> list[Any]:
    """Test parameters for every vector of a kind."""
    return [pytest.param(v, id=v["name"]) for v in VECTORS["vectors"] if v["vector"] == kind]


def without_presence(decoded: dict[str, Any]) -> dict[str, Any]:
    """A decoded value without the presence bits of records, which follow from the fields."""
    fields = {name: value for name, value in decoded.items() if name != "presence_hex"}
    if "records" in fields:
        fields["records"] = [without_presence(record) for record in fields["records"]]
    return fields


def record_from_vector(values: dict[str, Any]) -> WireRecord:
    """A record from its decoded form in a vector."""
    fields: dict[str, Any] = {}
    for name in WireRecord.__struct_fields__:
        value = values[RENAMED.get(name, name)]
        if name in {"control_key", "control_value"}:
            fields[name] = None if value is None else bytes.fromhex(value)
        else:
            fields[name] = value.encode() if isinstance(value, str) else value
    return WireRecord(**fields)


def to_vector_form(kind: str, value: Any) -> Any:
    """A decoded value as the vectors write it."""
    return {
        "command": _command,
        "record": _record,
        "batch": _batch,
        "error": _error,
        "negotiation_request": _offer,
        "negotiation_response": lambda chosen: {
            "compression": chosen.name.lower(),
            "type": "negotiation_response",
            "version": 2,
        },
    }[kind](value)


def _command(value: CommandPayload) -> dict[str, Any]:
    fields = [list(pair) for pair in value.fields.items()]
    return {"fields": fields, "positionals": list(value.positionals), "type": "command"}


def _record(value: WireRecord) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name in WireRecord.__struct_fields__:
        field_value = getattr(value, name)
        if name in {"control_key", "control_value"}:
            field_value = None if field_value is None else field_value.hex()
        fields[RENAMED.get(name, name)] = (
            field_value.decode() if isinstance(field_value, bytes) else field_value
        )
    return fields


def _batch(value: Batch) -> dict[str, Any]:
    return {
        "acks": value.head.acks,
        "batch_end": value.head.last_sequence,
        "batch_start": value.head.first_sequence,
        "idempotent": value.head.idempotent,
        "partition": value.head.partition,
        "records": [_record(record) for record in value.records],
        "topic": value.head.topic.decode(),
        "type": "batch",
    }


def _error(value: ErrorReply) -> dict[str, Any]:
    return {
        "class": value.error_class.name.lower(),
        "class_id": value.error_class.value,
        "code": value.code,
        "fields": dict(value.fields),
        "message": value.message,
        "retryable": value.retryable,
        "type": "error",
    }


def _offer(value: Offer) -> dict[str, Any]:
    return {
        "compressions": [item.name.lower() for item in value.compressions],
        "maximum_version": value.highest_version,
        "minimum_version": value.lowest_version,
        "type": "negotiation_request",
    }
