"""Create the JSON documents of ``cursus-storage`` from an inventory.

An *inventory* lists the topics, partitions, segments, consumer records and problems of a log
directory. An *orphan* is a topic directory that the manifest does not declare.

Source: docs/spec/manifest.md, sections 8.2, 8.6 and 8.7.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from cursus import layout
from cursus.evidence.inventory import (
    ConsumerEntry,
    Inventory,
    InventoryError,
    Partition,
    Problem,
    Segment,
    Topic,
)
from cursus.formats.consumer_offsets.keys import OffsetItem
from cursus.formats.json.canonical import Writable


def inventory_document(inventory: Inventory) -> dict[str, Writable]:
    """Create the document of ``manifest inspect`` (docs/spec/manifest.md, section 8.2)."""
    document: dict[str, Writable] = {"manifest_present": inventory.manifest_present}
    if inventory.manifest_topics:
        document["manifest_topics"] = inventory.manifest_topics
    document["topics"] = [_topic_document(topic) for topic in inventory.topics]
    if inventory.consumer_metadata_records:
        document["consumer_metadata_records"] = [
            consumer_entry(item) for item in inventory.consumer_metadata_records
        ]
    return _with_problems(document, inventory.problems)


def consumer_document(inventory: Inventory) -> dict[str, Writable]:
    """Create the document of ``consumer-metadata inspect`` (docs/spec/manifest.md, section 8.6)."""
    records = [consumer_entry(item) for item in inventory.consumer_metadata_records]
    return _with_problems({"records": records}, inventory.problems)


def orphan_document(inventory: Inventory) -> dict[str, Writable]:
    """Create the document of ``orphan inspect`` (docs/spec/manifest.md, section 8.7).

    Raises :class:`InventoryError` with the code ``manifest_absent``.
    """
    if not inventory.manifest_present:
        raise InventoryError(
            "manifest_absent",
            f"{layout.MANIFEST} is absent: without it nothing can be called an orphan",
        )
    declared = set(inventory.manifest_topics)
    topics = [_topic_document(topic) for topic in inventory.topics if topic.name not in declared]
    return _with_problems({"topics": topics}, inventory.problems)


class ProblemView(Protocol):
    """An object with a path and a message."""

    @property
    def path(self) -> str: ...

    @property
    def message(self) -> str: ...


def problems_document(problems: Iterable[ProblemView]) -> list[Writable]:
    """Create the ``problems`` list of every document."""
    return [{"path": item.path, "message": item.message} for item in problems]


def _with_problems(
    document: dict[str, Writable], problems: Sequence[Problem]
) -> dict[str, Writable]:
    if problems:
        document["problems"] = problems_document(problems)
    return document


def _topic_document(topic: Topic) -> Writable:
    partitions = [_partition_document(item) for item in topic.partitions]
    return {"name": topic.name, "partitions": partitions or None}


def _partition_document(partition: Partition) -> Writable:
    document: dict[str, Writable] = {
        "id": partition.id,
        "segments": [_segment_document(item) for item in partition.segments] or None,
    }
    if partition.deleted_segments:
        document["deleted_segments"] = [
            _segment_document(item) for item in partition.deleted_segments
        ]
    document["log_start"] = partition.log_start
    document["log_end"] = partition.log_end
    document["hwm"] = partition.hwm
    return document


def _segment_document(segment: Segment) -> Writable:
    return {
        "base_offset": segment.base_offset,
        "path": segment.path,
        "size": segment.size,
        "modified_unix_nano": segment.modified_unix_nano,
        "state": segment.state,
        "active": segment.active,
        "first_offset": segment.first_offset,
        "last_offset": segment.last_offset,
        "record_count": segment.record_count,
    }


def consumer_entry(entry: ConsumerEntry) -> Writable:
    """Create an element of ``consumer_metadata_records``."""
    record = entry.record
    document: dict[str, Writable] = {
        "segment_state": entry.segment_state,
        "log_partition": entry.log_partition,
        "segment_base": entry.segment_base,
        "record_offset": entry.record_offset,
        "record_type": record.type,
        "version": record.version,
    }
    optional: dict[str, Writable] = {
        "group": record.group,
        "topic": record.topic,
        "partition_count": record.partition_count,
        "lifecycle_epoch": record.epoch,
        "snapshot_revision": record.revision,
        "offsets": _offsets_document(record.offsets),
        "initial_offsets": [
            {
                "topic": item.topic,
                "revision": item.revision,
                "offsets": _offsets_document(item.offsets) or None,
            }
            for item in record.initial_offsets
        ],
    }
    document.update({name: value for name, value in optional.items() if value})
    return document


def _offsets_document(items: Iterable[OffsetItem]) -> list[Writable]:
    return [{"partition": item.partition, "offset": item.offset} for item in items]
