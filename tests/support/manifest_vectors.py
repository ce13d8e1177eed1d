"""Load the golden test vectors of the topic manifest, for format and storage tests."""

import json
from pathlib import Path
from typing import Any

from cursus.formats.json.schema import to_json_object
from cursus.formats.metadata import manifest as tm

GOLDEN = Path(__file__).resolve().parents[2] / "fixtures" / "golden"
VECTORS: dict[str, Any] = json.loads((GOLDEN / "manifest" / "vectors.json").read_text("utf-8"))


def policy_of(value: dict[str, Any]) -> tm.Policy:
    lists = {k: tuple(v) for k, v in value.items() if isinstance(v, list)}
    base = {"cleanup_policy": "", "partitioner": "", "auth_policy": ""}
    return tm.Policy(**{**base, **value, **lists})


def definition_of(value: dict[str, Any]) -> tm.TopicDefinition:
    """Convert the JSON of a vector to a topic definition."""
    rest = {k: v for k, v in value.items() if k != "policy"}
    return tm.TopicDefinition(**rest, policy=policy_of(value.get("policy") or {}))


def definition_json(definition: tm.TopicDefinition) -> Any:
    """Convert a topic definition to the JSON value that the manifest stores."""
    return json.loads(tm.canonical_json.encode_compact(to_json_object(definition, tm.DEFINITION)))
