"""What to correct although the files are fine: permissions, a full disk, an interrupted command.

These are facts about this account and this machine. An investigator's read-only copy is normal, so
they are offers, which change no verdict and are never stored. Nothing is written to find them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from cursus import layout
from cursus.formats import replace_record
from cursus.formats.shell import quote
from cursus.formats.terminal import counted
from cursus.host import access
from cursus.host.access import WRITE, WRITE_IN, Account
from cursus.host.room import Room
from cursus.layout import FileClass, FileKind
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.plan import Plan
from inspect_db.incident.result import Offer

KINDS: Final = frozenset({"permissions", "space", "unfinished_replace"})
#: A broker opens these files for writing. It replaces its other files, or only reads them.
_OPENED: Final = frozenset(
    {
        FileKind.LOG_DIR_LOCK,
        FileKind.PARTITION_LOCK,
        FileKind.JOURNAL,
        FileKind.AGGREGATE_INDEX,
        FileKind.AGGREGATE_KEYS,
        FileKind.AGGREGATE_SNAPSHOTS,
    }
)
_SEGMENTS: Final = frozenset({FileKind.SEGMENT_LOG, FileKind.SEGMENT_INDEX})
#: With less, even a broker without a reserve cannot write the checkpoints of its startup.
_LEAST_BYTES: Final = 1 << 16
_LEAST_FILES: Final = 16
#: Up to this many files are corrected by name.
_NAMED: Final = 3


def offers(
    evidence: Evidence, plan: Plan, settings: Mapping[str, Any], config: str | None = None
) -> Iterator[Offer]:
    """What to correct before a broker starts. ``settings`` are from its file ``config``."""
    try:
        root = os.path.realpath(evidence.log_dir)
        disk, room = os.statvfs(root), Room.at(root)
    except OSError:
        return
    if disk.f_flag & os.ST_RDONLY:
        text = "The file system is read-only. If a broker is to run here, mount it for writing."
        yield Offer("permissions", text, None)
        return
    yield from _space(root, disk, room, room.reserve(settings))
    yield from _permissions(root, access.broker_account(root), evidence, plan)
    yield from _unarmed_guard(evidence, plan, config)


def _unarmed_guard(evidence: Evidence, plan: Plan, config: str | None) -> Iterator[Offer]:
    """A replacement that ended before it moved the first file, or after the last.

    A broker may have used the directory since, so only a person knows if it is still wanted.
    """
    path, segment = (
        layout.topic_file(layout.GUARD, name)
        for name in (layout.GUARD_RECORD, layout.GUARD_SEGMENT)
    )
    if plan.in_use or evidence.get(path) is None or evidence.get(segment) is not None:
        return
    with suppress(UnreadableError):
        record = replace_record.decode(evidence.read(path, replace_record.MAX_BYTES))
        if record is not None and record.role == "log_dir":
            text = (
                "A `cursus replace` was interrupted, but no file is half moved. If no broker has "
                "run here since, repeat it, and continue with the steps that came after it "
                "instead of any way out below:"
            )
            yield Offer("unfinished_replace", text, record.command(evidence.log_dir, config))


def _space(root: str, disk: os.statvfs_result, room: Room, reserve: int) -> Iterator[Offer]:
    free, option = room.free, "-h"
    if not room.holds(_LEAST_BYTES):
        fact = f"The disk is full: it has {counted(free, 'byte')} free, and a broker cannot write."
    elif disk.f_files and disk.f_favail < _LEAST_FILES:  # some file systems count no files
        fact, option = "The disk is full: it has no inodes for new files.", "-i"
    elif not room.holds(reserve):
        fact = (
            f"The disk is nearly full: it has {free:,} bytes free, and with less than {reserve:,} "
            "a broker refuses writes."
        )
    else:
        return
    advice = "Free space first, or enlarge the disk. Do not delete any file of the broker."
    yield Offer("space", f"{fact} {advice}", f"df {option} {quote(root)}")


def _permissions(root: str, account: Account, evidence: Evidence, plan: Plan) -> Iterator[Offer]:
    # A broker at work has opened its files. It needs the directory itself only later.
    needs = {".": WRITE_IN} | dict(() if plan.in_use else _needs(evidence, plan))
    paths = {name: os.path.normpath(os.path.join(root, name)) for name in needs}
    denied = [name for name, needed in needs.items() if not account.may(paths[name], needed)]
    if not denied:
        return
    if denied == ["."] and (warning := access.directory_warning(root, account)):
        text, command = warning
        yield Offer("permissions", f"{text} If that is the broker's account, run as root:", command)
        return
    from cursus.evidence.ownership import forbidden_place  # a healthy directory does not need it

    first = "the log directory" if denied[0] == "." else denied[0]
    more = f" and {counted(len(denied) - 1, 'more file')}" * (len(denied) > 1)
    text = (
        f"The account {account.name} cannot write {first}{more}, so a broker would fail under it."
    )
    if len(denied) <= _NAMED:
        option, targets = "", " ".join(quote(paths[name]) for name in denied)
    elif forbidden_place(root):
        yield Offer("permissions", text, None)
        return
    else:
        option, targets = " -R", quote(root)
    command = f"chmod{option} u+rwX {targets}"
    foreign = any(_owner(paths[name]) not in {None, account.uid} for name in denied)
    if foreign:
        command = f"chown{option} -h {quote(account.name)} {targets} && {command}"
    then = f"If that is the broker's account, run{' as root' * foreign}:"
    yield Offer("permissions", f"{text} {then}", command)


def _needs(evidence: Evidence, plan: Plan) -> Iterator[tuple[str, int]]:
    """The files and folders of a broker, each with the access that it needs."""
    logs = (item.log for item in plan.partitions.values())
    active = {(log.topic, log.partition, log.active.segment.base) for log in logs if log.active}
    topics = {topic for topic, _ in plan.partitions}
    for entry in evidence.entries:
        if entry.type == "directory" and entry.topic in topics and _is_known(entry):
            yield entry.path, WRITE_IN
        elif entry.type == "file" and _is_known(entry):
            last = entry.kind in _SEGMENTS and (entry.topic, entry.partition, entry.base) in active
            yield entry.path, WRITE if last or entry.kind in _OPENED else os.R_OK


def _is_known(entry: Entry) -> bool:
    return layout.file_class(entry.kind) not in {FileClass.FOREIGN, FileClass.TEMPORARY}


def _owner(path: str) -> int | None:
    with suppress(OSError):
        return os.lstat(path).st_uid
    return None
