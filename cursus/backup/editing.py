"""Lock a stopped broker's directory and replace single files, for ``repair`` and ``keep_records``.

No file is changed in place: it may be read-only, and a copy may have a hard link to it. Each
durable change gets its line in the history at once, because a rerun would not find it again.
"""

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from cursus import layout
from cursus.backup import restore_line
from cursus.evidence.directory import LogDirectory
from cursus.formats.history import Kind, Operation
from cursus.host.access import Account
from cursus.host.actor import find_actor
from cursus.storage.disk.durable import (
    FileSystem,
    WritableFile,
    discard,
    find_descriptor,
    set_permissions,
)
from cursus.storage.disk.locks import lock_log_directory

#: One line with every scattered record could push all earlier repairs out of the history.
_MAX_RANGES: Final = 100


class EditError(Exception):
    """The command refuses or has failed. The message is for the user."""


@contextmanager
def lock_for_owner(log_dir: str, owner: Account | None) -> Iterator[None]:
    """Keep brokers out of a directory. Raises ``StorageLockedError`` and ``OSError``."""
    with lock_log_directory(log_dir) as lock:
        # The broker could not open a lock file of root, which a killed run may have left too.
        if owner is not None and os.geteuid() == 0 and os.lstat(lock.path).st_uid == 0:
            os.lchown(lock.path, owner.uid, owner.gid)
        yield


@contextmanager
def lock_and_open(log_dir: str, owner: os.stat_result) -> Iterator[LogDirectory]:
    """Lock and list a directory, one of whose files has the status ``owner``.

    Raises ``StorageLockedError``, ``LogDirectoryError`` and ``OSError``.
    """
    with (
        lock_for_owner(log_dir, Account.from_stat(owner)),
        LogDirectory.at(log_dir, holds_lock=True) as evidence,
    ):
        yield evidence


def make_operation(
    kind: Kind,
    topic: str,
    partition: int | None = None,
    *,
    offsets: Sequence[tuple[int, int]] = (),
    **details: object,
) -> Operation:
    """Return the line for a change that this process has just made. ``offsets`` are ranges."""
    details["offsets"] = offsets[:_MAX_RANGES] or None
    present = {name: value for name, value in details.items() if value is not None}
    now = restore_line.read_clock()
    return Operation(now, kind, topic, partition, details=present, by=find_actor())


def locate_temporary(path: str) -> str:
    """Return where the new content of a file is written. A broker removes that when it starts."""
    name = layout.classify(("topic", os.path.basename(path)), directory=False)
    if name.kind is layout.FileKind.START_RECORD:
        return layout.temporary_file_name(path)
    return layout.compacting_file_name(path)


@contextmanager
def replace_file(fs: FileSystem, path: str, model: os.stat_result) -> Iterator[WritableFile]:
    """Yield a new file with the owner and mode of ``model``, which then takes the name ``path``.

    The caller syncs the file inside the block, and its directory afterwards.
    """
    temporary = locate_temporary(path)
    discard(fs, temporary)
    try:
        with fs.create(temporary) as file:
            set_permissions(fs, file, model.st_uid, model.st_gid, stat.S_IMODE(model.st_mode))
            if os.fstat(find_descriptor(file)).st_uid != model.st_uid:
                raise EditError(f"run this command as the owner of {path}, or as root")
            yield file
        fs.rename(temporary, path)
    except BaseException:
        discard(fs, temporary)
        raise
