"""Load the golden test vectors of ``__consumer_offsets``, and replay their records.

The tests of the format, the replay, the coordinator and the loader share them.
"""

import base64
import json
from pathlib import Path
from typing import Any

from cursus.formats.consumer_offsets.foreign_records import UnversionedRecord, read_unversioned
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.canonical import JsonError
from cursus.formats.record import Record
from cursus.replay.batches import Batch
from cursus.replay.checks.consumer_groups import ConsumerReplay
from cursus.replay.checks.consumer_state import ConsumerResult, GroupState
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.records import ScannedRecord

GOLDEN = Path(__file__).resolve().parents[2] / "fixtures" / "golden"
VECTORS: dict[str, Any] = json.loads(
    (GOLDEN / "consumer-metadata" / "vectors.json").read_text("utf-8")
)


def replay(records: list[dict[str, Any]], partitions: int) -> ConsumerResult:
    return start_replay(records, partitions).finish()


def start_replay(records: list[dict[str, Any]], partitions: int) -> ConsumerReplay:
    """Return a replay that has visited ``records`` and is not finished yet."""
    state = ConsumerReplay(partitions)
    feed(state, records, partitions)
    return state


def feed(state: ConsumerReplay, records: list[dict[str, Any]], partitions: int) -> None:
    """Pass the records of a vector to the replay ``state``, in one batch for each partition."""
    for partition in range(partitions):
        batch = []
        for number, item in enumerate(r for r in records if r["partition"] == partition):
            payload = (
                base64.b64decode(item["payload_base64"])
                if "payload_base64" in item
                else item["payload"].encode()
            )
            record = Record(
                b"__consumer_offsets",
                partition,
                item["offset"],
                key=item["key"].encode(),
                payload=payload,
            )
            batch.append(ScannedRecord(number, 100, record))
        ref = SegmentRef(
            f"p{partition}", "__consumer_offsets", partition, 0, 0, True, False, True, True
        )
        state.visit(Batch(ref, batch, reachable=True))


def as_vector(group: GroupState) -> dict[str, Any]:
    """Return the state of a group in the JSON form that the vectors use."""
    return {
        "epoch": group.epoch,
        "generation": 0,
        "members": 0,
        "offsets": {
            topic: {str(p): o for p, o in offsets.items()}
            for topic, offsets in group.offsets.items()
        },
        "partition_count": group.partition_count,
        "revisions": group.revisions,
        "topic": group.topic,
    }


def decode_unversioned(payload: bytes) -> UnversionedRecord:
    """Decode a payload without a version. Never raises an error."""
    try:
        value = canonical_json.parse(payload)
    except JsonError:
        return UnversionedRecord("invalid_json")
    return read_unversioned(value) if isinstance(value, dict) else UnversionedRecord("unrecognised")
