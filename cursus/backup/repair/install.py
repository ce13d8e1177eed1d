"""Archive the damaged logs, and put the repaired ones in their place.

A log is durable in the archive before its replacement is written, synced, read back and renamed. So
after a crash, each log is either as damaged as before or whole, and no marker is needed.
"""

import errno
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count, zip_longest
from typing import Final

from cursus import layout
from cursus.backup import trees
from cursus.backup.editing import EditError, locate_temporary, make_operation, replace_file
from cursus.backup.repair.places import make_folder
from cursus.console.progress import stage
from cursus.evidence.fs.bad_blocks import read_with_zeros
from cursus.evidence.fs.files import open_file
from cursus.evidence.fs.read_buffer import read_exactly
from cursus.evidence.live_copy import name_current_backup
from cursus.evidence.repair.originals import RepairedLog
from cursus.evidence.repair.plan import Repair
from cursus.evidence.scan.vectorized import scan_segment
from cursus.formats.history import Operation
from cursus.formats.segment import compaction_marker
from cursus.host.access import find_log_owner
from cursus.host.attributes import Attributes
from cursus.host.mounts import nearest_existing
from cursus.host.room import shares_free_space
from cursus.replay.changed_records import ChangedRecords, open_checksums
from cursus.replay.interfaces import ByteSource, Evidence
from cursus.replay.record_counts import count_without_markers
from cursus.storage.disk.durable import Durable, discard
from cursus.storage.metadata.history_file import HistoryFile

_CHUNK_BYTES: Final = 1 << 20
#: The errors of a file system or a pair of them on which this hard link is not possible.
_NO_LINK: Final = frozenset({errno.EXDEV, errno.EPERM, errno.EMLINK, errno.ENOTSUP, errno.ENOSYS})


def require_space(evidence: Evidence, logs: Sequence[RepairedLog], archive: str | None) -> None:
    """Raise ``ReplaceError`` unless the new logs and the archive fit."""
    logs = [it for it in logs if not it.marker]
    log_dir, folder = evidence.log_dir, nearest_existing(archive or evidence.log_dir)
    old_sizes = [entry.size for it in logs if (entry := evidence.get(it.entry.path))]
    leftovers = (evidence.get(locate_temporary(it.entry.path)) for it in logs)
    needed = sum(it.entry.size for it in logs)
    if not trees.can_rename(log_dir, folder):  # or else a hard link takes no space
        trees.require_space(folder, sum(old_sizes), "the archive")
        if not shares_free_space(folder, log_dir):  # each replaced log frees its space
            needed += max(old_sizes, default=0) - sum(old_sizes)
    trees.require_space(log_dir, needed, "the repair", sum(it.size for it in leftovers if it))


def install_logs(disk: Durable, evidence: Evidence, repair: Repair, archive: str) -> None:
    """Repair the locked directory. Raises :class:`EditError` and ``OSError``."""
    # A start on a short log deletes its checksums. The other damage can prevent that start.
    logs = sorted(repair.originals.logs, key=lambda it: not it.was_short)
    for path in repair.outdated_indexes:  # first, because beside the whole log it looks like damage
        disk.unlink(os.path.join(evidence.log_dir, path))
        trees.sync_folders(disk, os.path.join(evidence.log_dir, os.path.dirname(path)))
    history = HistoryFile(disk, evidence.log_dir)
    for log in logs:
        if log.marker:
            _install_marker(disk, os.path.join(evidence.log_dir, log.entry.path), log.entry.size)
        else:
            with stage(f"repairing {log.entry.path}"):
                _install_log(disk, evidence, repair, log, archive)
        history.append([_describe_repair(repair, log, archive)])
    if not logs:  # an earlier run may have been interrupted just before its last sync
        trees.sync_folders(disk, evidence.log_dir, {topic for topic, _ in repair.plan.partitions})


def _install_log(
    disk: Durable, evidence: Evidence, repair: Repair, log: RepairedLog, archive: str
) -> None:
    path = os.path.join(evidence.log_dir, log.entry.path)
    if log.had_file:
        _archive_log(disk, evidence, log.entry.path, archive)
    model = os.lstat(path if log.had_file else layout.checksums_of_log(path))
    with replace_file(disk, path, model) as file:
        with repair.view.open(log.entry.path) as source:
            for position, length in _list_chunks(source):
                file.append(read_exactly(source, length, position))
        disk.set_modified(file.path, log.entry.mtime_ns)
        file.fsync()
        _verify_log(repair, log, file.path)
    trees.sync_folders(disk, os.path.dirname(path))


