"""Write log directories in the formats of later releases (docs/spec/later-generations.md).

The tests of the inspector and of restore use them as input.

Nothing here uses the encoders of the project, and the checksum is computed bit by bit.
"""

import hashlib
import json
import struct
import zlib

TIME = "2026-11-01T10:00:00Z"
INSTANCE = "instance-0123456789"


def _entry(value):
    for _ in range(8):
        value = (value >> 1) ^ (0x82F63B78 * (value & 1))
    return value


_TABLE = [_entry(byte) for byte in range(256)]


def with_crc(data):
    """``data``, followed by its CRC32C."""
    value = 0xFFFFFFFF
    for byte in data:
        value = _TABLE[(value ^ byte) & 255] ^ (value >> 8)
    return data + (value ^ 0xFFFFFFFF).to_bytes(4)


def text(value, size=2):
    value = value.encode() if isinstance(value, str) else value
    return len(value).to_bytes(size) + value


def frame(digit, topic, offset, payload, *, partition=0, **more):
    """A frame with the magic ``CDM<digit>``."""
    get = more.get
    data = b"CDM%d" % digit + text(topic) + struct.pack(">IQ", partition, offset)
    data += text(get("producer", "")) + struct.pack(">QQ", get("sequence", 0), get("epoch", 0))
    if digit >= 5:
        data += get("leader_epoch", 7).to_bytes(8)
    data += text(payload, 4) + text(get("event_type", ""))
    data += struct.pack(">IQ", 0, get("version", 0)) + text("") + text(get("key", ""))
    data += text(get("txn", "")) + text(get("state", "")) + text(get("marker", ""))
    data += text("transaction" if get("marker") else "") + bytes(14)
    if digit >= 3:
        data += text(get("event_id", "")) + text(get("digest", ""))
    if digit >= 6:
        data += get("time", 1_793_000_000_000 + offset).to_bytes(8)
    return text(with_crc(data) if digit >= 4 else data, 4)


def write_log(logs, topic, frames, *, partition=0, base=0, hwm=None):
    folder = logs / topic
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"partition_{partition}_segment_{base:020d}.log"
    path.write_bytes(b"".join(frames))
    end = base + len(frames) if hwm is None else hwm
    (folder / f"partition_{partition}.hwm").write_text(f'{{"version":2,"hwm":{end}}}\n')
    return path


def definition(name, *, policy=(), **more):
    usual = {"cleanup_policy": "delete", "partitioner": "hash_key", "auth_policy": "open"}
    return {
        "name": name,
        "revision": 1,
        "lifecycle_epoch": 1,
        "instance_id": INSTANCE,
        "partitions": 1,
        "replication_factor": 1,
        "idempotent": False,
        "event_sourcing": False,
        **more,
        "policy": usual | dict(policy),
    }


def manifest(*topics, version=4):
    return json.dumps({"retention_time": True, "version": version, "topics": topics}).encode()


def snapshot(key, version, payload):
    """One entry of a ``_snapshots_v2.dat``."""
    return with_crc(text(key) + version.to_bytes(8) + text(payload, 4))


def journal(*transactions, version=3):
    common = {"mode": "transactional_processing_v1", "producer": "p", "revision": 3}
    common |= {"created_at": TIME, "updated_at": TIME}
    bodies = (json.dumps({"version": version, "transaction": common | it}) for it in transactions)
    return b"".join(text(body, 4) + zlib.crc32(body.encode()).to_bytes(4) for body in bodies)


def consumer(version, kind, group, *, epoch=1, **members):
    """The key and the payload of a record of ``__consumer_offsets``."""
    topic = members.get("topic", "")
    transaction = (members.get("transactional_id", ""), str(members.get("producer_epoch", 0)))
    word, *parts = {
        "offset_snapshot": ("offset", topic),
        "transactional_offset_snapshot": ("txn-offset", topic, *transaction),
        "group_lifecycle_snapshot": ("lifecycle",),
        "transaction_offset_reservations": ("offset-reservations",),
    }.get(kind, ("group",))
    digest = hashlib.sha256("\0".join((group, *parts)).encode()).hexdigest()
    head = {"version": version, "type": kind, "group": group, "epoch": epoch}
    payload = json.dumps(head | members | {"timestamp": TIME}, separators=(",", ":"))
    return f"cursus.consumer.{word}.v1.{digest}", payload


def commit(group, topic, revision, offset, *, version=1, partition=0, **more):
    offsets = [{"partition": partition, "offset": offset}]
    members = {"topic": topic, "revision": revision, "offsets": offsets, **more}
    kind = "transactional_offset_snapshot" if version in {3, 7} else "offset_snapshot"
    return consumer(version, kind, group, **members)


def registration(group, *topics, **more):
    listed = [{"topic": topic, "partition": 0} for topic in topics]
    return consumer(2, "group_registration", group, topics=topics, topic_partitions=listed, **more)


def write_consumers(logs, records):
    """Each record goes to the partition that its key selects."""
    frames = [[], [], [], []]
    for key, payload in records:
        value = 0xCBF29CE484222325
        for byte in key.encode():
            value = (value ^ byte) * 0x100000001B3 % 2**64
        held = frames[value % 4]
        held.append(
            frame(5, "__consumer_offsets", len(held), payload, partition=value % 4, key=key)
        )
    for partition, held in enumerate(frames):
        write_log(logs, "__consumer_offsets", held, partition=partition)


#: The formats of the ten records of ``parcels``, after two upgrades.
DIGITS = (2, 2, 3, 4, 5, 5, 5, 6, 6, 6)


def parcels():
    return [
        frame(digit, "parcels", at, f"parcel {at}", key=f"k{at}", event_id=f"e{at}", digest="d")
        for at, digit in enumerate(DIGITS)
    ]


def write_upgraded_directory(logs):
    """A healthy directory with plain records, events, snapshots and two groups."""
    write_log(logs, "parcels", parcels())
    (logs / "parcels/.cursus_lifecycle_epoch").write_text("2\n")
    events = [frame(5, "ledger", n, f"event {n}", key="a", version=n + 1) for n in range(3)]
    write_log(logs, "ledger", events)
    (logs / "ledger/partition_0").mkdir()
    old = text("a") + (1).to_bytes(8) + text("one", 4)
    (logs / "ledger/partition_0/partition_0_snapshots.dat").write_bytes(old)
    new = b"CRSSNP2\n" + snapshot("a", 2, "two") + snapshot("a", 3, "three")
    (logs / "ledger/partition_0/partition_0_snapshots_v2.dat").write_bytes(new)
    (logs / "parcels/partition_0.lineage").write_bytes(b"CLIN0001")
    (logs / "parcels/partition_0.cleanup-generation").write_bytes(bytes(range(32)))
    (logs / ".consumer-replay-index.json").write_text("{}")
    truncated = {"revision": 3, "lifecycle_epoch": 2, "truncate_revision": 2, "truncate_epoch": 2}
    (logs / "__topic_metadata.json").write_bytes(
        manifest(
            definition("__consumer_offsets", partitions=4, policy={"cleanup_policy": "compact"}),
            definition("ledger", event_sourcing=True, policy={"aggregate_replay": True}),
            definition("parcels", **truncated),
        )
    )
    write_consumers(
        logs,
        [
            consumer(1, "group_registration", "billing", topic="parcels", partition_count=1),
            commit("billing", "parcels", 1, 4),
            registration("audit", "parcels", "ledger", epoch=3),
            commit("audit", "parcels", 1, 2, epoch=3),
            commit("audit", "parcels", 2, 8, epoch=3),
            commit("audit", "ledger", 1, 1, epoch=3),
        ],
    )
    return logs
