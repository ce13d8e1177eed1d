"""Write a log directory with a canary string wherever user data can be stored.

The redaction tests search their output for the canary, to prove that no user data leaks.
"""

import base64
import json
import shutil
from pathlib import Path

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record

#: Every secret contains this. Its hex and base64 forms are easy to search for.
CANARY = b"CANARYbird"
AS_OF = "2030-01-01"
ORDERS = f"orders/{layout.segment_log(0, 0)}"
SNAPSHOTS = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
KEYS = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_KEYS)


def secret(place: str) -> bytes:
    return b'{"id":"%s \\\\ %s <gr\xc3\xbc\xc3\x9fe>"}' % (CANARY * 3, place.encode())


def write(log_dir: Path) -> Path:
    with BlockingRuntime.start(str(log_dir)) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 2})
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        records = [
            Record(
                key=CANARY + b"-%d" % (number % 3),
                payload=secret(f"payload {number}"),
                metadata=secret("metadata"),
                event_type=CANARY + b"-type",
            )
            for number in range(40)
        ]
        storage.publish("orders", 0, records)
        storage.publish("orders", 1, [Record(key=b"k", payload=secret("staged"))])
        for version in (1, 2):
            for key in (CANARY + b"-cart", b"a", b"b"):
                event = Record(key=key, payload=secret("event"), aggregate_version=version)
                storage.append_event("carts", 0, event)
            storage.save_aggregate_snapshot("carts", 0, CANARY + b"-cart", version, secret("state"))
        storage.register_group("billing", "orders", 2)
        storage.commit_offsets("billing", "orders", {0: 7})
        now = timestamps.parse_user_time(AS_OF)
        message = tj.Message(
            "orders",
            producer_id="till",
            sequence=1,
            payload=secret("staged").decode(),
            key=secret("staged key").decode(),
            metadata=secret("staged metadata").decode(),
        )
        for revision in (1, 2, 3):
            state = {"id": "pay", "producer": "till", "revision": revision, "state": "open"}
            staged = [tj.StagedRecord("orders", 1, message)]
            storage.journal_append(
                state | {"messages": staged, "created_at": now, "updated_at": now}
            )
    return log_dir


def add_leftovers(log_dir: Path) -> None:
    """What crashes, retention and other programs leave behind."""
    shutil.copy(log_dir / ORDERS, log_dir / layout.compacting_file_name(ORDERS))
    shutil.copy(log_dir / ORDERS, log_dir / layout.deleted_file_name(ORDERS))
    shutil.copy(log_dir / layout.JOURNAL, log_dir / layout.journal_compaction(1))
    export = log_dir / f"export-{CANARY.decode()}"
    export.mkdir()
    for path in (
        export / "rows.csv",
        log_dir / "orders" / f"{CANARY.decode()}.txt",
        log_dir / layout.MANIFEST_TEMP,
        log_dir / layout.LOG_DIR_LOCK,
        log_dir / "orders" / layout.temporary_file_name(layout.hwm_file_name(0)),
        log_dir / "orders" / layout.temporary_file_name(layout.producers_file_name(0)),
        log_dir / "orders" / layout.deleted_file_name(layout.segment_index(0, 0)),
    ):
        path.write_bytes(secret("leftover"))


def traces(data: bytes) -> list[bytes]:
    """The forms of the canary in ``data``. A part of six bytes counts too."""
    forms = [CANARY[at : at + 6] for at in range(len(CANARY) - 5)]
    forms += [CANARY.hex().encode(), CANARY.hex().upper().encode(), b"\\u0043\\u0041"]
    forms += [base64.b64encode(CANARY[at:])[:8] for at in range(3)]
    forms += [json.dumps("grüße")[1:-1].encode(), "grüße".encode()]
    return [form for form in forms if form in data]
