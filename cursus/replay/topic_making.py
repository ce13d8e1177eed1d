"""Plan the changes in topic directories at startup.

The broker creates the internal topic if necessary, and completes unfinished truncations.

Source: docs/spec/consumer-metadata.md, section 1; docs/spec/manifest.md, sections 2.3, 5.1 and 5.4;
docs/spec/README.md, decisions 33, 59 and 68.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from cursus import layout
from cursus.formats import checkpoints, topic_manifest
from cursus.formats.consumer_keys import INTERNAL_PARTITIONS, TOMBSTONE
from cursus.formats.consumer_metadata import ConsumerRecord
from cursus.layout import FileKind
from cursus.replay.consumer_state import GroupState
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.openings import (
    Change,
    MakeDirectory,
    Opening,
    Remove,
    RemoveDirectory,
    Rename,
    Replace,
    Stamp,
    Write,
    opening,
)
from cursus.replay.storage_state import LogAppend, LogState, StorageState, raised
from cursus.replay.topics import leftovers
from cursus.replay.transactions import without_topic


def make_internal_topic(evidence: Evidence, storage: StorageState, index_bytes: int) -> Opening:
    """Create ``__consumer_offsets`` or add its missing partitions.

    Raises :class:`FormatError` ``counter_exhausted`` if the revision of the topic cannot be
    incremented.
    """
    name = layout.INTERNAL_TOPIC
    declared = storage.definitions.get(name)
    given: dict[str, object] = {"partitions": INTERNAL_PARTITIONS}
    if declared is None:
        given["cleanup_policy"] = "compact"
    else:
        raised(declared.revision, f"the revision of {name}")
    definition, _ = topic_manifest.patch(declared, name, given)
    storage.definitions[name] = replace(definition, policy=topic_manifest.INTERNAL_POLICY)
    new = range(declared.partitions if declared else 0, INTERNAL_PARTITIONS)
    changes: list[Change] = []
    if evidence.get(name) is None:
        changes.append(MakeDirectory(name))
    removed, _ = leftovers(evidence, name, new if declared else None)
    changes += _removals(evidence, removed)
    changes += _partitions(storage, name, new, index_bytes)
    manifest = topic_manifest.encode(storage.definitions.values())
    changes.append(replaced(evidence, layout.MANIFEST, manifest))
    kind, text = "create_internal_topic", f"the topic {name} does not exist yet"
    if declared is not None:
        kind, text = "grow_internal_topic", f"grow {name} to {INTERNAL_PARTITIONS} partitions"
    return opening(3, kind, name, None, text, changes)


def replaced(evidence: Evidence, path: str, data: bytes) -> Replace:
    """Replace the content of ``path``. The new content is first written to a ``.tmp`` file."""
    temporary = layout.temporary(path)
    judged, leftover = Stamp.of(evidence.get(path)), Stamp.of(evidence.get(temporary))
    return Replace(path, judged, data, temporary, leftover)


def _partitions(
    storage: StorageState, name: str, partitions: range, index_bytes: int
) -> Iterator[Change]:
    """Create empty partitions, each with a log, a full-size index and a high watermark of 0."""
    for partition in partitions:
        storage.logs[name, partition] = LogState(name, partition)
        log = layout.segment_log(partition, 0)
        yield Write(layout.topic_file(name, log), None, 0, b"", 0)
        index = layout.segment_index(partition, 0)
        yield Write(layout.topic_file(name, index), None, 0, b"", index_bytes)
        hwm = checkpoints.encode_hwm(0)
        yield Write(layout.topic_file(name, layout.hwm(partition)), None, 0, hwm, len(hwm))


def _removals(evidence: Evidence, entries: Iterable[Entry]) -> Iterator[Change]:
    """Remove files and directories, including the contents of the directories."""
    for entry in entries:
        if entry.type == "directory":
            yield from _removals(evidence, evidence.children(entry.path))
            yield RemoveDirectory(entry.path)
        else:
            yield Remove(entry.path, Stamp.of(entry))


# -- truncation --------------------------------------------------------------------------


def resume_truncation(
    evidence: Evidence, storage: StorageState, name: str, index_bytes: int, as_of: int
) -> list[Change]:
    """Complete a truncation: empty the topic, and delete its groups and staged records.

    The temporary lifecycle marker is renamed last, so that the broker can continue the truncation
    after a crash. Raises :class:`FormatError` ``counter_exhausted``.
    """
    definition = storage.definitions[name]
    epoch = definition.lifecycle_epoch
    intent = layout.topic_file(name, layout.LIFECYCLE_EPOCH_TEMP)
    there = [entry for entry in evidence.children(name) if _goes(entry, definition.partitions)]
    changes: list[Change] = [*_removals(evidence, there)]
    changes += _partitions(storage, name, range(definition.partitions), index_bytes)
    for group in references(storage, name):
        for append in _delete_group(storage, group, as_of):
            changes.append(appended(evidence, append))
    held = storage.journal.transactions
    states = {key: without_topic(state, name) for key, state in held.items()}
    if any(states[key] is not held[key] for key in held):
        changes.append(journal_replaced(evidence, storage.journal.rewrite(states)))
    marker = layout.topic_file(name, layout.LIFECYCLE_EPOCH)
    data = checkpoints.encode_lifecycle_epoch(epoch)
    changes.append(Rename(marker, intent, Stamp.of(evidence.get(intent)), data))
    return changes


def _goes(entry: Entry, partitions: int) -> bool:
    """Does a truncation remove this file?

    A truncation keeps the temporary lifecycle marker and the lock files.
    """
    if entry.kind is FileKind.PARTITION_LOCK:
        return entry.type != "file" or (entry.partition or 0) >= partitions
    return entry.kind is not FileKind.LIFECYCLE_EPOCH_TEMP


def references(storage: StorageState, topic: str) -> list[GroupState]:
    """Return the groups that are registered for ``topic`` or have offsets in it, sorted by name."""
    found = [
        group
        for group in storage.groups.values()
        if group.topic == topic or group.offsets.get(topic)
    ]
    return sorted(found, key=lambda group: layout.name_order(group.name))


def _delete_group(storage: StorageState, group: GroupState, as_of: int) -> list[LogAppend]:
    epoch = raised(storage.epochs.get(group.name, 0), f'the epoch of group "{group.name}"')
    record = ConsumerRecord(TOMBSTONE, group.name, epoch, topic=group.topic, timestamp=as_of)
    appends = storage.write_group_record(record)
    storage.epochs[group.name] = epoch
    del storage.groups[group.name]
    return appends


def appended(evidence: Evidence, append: LogAppend) -> Write:
    """Return the change that writes appended records to their file."""
    judged, size = Stamp.of(evidence.get(append.path)), append.position + len(append.data)
    return Write(append.path, judged, append.position, append.data, size)


def journal_replaced(evidence: Evidence, data: bytes) -> Replace:
    """Replace the whole journal. The temporary file gets a name that is not in use."""
    number = 0
    while evidence.get(layout.journal_compaction(number)) is not None:
        number += 1
    judged = Stamp.of(evidence.get(layout.JOURNAL))
    return Replace(layout.JOURNAL, judged, data, layout.journal_compaction(number))
