"""Independent encoders and decoders of the storage formats, for the contradiction campaign.

They are written from the specification and import nothing from the product, so that a bug in a
codec cannot affect both sides of a comparison. The decoders only need to read what these encoders
wrote. They stop at the first incomplete frame, and never raise an error.
"""

import hashlib
import json
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final

INTERNAL: Final = "__consumer_offsets"
JOURNAL: Final = "__transaction_state.journal"
MANIFEST: Final = "__topic_metadata.json"
LAST: Final = 2**64 - 1
MARKER_PAYLOAD: Final = b"__cursus_txn_control_marker__"


@dataclass(frozen=True, slots=True)
class Record:
    """A record of a partition log, without its address (docs/spec/segments.md, section 4)."""

    payload: bytes = b""
    key: bytes = b""
    producer: bytes = b""
    sequence: int = 0
    epoch: int = 0
    event: tuple[bytes, int, int, bytes] = (b"", 0, 0, b"")
    transaction: tuple[bytes, bytes, bytes] = (b"", b"", b"")
    control: tuple[bytes, int, int, bytes, bytes] = (b"", 0, 0, b"", b"")

    @property
    def version(self) -> int:
        """Version of the aggregate that this event made; 0 for none."""
        return self.event[2]

    @property
    def is_marker(self) -> bool:
        return bool(self.transaction[2])


def _text(value: bytes) -> bytes:
    return len(value).to_bytes(2, "big") + value


def frame(topic: str, partition: int, offset: int, item: Record) -> bytes:
    """One frame of a log."""
    kind, schema, version, metadata = item.event
    control, control_version, coordinator, control_key, control_value = item.control
    body = b"".join((
        b"CDM2", _text(topic.encode()), struct.pack(">IQ", partition, offset),
        _text(item.producer), struct.pack(">QQI", item.sequence, item.epoch, len(item.payload)),
        item.payload, _text(kind), struct.pack(">IQ", schema, version), _text(metadata),
        _text(item.key), *map(_text, item.transaction), _text(control),
        struct.pack(">hq", control_version, coordinator), _text(control_key), _text(control_value),
    ))  # fmt: skip
    return len(body).to_bytes(4, "big") + body


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 4

    def take(self, size: int) -> bytes:
        self._at += size
        if self._at > len(self._data):
            raise ValueError("cut off")
        return self._data[self._at - size : self._at]

    def number(self, size: int, *, signed: bool = False) -> int:
        return int.from_bytes(self.take(size), "big", signed=signed)

    def text(self, width: int = 2) -> bytes:
        return self.take(self.number(width))


@lru_cache(maxsize=4096)
def _record(body: bytes) -> tuple[int, Record]:
    """Offset and record of one whole frame body."""
    read = _Reader(body)
    read.text()
    read.number(4)
    offset = read.number(8)
    producer, sequence, epoch, payload = read.text(), read.number(8), read.number(8), read.text(4)
    event = (read.text(), read.number(4), read.number(8), read.text())
    key = read.text()
    transaction = (read.text(), read.text(), read.text())
    control = (
        read.text(),
        read.number(2, signed=True),
        read.number(8, signed=True),
        read.text(),
        read.text(),
    )
    found = Record(payload, key, producer, sequence, epoch, event, transaction, control)
    return offset, found


def records(log: bytes) -> Iterator[tuple[int, Record]]:
    """Offsets and records from the start of a log to its first frame that is not whole."""
    at = 0
    while at + 8 <= len(log):
        end = at + 4 + int.from_bytes(log[at : at + 4], "big")
        if end > len(log) or log[at + 4 : at + 8] != b"CDM2":
            return
        try:
            yield _record(log[at + 4 : end])
        except ValueError:
            return
        at = end


def marker(transaction: str, epoch: int, kind: str = "commit") -> Record:
    """The control record that decides a transaction in one partition."""
    state = {"commit": b"committed", "abort": b"aborted"}[kind]
    return Record(
        payload=MARKER_PAYLOAD,
        producer=f"txn-marker:{transaction}:{kind}".encode(),
        sequence=1,
        epoch=epoch,
        transaction=(transaction.encode(), state, kind.encode()),
        control=(
            b"transaction",
            2,
            epoch,
            struct.pack(">hh", 0, int(kind == "abort")),
            struct.pack(">hi", 0, epoch),
        ),
    )


def staged(topic: str, partition: int, item: Record) -> dict[str, Any]:
    """A record as the journal stages it (docs/spec/journal.md, section 1.3)."""
    kind, schema, version, metadata = item.event
    return {
        "Topic": topic,
        "Partition": partition,
        "Message": {
            "Topic": "", "Partition": 0, "Offset": 0, "Timestamp": 0,
            "ProducerID": item.producer.decode(), "SeqNum": item.sequence,
            "Payload": item.payload.decode(), "Key": item.key.decode(), "Epoch": item.epoch,
            "EventType": kind.decode(), "SchemaVersion": schema, "AggregateVersion": version,
            "Metadata": metadata.decode(), "EventID": "", "PayloadDigest": "",
            "TransactionalID": item.transaction[0].decode(), "TransactionState": "open",
            "TransactionMarker": "", "ControlBatchType": "", "ControlBatchVersion": 0,
            "ControlBatchCoordinatorEpoch": 0, "ControlBatchKey": None, "ControlBatchValue": None,
            "RetryCount": 0, "Retry": False,
        },
    }  # fmt: skip