def _describe_repair(repair: Repair, log: RepairedLog, archive: str) -> Operation:
    copies = dict.fromkeys(name_current_backup(it.copy.log_dir) for it in log.ranges if it.copy)
    source = ", ".join(copies) or None
    if log.marker:
        return make_operation("repair", *log.key, files=[log.marker.entry.path], source=source)
    return make_operation(
        "repair",
        *log.key,
        records=sum(
            count_without_markers(repair.plan, it.key, it.first, it.last, it.records)
            for it in log.ranges
        ),
        offsets=[(it.first, it.last) for it in log.ranges],
        source=source,
        archive=archive if log.had_file else None,
    )


def _install_marker(disk: Durable, log: str, size: int) -> None:
    """A damaged marker is not archived, because all markers have the same content."""
    with replace_file(disk, layout.compaction_marker(log, size), os.lstat(log)) as file:
        file.append(compaction_marker.encode())
        file.fsync()
    trees.sync_folders(disk, os.path.dirname(log))


def _list_chunks(file: ByteSource) -> Iterator[tuple[int, int]]:
    return ((it, min(_CHUNK_BYTES, file.size - it)) for it in range(0, file.size, _CHUNK_BYTES))


def _verify_log(repair: Repair, log: RepairedLog, new_path: str) -> None:
    """Require what the plan has seen. A failing disk need not return the same bytes twice."""
    planned = repair.get_scan(log)
    ref = planned.segment
    with open_checksums(repair.view, ref) as checksums, open_file(new_path) as source:
        records = ChangedRecords(checksums, ref)
        scan = scan_segment(source, ref, records.check)
    found = replace(scan, checked_records=records.checked, findings=planned.findings)
    if records.list_frames(scan) or found != planned:
        raise EditError(
            f"{log.entry.path} was not replaced, because its new content did not read back as "
            "planned. Check the disks of the log directory and of the copies"
        )


def _archive_log(disk: Durable, evidence: Evidence, path: str, archive: str) -> None:
    """Keep a damaged log. An earlier one of its name stays, and this one then gets a number."""
    folder = os.path.join(archive, os.path.dirname(path))
    make_folder(disk, folder, evidence.log_dir)
    original = os.path.join(evidence.log_dir, path)
    for number in count(1):
        target = os.path.join(archive, path) + (f".{number}" if number > 1 else "")
        if not os.path.lexists(target):
            try:
                disk.link(original, target)
            except OSError as error:
                if error.errno not in _NO_LINK:
                    raise
                _copy_log(disk, evidence, path, target)
            break
        if os.path.samestat(os.lstat(original), os.lstat(target)) or _is_copy(
            evidence, path, target
        ):
            break
    trees.sync_folders(disk, os.path.dirname(archive), [folder, archive])


def _read_damaged(file: ByteSource) -> Iterator[bytes]:
    """Yield what the disk can still read of a log, with zeros for its bad blocks."""
    try:
        for position, length in _list_chunks(file):
            yield read_with_zeros(file, length, position)
    except OSError as error:
        if error.errno != errno.EIO:  # there are too many bad blocks to try the rest
            raise


def _copy_log(disk: Durable, evidence: Evidence, path: str, target: str) -> None:
    temporary = layout.temporary_file_name(target)
    discard(disk, temporary)
    try:
        with evidence.open(path) as source, disk.create(temporary) as file:
            for data in _read_damaged(source):
                file.append(data)
            Attributes[str](disk, find_log_owner(evidence.log_dir)).set_owner(temporary)
            file.fsync()
        disk.rename(temporary, target)
    except BaseException:
        discard(disk, temporary)
        raise


def _is_copy(evidence: Evidence, path: str, other: str) -> bool:
    with evidence.open(path) as source, open_file(other) as copy:
        return all(a == b for a, b in zip_longest(_read_damaged(source), _read_damaged(copy)))
