"""Load the two tables of schema 2 that no view can replace if a build omits the records."""

from __future__ import annotations

from dataclasses import asdict
from typing import Final

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition, Plan
from inspect_db.load.bulk import insert_arrays, store_names
from inspect_db.load.scan.cache import KnownSegments
from inspect_db.load.tables.sequences import count_sequences
from inspect_db.load.tables.stale_rows import LowestEpochs, Outdated
from inspect_db.load.writer import Writer
from inspect_db.values import SqlName, SqlNumber, name, number

_OF_PARTITION: Final = "from producer_runs where topic = ? and partition = ?"


def load_runs(
    writer: Writer, judged: Plan, known: KnownSegments, outdated: Outdated | None
) -> None:
    """Write ``unreachable_runs``, and all rows of ``producer_runs`` or the ``outdated`` ones."""
    writer.insert(
        "unreachable_runs",
        (
            {"file_id": scan.segment.path} | asdict(run)
            for partition in judged.partitions.values()
            for scan in (*partition.log.segments, *partition.log.deleted)
            for run in scan.unreachable
        ),
    )
    connection = writer.connection
    changed = outdated.producers if outdated is not None else {}
    for key, lowest in changed.items():
        connection.executemany(
            f"delete {_OF_PARTITION} and producer = ? and epoch >= ?",
            [(*_store_key(key), *pair) for pair in lowest.items()],
        )
    for key, partition in judged.partitions.items():
        # A change of the manifest can add or remove all rows, although no segment has changed.
        if not partition.live:
            connection.execute(f"delete {_OF_PARTITION}", _store_key(key))
        elif not connection.execute(f"select 1 {_OF_PARTITION} limit 1", _store_key(key)).get:
            _insert_runs(writer, key, partition, known, None)
        elif key in changed:
            _insert_runs(writer, key, partition, known, changed[key])


def _store_key(key: PartitionKey) -> tuple[SqlName, SqlNumber]:
    return name(key[0]), number(key[1])


def _insert_runs(
    writer: Writer,
    key: PartitionKey,
    partition: Partition,
    known: KnownSegments,
    wanted: LowestEpochs | None,
) -> None:
    scans = partition.log.segments
    names, table = count_sequences(
        (runs for scan in scans for runs in known.producer_runs(scan.segment)), wanted
    )
    if table:
        table["producer"] = store_names(names, table["producer"])
        place = dict(zip(("topic", "partition"), _store_key(key), strict=True))
        insert_arrays(writer.connection, "producer_runs", len(table["epoch"]), {**place, **table})
