"""Use the kernel's list of locks to find out whether a broker is using a log directory.

Source: docs/spec/README.md, decision 15.
"""

import os
import stat
from typing import Final

from cursus import layout
from cursus.evidence.fs.files import open_preserving_atime, status_of

#: Inode of the initial PID namespace (linux/proc_ns.h). Other namespaces do not list all locks.
_INITIAL_PID_NAMESPACE: Final = 0xEFFFFFFC
_PROC_LOCKS: Final = "/proc/locks"
_PROC_PID_NAMESPACE: Final = "/proc/self/ns/pid"


def is_in_use(log_dir: int) -> bool | None:
    """Does a process hold the lock file of the open directory ``log_dir``?

    Returns ``None`` if this is unknown. This happens if there is no ``/proc/locks``, or if this
    process is in its own PID namespace, which hides locks of other processes. It also happens if
    ``/proc/locks`` contains a lock with the inode number of the lock file, but with another device
    number. Some file systems report two device numbers for one file.
    """
    try:
        lock = status_of(layout.LOG_DIR_LOCK, log_dir)
    except FileNotFoundError:
        return False
    except OSError:
        return None
    if not stat.S_ISREG(lock.st_mode):
        return None if stat.S_ISLNK(lock.st_mode) else False
    holder = find_lock_holder(lock)
    return None if holder is None else holder >= 0


def find_lock_holder(lock: os.stat_result) -> int | None:
    """Return the ID of the process that has locked a file, -1 if none has, or ``None`` if unknown.

    The ID is 0 if the kernel does not show it.
    """
    device = f"{os.major(lock.st_dev):02x}:{os.minor(lock.st_dev):02x}"
    try:
        with open(_PROC_LOCKS, encoding="ascii", errors="replace") as locks:
            lines = locks.read().splitlines()
        namespace = os.stat(_PROC_PID_NAMESPACE).st_ino
    except OSError:
        return None
    may_be_hidden = namespace != _INITIAL_PID_NAMESPACE
    for line in lines:
        # Format: "1: FLOCK  ADVISORY  WRITE 1234 08:01:5678 0 EOF".
        # The lines of waiting processes contain "->".
        if "->" in line:
            continue
        fields = line.split()
        if len(fields) < 6 or fields[1] != "FLOCK":
            continue
        held_device, _, inode = fields[5].rpartition(":")
        if inode != str(lock.st_ino):
            continue
        if held_device == device:
            return int(fields[4]) if fields[4].isdigit() else 0
        may_be_hidden = True
    return None if may_be_hidden else -1


def is_path_in_use(log_dir: str) -> bool | None:
    """Call :func:`is_in_use` for a path. Return ``None`` if the directory cannot be opened."""
    try:
        fd = open_preserving_atime(log_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        return is_in_use(fd)
    finally:
        os.close(fd)
