"""Compare each orphan with the live logs, and store the result."""

from __future__ import annotations

import os
import stat
from collections import Counter
from collections.abc import Iterator
from typing import Final

from cursus.evidence.directory import LogDirectory
from cursus.replay.plan import Plan
from inspect_db.failure import Failure
from inspect_db.load.writer import Row, Writer
from inspect_db.salvage.copies import Copy, copied_folders
from inspect_db.salvage.orphans import compare_orphan

#: The unit of ``st_blocks``.
_BLOCK_BYTES: Final = 512


def load_orphans(writer: Writer, evidence: LogDirectory, plan: Plan) -> bool:
    """Fill ``orphan_contents`` from ``topics``. Return whether all could be compared."""
    sql = (
        "select topic, sum(s.records - s.control_records) from topics as t "
        "join segments as s using (topic) where t.declared = 0 group by topic"
    )
    # Without a manifest, no topic can be called an orphan.
    folders = {str(it): n for it, n in writer.connection.execute(sql) if plan.manifest.present}
    copies = {it.folder: it for it in copied_folders(evidence, plan)} if folders else {}
    rows = [_row(evidence, plan, it, copies.get(it), listed) for it, listed in folders.items()]
    writer.insert("orphan_contents", rows)
    return all("records" in row for row in rows)


def _row(evidence: LogDirectory, plan: Plan, folder: str, copy: Copy | None, listed: int) -> Row:
    """``listed`` is the number of records that the table ``segments`` has for the folder."""
    row = {"topic": folder, "disk_bytes": _disk_bytes(evidence, folder)}
    try:
        found = compare_orphan(evidence, plan, folder, copy)
    except (Failure, OSError):
        reason = "A file changed, or could not be read. Stop the broker, and build again."
        return {**row, "answer": "unknown", "reason": reason}
    said = [found.reason, found.whereabouts]
    if found.records > listed:
        said.append(
            f"The inventory and orphan_directories miss {found.records - listed:,} of its records, "
            "because in this folder they do not read past damage in a file."
        )
    return {
        **row,
        "answer": found.answer,
        "named_topic": found.topic if found.records else None,
        "records": found.records,
        "in_live_log": found.records - found.only_here,
        "only_here": None if found.answer == "unknown" else found.only_here,
        "reason": " ".join(filter(None, said)),
    }


def _disk_bytes(evidence: LogDirectory, folder: str) -> int | None:
    """The blocks of a file are freed only with its last name."""
    if evidence.location.is_copy:
        return None
    try:
        found = [
            os.lstat(os.path.join(evidence.location.path, it)) for it in _paths(evidence, folder)
        ]
    except OSError:
        return None
    links = Counter((it.st_dev, it.st_ino) for it in found)
    return _BLOCK_BYTES * sum(
        it.st_blocks
        for inode, it in {(it.st_dev, it.st_ino): it for it in found}.items()
        if stat.S_ISDIR(it.st_mode) or links[inode] >= it.st_nlink
    )


def _paths(evidence: LogDirectory, path: str) -> Iterator[str]:
    yield path
    for entry in evidence.children(path):
        yield from _paths(evidence, entry.path)
