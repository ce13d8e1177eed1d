"""Turn the directory of the stopped broker into a valid backup, and count what it holds."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import closing
from typing import BinaryIO, Final

from cursus import layout, restore
from cursus.evidence import parallel_scan
from cursus.evidence.backup_validation import validate_backup
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.hashing import digests
from cursus.evidence.inventory import InventoryError
from cursus.formats.recovery import checksum_list
from cursus.formats.segment.offset_index import ENTRY_BYTES
from cursus.host.access import owner_of
from cursus.host.attributes import Attributes, Direct
from cursus.host.threads import for_each_file
from cursus.layout import FileClass, FileKind
from cursus.replay.interfaces import Entry
from cursus.replay.plan import Plan
from cursus.restore.topics import settings_of
from cursus.system import sync_to_disk
from cursus.user_files import sync_folder
from inspect_db.failure import Failure
from inspect_db.recovery.result import Group, Topic
from inspect_db.recovery.work_dir import write

_INDEX_PIECE: Final = 1 << 16


def seal(log_dir: str) -> None:
    """Remove the locks, which no backup has, and write the checksum list. All is durable then."""
    with LogDirectory.at(log_dir) as evidence:
        entries = evidence.entries

    def settle(entry: Entry) -> None:
        path = os.path.join(log_dir, entry.path)
        if layout.file_class(entry.kind) is FileClass.LOCK:
            os.unlink(path)
        elif entry.type == "file":
            with open(path, "r+b") as file:
                if entry.kind is FileKind.SEGMENT_INDEX:
                    file.truncate(_used_by_index(file))
                sync_to_disk(file.fileno())

    for_each_file(settle, entries)
    for entry in entries:
        if entry.type == "directory":
            sync_folder(os.path.join(log_dir, entry.path))
    write(os.path.join(log_dir, layout.CHECKSUM_LIST), b"".join(_checksum_lines(log_dir)))


def _used_by_index(file: BinaryIO) -> int:
    """The size of an index without the room for later entries, which a broker adds again.

    That room is 10 MiB of zeros for each segment, and every check of the list would hash it.
    """
    used = 0
    while size := len(file.read(_INDEX_PIECE).rstrip(b"\0")):
        used = (file.tell() - 1) // _INDEX_PIECE * _INDEX_PIECE + size
    return -(-used // ENTRY_BYTES) * ENTRY_BYTES


def _checksum_lines(log_dir: str) -> Iterator[bytes]:
    with LogDirectory.at(log_dir, held=True) as evidence:
        files = [entry.path for entry in evidence.entries if entry.type == "file"]
        with closing(digests(evidence, files)) as found:
            for path, digest in found:
                if isinstance(digest, Exception):
                    raise Failure(f"the new directory is not valid: {path}: {digest}")
                yield checksum_list.encode_line(path, digest)


def list_digest(log_dir: str) -> str:
    """The SHA-256 of the checksum list, which stands for the whole directory."""
    with open(os.path.join(log_dir, layout.CHECKSUM_LIST), "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def problem_of(log_dir: str) -> str | None:
    """The reason why ``backup validate`` would fail, or ``None``."""
    try:
        with LogDirectory.at(log_dir) as evidence:
            return _problem(evidence)
    except LogDirectoryError as error:
        return str(error)


def _problem(evidence: LogDirectory, plan: Plan | None = None) -> str | None:
    try:
        problem = validate_backup(evidence, plan).problem
    except InventoryError as error:
        return str(error)
    return problem[1] if problem else None


def counted_in(log_dir: str, sent: restore.Plan) -> tuple[tuple[Topic, ...], tuple[Group, ...]]:
    """Read the directory as a broker will. Raises :class:`Failure` unless it is as planned."""
    # The checksums were just computed from these files, and ``held`` skips their comparison.
    with LogDirectory.at(log_dir, held=True) as evidence:
        found = parallel_scan.plan(evidence)
        problem = _problem(evidence, found)
    if problem := problem or next(_differences(found, sent), None):
        raise Failure(f"the new directory is not valid: {problem}")
    topics = []
    for name, item in sorted(found.manifest.by_name.items()):
        if name != layout.INTERNAL_TOPIC:
            parts = [found.partitions[name, number] for number in range(item.partitions)]
            records = tuple(part.log.record_count for part in parts)
            snapshots = sum(len(part.aggregates.snapshots) for part in parts)
            topics.append(Topic(name, sum(records), records, snapshots, item.policy.auth_policy))
    groups = sorted(found.consumers.groups.items())
    return tuple(topics), tuple(Group(name, item.topic) for name, item in groups)


def _differences(found: Plan, sent: restore.Plan) -> Iterator[str]:
    definitions = found.manifest.by_name
    names = {topic.wanted.name for topic in sent.topics}
    for name in sorted((definitions.keys() - {layout.INTERNAL_TOPIC}) ^ names):
        yield f"the topic {name} is {'missing' if name in names else 'left over'}"
    for topic in sent.topics:
        name = topic.wanted.name
        if settings_of(definitions[name]) != settings_of(topic.wanted):
            yield f"{name} does not have its final settings"
        counts = {item.log.partition: item.log.records for item in topic.partitions}
        for number in range(topic.wanted.partitions):
            if found.partitions[name, number].log.record_count != counts.get(number, 0):
                yield f"{name} partition {number} does not have the records that were sent"
    planned = {item.group for item in sent.groups}
    for name in sorted(planned - found.consumers.groups.keys()):
        yield f"the group {name} is missing"
    for name, group in found.consumers.groups.items():
        # The broker itself registers the default group for its first topic.
        if name not in planned and group.topic not in names:
            yield f"the group {name} is left over"
        if any(any(offsets.values()) for offsets in group.offsets.values()):
            yield f"the group {name} has offsets"


def hand_over(log_dir: str, source: str | None, name: str) -> Iterator[str]:
    """Let root give the directory to the broker of ``source``, and return the warnings about it.

    ``name`` is the name that the directory will have.
    """
    attributes: Attributes[str] = Attributes(Direct(), owner_of(source) if source else None)
    attributes.set_mode(log_dir, 0o700)  # this only finds out whether a share has kept the mode
    attributes.give_tree(log_dir)
    return attributes.warnings(name)
