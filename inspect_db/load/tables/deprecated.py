"""Write the deprecated tables ``unreachable_runs`` and ``producer_runs``.

:mod:`inspect_db.load.pipeline` calls this module, so that SQL written for schema 2 keeps working.
Other deprecated tables are views. These two cannot be, because a build may omit the records.

``unreachable_runs`` has the ranges of records that follow damage in a segment. ``producer_runs``
summarises the sequence numbers of each producer and epoch. ``outdated`` has, for each producer, the
epoch from which an update must replace its rows.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Final

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition, Plan
from inspect_db.load.bulk import insert_arrays, store_names
from inspect_db.load.scan.cache import ScanResults
from inspect_db.load.tables.sequences import count_sequences
from inspect_db.load.tables.stale_rows import LowestEpochs, OutdatedRows
from inspect_db.load.writer import Writer
from inspect_db.values import SqlName, SqlNumber, name, number

_FROM_PARTITION: Final = "from producer_runs where topic = ? and partition = ?"


def load_runs(
    writer: Writer, plan: Plan, segments: ScanResults, outdated: OutdatedRows | None
) -> None:
    """Write ``unreachable_runs``, and all rows of ``producer_runs`` or the ``outdated`` ones."""
    writer.insert(
        "unreachable_runs",
        (
            {"file_id": scan.segment.path} | asdict(run)
            for partition in plan.partitions.values()
            for scan in (*partition.log.segments, *partition.log.deleted)
            for run in scan.unreachable
        ),
    )
    connection = writer.connection
    changed = outdated.producers if outdated is not None else {}
    for key, lowest in changed.items():
        connection.executemany(
            f"delete {_FROM_PARTITION} and producer = ? and epoch >= ?",
            [(*_store_key(key), *pair) for pair in lowest.items()],
        )
    for key, partition in plan.partitions.items():
        # A change of the manifest can add or remove all rows, although no segment has changed.
        if not partition.live:
            connection.execute(f"delete {_FROM_PARTITION}", _store_key(key))
        elif not connection.execute(f"select 1 {_FROM_PARTITION} limit 1", _store_key(key)).get:
            _insert_runs(writer, key, partition, segments, None)
        elif key in changed:
            _insert_runs(writer, key, partition, segments, changed[key])


def _store_key(key: PartitionKey) -> tuple[SqlName, SqlNumber]:
    return name(key[0]), number(key[1])


def _insert_runs(
    writer: Writer,
    key: PartitionKey,
    partition: Partition,
    segments: ScanResults,
    outdated_epochs: LowestEpochs | None,
) -> None:
    scans = partition.log.segments
    names, table = count_sequences(
        (runs for scan in scans for runs in segments.producer_runs(scan.segment)), outdated_epochs
    )
    if table:
        table["producer"] = store_names(names, table["producer"])
        partition_columns = dict(zip(("topic", "partition"), _store_key(key), strict=True))
        insert_arrays(
            writer.connection, "producer_runs", len(table["epoch"]), {**partition_columns, **table}
        )
