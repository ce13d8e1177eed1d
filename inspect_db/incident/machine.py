"""What keeps a broker from working although the files are fine: permissions and a full disk.

These are facts about this account and this machine. An investigator's read-only copy is normal, so
they are offers, which change no verdict and are never stored. Nothing is written to find them.
"""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from cursus import layout
from cursus.formats.shell import quote
from cursus.formats.terminal import counted
from cursus.layout import FileClass, FileKind
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.plan import Plan
from cursus.settings.table import DEFAULTS
from inspect_db.incident.result import Offer

KINDS: Final = frozenset({"permissions", "space"})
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
_WRITE: Final = os.R_OK | os.W_OK
#: With less, even a broker without a reserve cannot write the checkpoints of its startup.
_LEAST_BYTES: Final = 1 << 16
_LEAST_FILES: Final = 16
#: Up to this many files are corrected by name.
_NAMED: Final = 3


def offers(evidence: Evidence, plan: Plan, settings: Mapping[str, Any]) -> Iterator[Offer]:
    """What to correct before a broker starts. ``settings`` are from its configuration file."""
    try:
        root = os.path.realpath(evidence.log_dir)
        disk, owner = os.statvfs(root), os.stat(root).st_uid
    except OSError:
        return
    if disk.f_flag & os.ST_RDONLY:
        text = "The file system is read-only. If a broker is to run here, mount it for writing."
        yield Offer("permissions", text, None)
        return
    yield from _space(root, disk, settings)
    if not plan.in_use:  # a broker at work has shown that it has its permissions
        # Root owns a directory after a copy by root, so that says nothing about the broker.
        yield from _permissions(root, _Account(owner or os.geteuid()), evidence, plan)


def _space(root: str, disk: os.statvfs_result, settings: Mapping[str, Any]) -> Iterator[Offer]:
    least = settings.get("storage_min_free_bytes", DEFAULTS.storage_min_free_bytes)
    percent = settings.get("storage_min_free_percent", DEFAULTS.storage_min_free_percent)
    free, total = disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
    reserve, option = max(least, int(total * percent / 100)), "-h"
    # Some file systems report no sizes, or no numbers of files.
    if total and free < _LEAST_BYTES:
        fact = f"The disk is full: it has {counted(free, 'byte')} free, and a broker cannot write."
    elif disk.f_files and disk.f_favail < _LEAST_FILES:
        fact, option = "The disk is full: it has no inodes for new files.", "-i"
    elif total and free < reserve:
        fact = (
            f"The disk is nearly full: it has {free:,} bytes free, and with less than {reserve:,} "
            "a broker refuses writes."
        )
    else:
        return
    advice = "Free space first, or enlarge the disk. Do not delete any file of the broker."
    yield Offer("space", f"{fact} {advice}", f"df {option} {quote(root)}")


class _Account:
    """The account that a broker probably has."""

    def __init__(self, uid: int) -> None:
        self.uid, self.name, self._groups = uid, str(uid), list[int]()
        with suppress(KeyError, OSError):
            user = pwd.getpwuid(uid)
            self.name, self._groups = user.pw_name, os.getgrouplist(user.pw_name, user.pw_gid)

    def may(self, path: str, needed: int) -> bool:
        """``needed`` has the flags of ``os.access``. A file that has vanished needs none."""
        if self.uid == os.geteuid():
            return os.access(path, needed, effective_ids=True) or not os.path.lexists(path)
        try:
            found = os.lstat(path)
        except OSError:
            return True
        shift = 6 if found.st_uid == self.uid else 3 if found.st_gid in self._groups else 0
        return stat.S_IMODE(found.st_mode) >> shift & needed == needed


def _permissions(root: str, account: _Account, evidence: Evidence, plan: Plan) -> Iterator[Offer]:
    needs = {".": _WRITE | os.X_OK} | dict(_needs(evidence, plan))
    paths = {name: os.path.normpath(os.path.join(root, name)) for name in needs}
    denied = [name for name, needed in needs.items() if not account.may(paths[name], needed)]
    if not denied:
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
            yield entry.path, _WRITE | os.X_OK
        elif entry.type == "file" and _is_known(entry):
            last = entry.kind in _SEGMENTS and (entry.topic, entry.partition, entry.base) in active
            yield entry.path, _WRITE if last or entry.kind in _OPENED else os.R_OK


def _is_known(entry: Entry) -> bool:
    return layout.file_class(entry.kind) not in {FileClass.FOREIGN, FileClass.TEMPORARY}


def _owner(path: str) -> int | None:
    with suppress(OSError):
        return os.lstat(path).st_uid
    return None
