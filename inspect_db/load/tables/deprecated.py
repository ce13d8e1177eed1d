"""Write the deprecated tables ``unreachable_runs`` and ``producer_runs``.

:mod:`inspect_db.load.pipeline` calls this module, so that SQL written for schema 2 keeps working.
Other deprecated tables are views. These two cannot be, because a build may omit the records.

``unreachable_runs`` has the ranges of valid records that follow damage in a segment, where no
broker reads them. ``producer_runs`` has one row for each partition, producer and epoch, with the
first and last sequence number and the counts of gaps and duplicates.

``producer_runs`` grows with every transaction, so an update of a database keeps most of its rows.
If a log has new records of producer ``p`` with the epochs 41 and 42, only the rows of ``p`` from
epoch 41 onwards are *outdated*. They are deleted and computed again.
"""

from dataclasses import asdict
from typing import Final

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition, Plan
from inspect_db.load.bulk import insert_arrays, to_sql_names
from inspect_db.load.scan.cache import ScanResults
from inspect_db.load.tables.sequences import count_sequences
from inspect_db.load.tables.stale_rows import LowestEpochs, OutdatedRows
from inspect_db.load.writer import Writer
from inspect_db.values import SqlName, SqlNumber, to_sql_name, to_sql_number

_FROM_PARTITION: Final = "from producer_runs where topic = ? and partition = ?"


def load_runs(
    writer: Writer, plan: Plan, segments: ScanResults, outdated: OutdatedRows | None
) -> None:
    """Write both tables from the startup check (``plan``) and the scans of the ``segments``.

    ``outdated.producers`` has the lowest outdated epoch of each producer, by partition.
    ``outdated`` is ``None`` to write all rows.
    """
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
    outdated_by_partition = outdated.producers if outdated is not None else {}
    for key, lowest_epochs in outdated_by_partition.items():
        connection.executemany(
            f"delete {_FROM_PARTITION} and producer = ? and epoch >= ?",
            [(*_to_sql_key(key), *pair) for pair in lowest_epochs.items()],
        )
    for key, partition in plan.partitions.items():
        # Only a partition that a broker opens at startup has rows. That depends on the topic
        # manifest, so a partition can lose or gain all rows although no segment has changed.
        if not partition.is_opened_by_broker:
            connection.execute(f"delete {_FROM_PARTITION}", _to_sql_key(key))
        elif not connection.execute(f"select 1 {_FROM_PARTITION} limit 1", _to_sql_key(key)).get:
            # The partition has no rows, so write all of them.
            _insert_runs(writer, key, partition, segments, outdated_epochs=None)
        elif key in outdated_by_partition:
            _insert_runs(writer, key, partition, segments, outdated_by_partition[key])


def _to_sql_key(key: PartitionKey) -> tuple[SqlName, SqlNumber]:
    topic, partition = key
    return to_sql_name(topic), to_sql_number(partition)


def _insert_runs(
    writer: Writer,
    key: PartitionKey,
    partition: Partition,
    segments: ScanResults,
    outdated_epochs: LowestEpochs | None,
) -> None:
    """Insert the outdated rows of a partition, or all rows if ``outdated_epochs`` is ``None``."""
    scans = partition.log.segments
    names, table = count_sequences(
        (runs for scan in scans for runs in segments.producer_runs(scan.segment)), outdated_epochs
    )
    # ``table`` maps column names to arrays. Its ``producer`` column holds indexes into ``names``.
    if table:
        table["producer"] = to_sql_names(names, table["producer"])
        partition_columns = dict(zip(("topic", "partition"), _to_sql_key(key), strict=True))
        insert_arrays(
            writer.connection, "producer_runs", len(table["epoch"]), {**partition_columns, **table}
        )