def unstaged(item: Mapping[str, Any]) -> tuple[str, int, Record]:
    """Topic, partition and record of a staged message: what finishing it writes."""
    message = item["Message"]
    names = ("EventType", "Metadata", "Payload", "Key", "ProducerID", "TransactionalID")
    kind, metadata, payload, key, producer, name = (message[each].encode() for each in names)
    event = (kind, message["SchemaVersion"], message["AggregateVersion"], metadata)
    found = Record(payload, key, producer, message["SeqNum"], message["Epoch"], event)
    return item["Topic"], item["Partition"], replace(found, transaction=(name, b"open", b""))


def compact(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def journal(states: Iterable[Mapping[str, Any]]) -> bytes:
    """A journal of version 1: one snapshot a frame; members that are empty are left out."""
    found = []
    for state in states:
        kept = {name: value for name, value in state.items() if value or name == "epoch"}
        payload = compact({"version": 1, "transaction": kept})
        found.append(len(payload).to_bytes(4, "big") + payload)
        found.append(zlib.crc32(payload).to_bytes(4, "big"))
    return b"".join(found)


def transactions(data: bytes) -> dict[str, dict[str, Any]]:
    """The last state of each id in a journal that :func:`journal` wrote."""
    found, at = {}, 0
    while at + 4 <= len(data):
        end = at + 4 + int.from_bytes(data[at : at + 4], "big")
        payload = data[at + 4 : end]
        if data[end : end + 4] != zlib.crc32(payload).to_bytes(4, "big"):
            break
        state = json.loads(payload)["transaction"]
        found[state["id"]] = {"messages": [], "offsets": [], "expired": False} | state
        at = end + 4
    return found


def manifest(topics: Iterable[Mapping[str, Any]]) -> bytes:
    """``topics``: members that differ from those of a plain topic."""
    written = []
    for topic in topics:
        policy = {"cleanup_policy": topic.get("cleanup", "delete"), "partitioner": "hash_key"}
        plain = {
            "name": "", "revision": 1, "lifecycle_epoch": 1, "partitions": 1,
            "replication_factor": 1, "idempotent": False, "event_sourcing": False,
        }  # fmt: skip
        given = {name: value for name, value in topic.items() if name in plain}
        written.append(plain | given | {"policy": policy | {"auth_policy": "open"}})
    return json.dumps({"version": 3, "topics": written}, indent=2).encode() + b"\n"


def producers(states: Mapping[str, tuple[int, int]]) -> bytes:
    entries = {name: {"epoch": states[name][0], "seq": states[name][1]} for name in sorted(states)}
    return compact(entries) + b"\n"


def fnv1a(data: bytes) -> int:
    found = 0xCBF29CE484222325
    for byte in data:
        found = (found ^ byte) * 0x100000001B3 % 2**64
    return found


def group_record(kind: str, group: str, epoch: int, **more: Any) -> Record:
    """A record of ``__consumer_offsets`` (docs/spec/consumer-metadata.md, section 2)."""
    if kind == "offset_snapshot":
        hashed, prefix = f"{group}\0{more['topic']}", "offset"
    else:
        hashed, prefix = group, "group"
    key = f"cursus.consumer.{prefix}.v1.{hashlib.sha256(hashed.encode()).hexdigest()}"
    first = {name: more[name] for name in ("topic", "partition_count") if name in more}
    last = {name: more[name] for name in ("revision", "offsets") if name in more}
    value = {"version": 1, "type": kind, "group": group, **first, "epoch": epoch, **last}
    return Record(compact(value | {"timestamp": "2026-09-01T10:00:00Z"}), key.encode())


def committed(logs: Iterable[bytes]) -> dict[tuple[str, str, int], int]:
    """Highest offset that any snapshot commits, by (group, topic, partition)."""
    found: dict[tuple[str, str, int], int] = {}
    for log in logs:
        for _, item in records(log):
            value = json.loads(item.payload)
            for offset in value.get("offsets") or ():
                key = (value["group"], value["topic"], offset["partition"])
                found[key] = max(found.get(key, 0), offset["offset"])
    return found


def aggregate_files(events: Iterable[tuple[int, Record]]) -> tuple[bytes, bytes]:
    """Index and keys of the aggregates in a log (docs/spec/journal.md, section 7)."""
    index, keys = [], {}
    for offset, item in events:
        if item.key and item.version:
            hashed = fnv1a(item.key)
            keys.setdefault(item.key, struct.pack(">QH", hashed, len(item.key)) + item.key)
            index.append(struct.pack(">QQQQ", hashed, item.version, offset, 0))
    return b"".join(index), b"".join(keys.values())


def aggregate_snapshot(key: bytes, version: int, payload: bytes) -> bytes:
    return _text(key) + struct.pack(">QI", version, len(payload)) + payload


def aggregate_snapshots(data: bytes) -> dict[bytes, int]:
    """Version of the last snapshot of each key."""
    found, at = {}, 0
    while at + 14 <= len(data):
        end = at + 2 + int.from_bytes(data[at : at + 2], "big")
        size = int.from_bytes(data[end + 8 : end + 12], "big")
        if end + 12 + size > len(data):
            break
        found[data[at + 2 : end]] = int.from_bytes(data[end : end + 8], "big")
        at = end + 12 + size
    return found
