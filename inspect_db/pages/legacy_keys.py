"""Add deprecated keys to the JSON documents of the pages.

Programs that were written for release 8a1d6e4 still read these keys. The values come from the
deprecated columns of the schema. :mod:`inspect_db.datasette.responses` adds them only to JSON
responses, because the HTML pages do not use them.

For example, the entry ``topic.parts`` below applies to the page ``topic``. For each object in its
``document["parts"]``, the query runs with that object's ``topic`` and ``partition``. Each column of
the result, such as ``record_count``, becomes a key of the object.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject, decode_stored
from inspect_db.schema.coverage import coverage_of
from inspect_db.values import to_stored

_AT_POSITION: Final = "where file_id = :file_id and position = :position"
_IN_PARTITION: Final = "where topic = :topic and partition = :partition"
_PARTITION: Final = (
    "internal, first_offset, record_count, segment_count, deleted_count, damaged "
    f"from partitions {_IN_PARTITION}"
)
_LAG: Final = f"lag, outside_by from consumer_lag {_IN_PARTITION} and group_name ="
_RECORD_COLUMNS: Final = "length, log_partition, log_offset, timestamp"
#: For the objects at each path, the query for their old keys, without the word ``select``. A
#: parameter is a key of the object, or of an object that contains it.
_OLD_KEY_QUERIES: Final = {
    "overview.build": "records_mode from build",
    "overview.found.codes": "action from findings where code = :code and step is :step "
    "and severity = :severity and effect = :effect order by finding_id",
    "overview.groups": "recovered from recovered",
    "overview.topics": "partitions, storage_partitions, :live_records as record_count "
    "from topics where topic = :topic",
    "group": "floor from consumer_groups where group_name = :group",
    "group.committed": f"{_LAG} :group",
    "group.epochs.records": f"{_RECORD_COLUMNS} from lifecycle_records {_AT_POSITION}",
    "group.epochs.revisions": f"{_RECORD_COLUMNS}, previous_revision, revision_step "
    f"from offset_snapshots {_AT_POSITION}",
    "group.epochs.revisions.items": "item_partition, item_offset, previous_offset "
    f"from offset_snapshot_items {_AT_POSITION} and item_partition = :partition",
    "group.historical_offsets": ":committed_offset as item_offset",
    "topic.definition": "directory, partitions, storage_partitions "
    "from topics where topic = :topic",
    "topic.parts": _PARTITION,
    "topic.sums": "nullif(:largest_record, 0) as largest_bytes",
    "partition": _PARTITION,
    "partition.committed": f"{_LAG} :group_name",
    "partition.segments": "deleted, expected_next, missing_offsets, record_count "
    "from segments where file_id = :file_id",
    "record.record": f"deleted, epoch, reachable from records {_AT_POSITION}",
    "record.journal_frame": ":producer_epoch as epoch, :after_damage as salvage",
    "record.consumer_record": "shape, previous_revision, revision_step, coalesce(timestamp, "
    f"(select timestamp from lifecycle_records {_AT_POSITION})) as timestamp "
    f"from (select shape from consumer_records {_AT_POSITION}) "
    f"left join (select * from offset_snapshots {_AT_POSITION})",
}
_PARAMETER: Final = re.compile(r":(\w+)")


def add_old_keys(connection: SqlConnection, page: str, document: JsonObject) -> None:
    """Add the keys to ``document``. A key is null if the database has no row for its object."""
    if coverage_of(connection) is not None:
        return  # built from only a part of a log directory, which that release could not do
    for path, query in _OLD_KEY_QUERIES.items():
        page_name, *steps = path.split(".")
        if page_name != page:
            continue
        # On the page of a record, the parameter ``file_id`` can come from the object ``file``.
        for item, context in _walk_objects(document, steps, document.get("file") or {}):
            values = [to_stored(context[key]) for key in _PARAMETER.findall(query)]
            cursor = connection.execute(f"select {_PARAMETER.sub('?', query)} limit 1", values)
            keys = [column[0] for column in cursor.description]
            for key, value in zip(keys, cursor.fetchone() or [None] * len(keys), strict=True):
                # A very large number is stored as text. Passing the name of a numeric column
                # converts it back. That is safe, because no old key holds a name.
                item.setdefault(key, decode_stored("record_offset", value))


def _walk_objects(
    value: Any, steps: list[str], outer: JsonObject
) -> Iterator[tuple[JsonObject, JsonObject]]:
    """Yield each object at the path ``steps``, with its context.

    The context has the keys of the object and of all objects that contain it.
    """
    for item in filter(None, value if isinstance(value, list) else [value]):
        if steps:
            yield from _walk_objects(item[steps[0]], steps[1:], outer | item)
        else:
            yield item, outer | item
