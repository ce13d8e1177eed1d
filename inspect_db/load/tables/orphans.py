"""Write ``orphan_contents``: which records of each orphan also exist in a live log.

An *orphan* is a topic directory that the manifest does not declare.
:mod:`inspect_db.load.tables.assessment` calls this module.

An operator wants to know whether it can be deleted. If ``orders.bak`` is a copy of ``orders``, and
the live topic still has 90 of its 100 records, the row has ``in_live_log`` 90 and ``only_here`` 10.
The column ``answer`` has the resulting advice on deletion, and ``reason`` explains it.
"""

import os
import stat
from collections import Counter
from collections.abc import Iterator
from typing import Final

from cursus.evidence.directory import LogDirectory
from cursus.replay.plan import Plan
from inspect_db.failure import Failure
from inspect_db.load.writer import Row, Writer
from inspect_db.salvage.backups.copies import Backup, find_copied_topics
from inspect_db.salvage.orphans import compare_orphan

#: The unit of ``st_blocks``.
_BLOCK_BYTES: Final = 512


def load_orphans(writer: Writer, evidence: LogDirectory, plan: Plan) -> bool:
    """Fill ``orphan_contents`` from ``topics``. Return whether all could be compared.

    If not, the caller does not cache the result, so that the next update tries again.
    """
    sql = (
        "select topic, sum(s.records - s.control_records) from topics as t "
        "join segments as s using (topic) where t.declared = 0 group by topic"
    )
    # Without a manifest, no topic can be called an orphan.
    record_counts = {str(topic): count for topic, count in writer.connection.execute(sql)}
    if not plan.manifest.present or not record_counts:
        return True
    copies = {copy.folder: copy for copy in find_copied_topics(evidence, plan)}
    rows = [
        _orphan_row(evidence, plan, folder, copies.get(folder), scanned_records)
        for folder, scanned_records in record_counts.items()
    ]
    writer.insert("orphan_contents", rows)
    return all("records" in row for row in rows)  # a failed comparison has no such column


def _orphan_row(
    evidence: LogDirectory, plan: Plan, folder: str, copy: Backup | None, scanned_records: int
) -> Row:
    """Return the row of one orphan. ``scanned_records`` is its count in ``segments``."""
    row = {"topic": folder, "disk_bytes": _disk_bytes(evidence, folder)}
    try:
        comparison = compare_orphan(evidence, plan, folder, copy)
    except Failure, OSError:
        reason = "A file changed, or could not be read. Stop the broker, and build again."
        return {**row, "answer": "unknown", "reason": reason}
    sentences = [comparison.reason, comparison.unshared_offsets_text]
    if comparison.records > scanned_records:
        sentences.append(
            f"The inventory and orphan_directories miss {comparison.records - scanned_records:,} "
            "of its records, "
            "because in this folder they do not read past damage in a file."
        )
    return {
        **row,
        "answer": comparison.deletion_advice,
        "named_topic": comparison.topic if comparison.records else None,
        "records": comparison.records,
        "in_live_log": comparison.records - comparison.unshared_records,
        "only_here": None
        if comparison.deletion_advice == "unknown"
        else comparison.unshared_records,
        "reason": " ".join(filter(None, sentences)),
    }


def _disk_bytes(evidence: LogDirectory, folder: str) -> int | None:
    """Return the space that deleting the directory would free, or ``None`` if that is unknown.

    A file with a hard link outside the directory frees nothing.
    """
    if evidence.location.is_copy:
        return None  # the files were unpacked from an archive
    try:
        stats = [
            os.lstat(os.path.join(evidence.location.path, path))
            for path in _walk_paths(evidence, folder)
        ]
    except OSError:
        return None
    stat_by_inode = {(info.st_dev, info.st_ino): info for info in stats}
    links_inside = Counter((info.st_dev, info.st_ino) for info in stats)
    return _BLOCK_BYTES * sum(
        info.st_blocks
        for inode, info in stat_by_inode.items()
        if stat.S_ISDIR(info.st_mode) or links_inside[inode] >= info.st_nlink
    )


def _walk_paths(evidence: LogDirectory, path: str) -> Iterator[str]:
    yield path
    for entry in evidence.children(path):
        yield from _walk_paths(evidence, entry.path)
