"""Mount file systems on the host so that none outlives the run, even after a kill."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from campaigns.server.image import run_on_host

#: A small journal and few inodes make a copy of ext4 cheap. All else is as on a large disk.
MAKE_FILE_SYSTEM = {"ext4": "mkfs.ext4 -T default -J size=4 -N 4096", "xfs": "mkfs.xfs"}


@contextmanager
def mount(folder: Path, *arguments: object) -> Iterator[Path]:
    run_on_host("mount", "--mkdir", *arguments, folder)
    try:
        yield folder
    finally:
        run_on_host("umount", folder)


def enter_mount_namespace() -> None:
    """Let later mounts and their loop devices end with this process and its children.

    Call this first, because a child that already runs will not see those mounts.
    """
    os.unshare(os.CLONE_NEWNS)
    run_on_host("mount", "--make-rprivate", "/")
