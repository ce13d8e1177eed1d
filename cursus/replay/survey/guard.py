"""Detect a directory in which ``cursus replace`` has not finished.

While that command moves files, it keeps a *guard* in the log directory and in the archive: a
directory that looks like an undeclared topic with one empty segment, so that no broker starts. A
file in the guard records the command's arguments. ``cursus/backup/guard.py`` writes the guard, and
``survey`` calls this module to report it.

``evidence`` gives read-only access to the log directory. A *finding* is a reported problem, and its
``action`` is the advice for the operator.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding, finding
from cursus.formats.recovery import replace_record
from cursus.replay.interfaces import Evidence, UnreadableError

CODE: Final = "replace_interrupted"


def find_interrupted_replace(evidence: Evidence) -> Finding | None:
    """Return a finding if the directory has a guard. Any of its files may then be missing.

    The details are ``role`` (``log_dir`` or ``archive``), ``is_repair``, ``log_dir``, ``source``,
    ``archive`` and ``command``, which is quoted for a shell. The last four can be ``None``.
    """
    segment = evidence.get(layout.topic_file(layout.GUARD, layout.GUARD_SEGMENT))
    # A topic of this name would have an index.
    index = evidence.get(layout.topic_file(layout.GUARD, layout.segment_index(0, 0)))
    if segment is None or segment.type != "file" or segment.size or index is not None:
        return None
    record = None
    with suppress(UnreadableError):
        path = layout.topic_file(layout.GUARD, layout.GUARD_RECORD)
        record = replace_record.decode(evidence.read(path, replace_record.MAX_BYTES))
    in_archive = record is not None and record.role != "log_dir"
    command = None if record is None or in_archive else record.format_command(evidence.log_dir)
    is_repair = record is not None and record.is_repair
    name = "repair" if is_repair else "replace"
    text = f"`cursus {name}` has not finished, so this directory may hold only a part of the data"
    if record is not None and in_archive:
        text = f"this archive of {record.log_dir} is unfinished, so files may be missing"
    item = finding(
        CODE,
        layout.GUARD,
        message=text,
        role="archive" if in_archive else "log_dir",
        is_repair=is_repair,
        log_dir=record and record.log_dir,
        source=record and record.source,
        archive=record and record.archive,
        command=command,
    )
    return replace(item, action=f"Finish it with: {command}") if command else item


def format_refusal(item: Finding) -> str:
    """Return the error message of a command that rejects a directory because of this finding."""
    return f"{item.message}. {item.action}"
