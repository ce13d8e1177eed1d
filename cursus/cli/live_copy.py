"""``cursus backup --update``: update a live copy once or repeatedly, and say how that went."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live.directory import CopyInUseError
from cursus.backup.live.rules import RefusedError
from cursus.backup.live.update import LiveCopy
from cursus.backup.sources import BrokerNotReadyError
from cursus.cli.output import print_message
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.evidence.detect import recognise
from cursus.evidence.live_copy import read_update_time
from cursus.formats import timestamps
from cursus.host.access import Account
from cursus.host.mounts import archive_warning

_PASSING: Final = (BrokerNotReadyError, CopyInUseError)
#: After such an error, the next attempt comes after at most this many seconds.
_RETRY_SECONDS: Final = 5


def run_updates(
    log_dir: str, path: str, every: float | None, print_line: Callable[[str], None]
) -> bool:
    """Return whether a single update has succeeded. With ``every``, this never returns.

    A result is printed only if it differs from the one before.
    """
    if mistake := recognise(log_dir).wrong_path_message:
        print_message(f"error: {mistake}")
        return False
    copy = LiveCopy(log_dir, path)
    last_problem: list[str] | None = None
    while True:
        began, interval, problem = time.monotonic(), every or 0, []
        _leave_root(log_dir)
        try:
            new_bytes = copy.update()
        except BackupError as error:
            is_waiting = every is not None and isinstance(error, _PASSING)
            problem = [f"waiting: {error}"] if is_waiting else list(_describe_failure(copy, error))
            interval = min(interval, _RETRY_SECONDS) if is_waiting else interval
        if problem != last_problem:
            if not problem:
                print_line(f"Copied {format_quantity(new_bytes, 'new byte')} to {copy.backup}")
            for line in problem or _list_warnings(copy):
                with suppress(OSError):  # the updates must go on if the terminal is gone
                    print_message(line)
        if every is None:
            return not problem
        last_problem = problem
        time.sleep(max(began + interval - time.monotonic(), 0))


def _leave_root(log_dir: str) -> None:
    """Run as the broker's account, which owns a backup, and reads it for the metrics."""
    with suppress(OSError):  # the broker may not have started yet
        owner = Account.from_stat(os.lstat(os.path.join(log_dir, layout.MANIFEST)))
        if os.geteuid() == 0 != owner.uid:
            owner.become()


def _describe_failure(copy: LiveCopy, error: BackupError) -> Iterator[str]:
    yield f"error: the copy was not updated: {error}"
    if not isinstance(error, RefusedError):
        return
    verdict = f"inspect-db verdict {quote(copy.log_dir)}"
    check = "Check the log directory, with the broker's --config if it has one"
    seconds = 0
    with suppress(OSError):
        seconds = int(read_update_time(copy.path))
    if not seconds:
        yield f"{check}: {verdict}"
        return
    when = timestamps.format_rfc3339(timestamps.from_unix_ns(seconds * 10**9))
    yield f"The copy stays as it was at {when}. Keep it, because a recovery may need it."
    yield f"{check}: {verdict} --fill-from {quote(str(copy.backup))}"
    yield (
        "After `cursus repair`, the updates go on by themselves. If they are still refused then, "
        "or if you recover the log directory or accept it as it is, begin a new copy in an empty "
        "directory. Keep this one until then."
    )


def _list_warnings(copy: LiveCopy) -> Iterator[str]:
    path = str(copy.path)
    with suppress(OSError):
        if volatile_disk := archive_warning(path, copy.log_dir, "copied files"):
            yield f"warning: {volatile_disk}. Choose a persistent disk"
        elif os.stat(path).st_dev == os.stat(copy.log_dir).st_dev:
            yield f"warning: {path} is on the broker's disk, and would be lost with it"
    yield from (f"warning: {text}" for text in copy.attributes.warnings(path))
