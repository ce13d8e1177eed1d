"""What the kernel's list of mounts says about one place. Without the list, nothing is known."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import Final, Literal, NamedTuple

#: Where a place is if it does not last. The words complete "The folder is ...".
Volatile = Literal["in memory", "in the container's own layer"]

_MEMORY: Final = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs"})
_LAYERS: Final = frozenset({"overlay", "aufs", "fuse.fuse-overlayfs"})
#: A layer of these types looks like a disk. Only the files of Docker and Podman show a container.
_SNAPSHOTS: Final = frozenset({"btrfs", "zfs"})
_CONTAINER_MARKS: Final = ("/.dockerenv", "/run/.containerenv")


class _Mount(NamedTuple):
    point: str
    type: str


def nearest_existing(path: str) -> str:
    """``path`` with its links resolved, or else the nearest folder above it that exists."""
    path = os.path.realpath(path)
    while not os.path.lexists(path) and path != "/":
        path = os.path.dirname(path)
    return path


def _mount_of(path: str) -> _Mount | None:
    """Ask for the number of the mount, because a later mount can hide one with a longer path."""
    with suppress(AttributeError, OSError):  # only Linux has ``O_PATH``
        descriptor = os.open(path, os.O_PATH | os.O_CLOEXEC)
        try:
            with open(f"/proc/self/fdinfo/{descriptor}", "rb") as facts:
                number = re.findall(rb"mnt_id:\s*(\d+)", facts.read())
        finally:
            os.close(descriptor)
        with open("/proc/self/mountinfo", "rb") as mounts:
            for fields in (line.split(b" ") for line in mounts):
                if fields[:1] == number:
                    point = re.sub(rb"\\([0-7]{3})", lambda it: bytes([int(it[1], 8)]), fields[4])
                    return _Mount(os.fsdecode(point), os.fsdecode(fields[fields.index(b"-") + 1]))
    return None


def is_mount_point(path: str) -> bool:
    """``os.path.ismount`` overlooks a bind mount within one file system, such as a volume."""
    path = os.path.realpath(path)
    mount = _mount_of(path)
    return mount.point == path if mount else os.path.ismount(path)


def volatile(path: str) -> Volatile | None:
    """Where ``path`` is, if it ends with the machine or the container. It need not exist yet."""
    mount = _mount_of(nearest_existing(path))
    if mount is None:
        return None
    if mount.type in _MEMORY:
        return "in memory"
    marked = mount.type in _SNAPSHOTS and any(map(os.path.exists, _CONTAINER_MARKS))
    layered = marked or mount.type in _LAYERS
    return "in the container's own layer" if mount.point == "/" and layered else None


def ends_before(path: str, log_dir: str) -> Volatile | None:
    """Like :func:`volatile`, but only if ``log_dir`` lasts longer than ``path``."""
    found = volatile(path)
    return None if volatile(log_dir) in {found, "in memory"} else found


def archive_warning(archive: str, log_dir: str, files: str = "archived files") -> str | None:
    """The warning if an archive or a backup ends before its log directory, without a full stop."""
    where = ends_before(archive, log_dir)
    if where is None:
        return None
    end = (
        "the machine or the container stops" if where == "in memory" else "the container is removed"
    )
    return f"{archive} is {where}, so the {files} are lost when {end}"
