"""Find out from the kernel's mount table whether a path survives a restart.

Commands use this to warn before they write a backup or an archive to memory or to a container's own
layer. If the table cannot be read, as outside Linux, every path counts as persistent.
"""

import os
import re
import sys
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from cursus.host.system import O_PATH

#: The kinds of storage that are not persistent. The words complete "The directory is ...".
Volatile = Literal["in memory", "in the container's own layer"]

_MEMORY_TYPES: Final = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs"})
_LAYER_TYPES: Final = frozenset({"overlay", "aufs", "fuse.fuse-overlayfs"})
#: A container layer of these types looks like an ordinary disk. Only the marker files that Docker
#: and Podman create show that it belongs to a container.
_SNAPSHOT_TYPES: Final = frozenset({"btrfs", "zfs"})
_CONTAINER_MARKS: Final = ("/.dockerenv", "/run/.containerenv")


class _Mount(NamedTuple):
    point: str
    type: str


def nearest_existing(path: str) -> str:
    """Return ``path`` with its links resolved, or its nearest ancestor that exists."""
    path = os.path.realpath(path)
    while not os.path.lexists(path) and path != "/":
        path = os.path.dirname(path)
    return path


def _find_mount(path: str) -> _Mount | None:
    """Return the mount that contains ``path``, or ``None`` if that is unknown.

    The lookup uses the mount ID, because a later mount can hide one with a longer path.
    """
    if sys.platform != "linux":
        return None
    with suppress(OSError):
        descriptor = os.open(path, O_PATH | os.O_CLOEXEC)
        try:
            with open(f"/proc/self/fdinfo/{descriptor}", "rb") as fdinfo:
                mount_ids = re.findall(rb"mnt_id:\s*(\d+)", fdinfo.read())
        finally:
            os.close(descriptor)
        with open("/proc/self/mountinfo", "rb") as mounts:
            for line in mounts:
                mount_id, _, _ = line.partition(b" ")
                if mount_id in mount_ids:
                    return _parse_mount(line)
    return None


def _parse_mount(line: bytes) -> _Mount:
    """Parse a line of ``mountinfo``, whose paths have octal escapes."""
    _mount_id, _parent_id, _device, _root, escaped_point, *rest = line.split(b" ")
    point = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), escaped_point)
    file_system_type = rest[rest.index(b"-") + 1]
    return _Mount(os.fsdecode(point), os.fsdecode(file_system_type))


def is_mount_point(path: str) -> bool:
    """Check whether a path is a mount point.

    ``os.path.ismount`` overlooks a bind mount within one file system, such as a volume.
    """
    path = os.path.realpath(path)
    mount = _find_mount(path)
    return mount.point == path if mount else os.path.ismount(path)


def find_volatile_storage(path: str) -> Volatile | None:
    """Return the kind of volatile storage that holds ``path``, or ``None`` if it is persistent.

    The path need not exist yet.
    """
    mount = _find_mount(nearest_existing(path))
    if mount is None:
        return None
    if mount.type in _MEMORY_TYPES:
        return "in memory"
    is_snapshot_layer = mount.type in _SNAPSHOT_TYPES and any(map(os.path.exists, _CONTAINER_MARKS))
    is_layer = is_snapshot_layer or mount.type in _LAYER_TYPES
    return "in the container's own layer" if mount.point == "/" and is_layer else None


def find_shorter_lived_storage(path: str, log_dir: str) -> Volatile | None:
    """Like :func:`find_volatile_storage`, but only if ``log_dir`` outlasts ``path``."""
    storage = find_volatile_storage(path)
    return None if find_volatile_storage(log_dir) in {storage, "in memory"} else storage


def archive_warning(archive: str, log_dir: str, files: str = "archived files") -> str | None:
    """Return a warning, without a full stop, if an archive is less persistent than ``log_dir``."""
    storage = find_shorter_lived_storage(archive, log_dir)
    if storage is None:
        return None
    event = (
        "the machine or the container stops"
        if storage == "in memory"
        else "the container is removed"
    )
    return f"{archive} is {storage}, so the {files} are lost when {event}"
