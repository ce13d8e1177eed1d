"""Name the process whose lock holds up the updates of a live copy, from ``/proc``."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from cursus.console.display import shorten
from cursus.console.shell import quote
from cursus.evidence.fs.lock_probe import find_lock_holder
from cursus.evidence.live_copy import CURRENT, SIDES

_MAX_COMMAND_CHARACTERS: Final = 300
#: The state of a process after Ctrl-Z or SIGSTOP, in proc(5).
_STOPPED: Final = b"T"


def describe_lock_holder(directory: Path) -> str:
    """Say who is using a locked directory, and what to do. Of several readers, this names one."""
    pid = _find_holder(directory)
    # Another update keeps the whole copy locked while it waits for a reader of the spare side.
    for side in (directory / name for name in SIDES):
        is_spare = os.path.realpath(side) != os.path.realpath(directory / CURRENT)
        if is_spare and _find_holder(side) not in {None, pid}:
            return describe_lock_holder(side)
    if pid is None:
        hint = "It may run in another container"
    elif description := _describe_process(pid):
        return f"another command is using {directory}: {description}"
    else:
        hint = f"Process {pid} took the lock, but is hidden or has left it to a child"
    return (
        f"another command is using {directory}. {hint}. To find the command, run "
        f"`fuser -v {quote(str(directory))}` as root on the host"
    )


def _find_holder(directory: Path) -> int | None:
    with suppress(OSError):
        if (pid := find_lock_holder(directory.stat())) and pid > 0:
            return pid
    return None


def _describe_process(pid: int) -> str | None:
    """Return ``None`` if the process has ended, or if ``/proc`` is mounted with ``hidepid``."""
    try:
        arguments = Path(f"/proc/{pid}/cmdline").read_bytes()
        # The name of the program comes before these fields, and can contain any character.
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    if not arguments or not fields:
        return None
    command = " ".join(map(quote, os.fsdecode(arguments).removesuffix("\0").split("\0")))
    process = f"process {pid}, `{shorten(command, _MAX_COMMAND_CHARACTERS)}`"
    state, _, group = fields[:3]
    if state != _STOPPED:
        return f"{process}. Wait for it, or end it"
    # Ctrl-Z stops the whole process group. But `kill` takes -1 for all processes, and the group is
    # 0 if it began outside this container.
    target = -int(group) if int(group) > 1 else pid
    return (
        f"{process}. It is stopped, as after Ctrl-Z. Let it finish, with `fg` in its terminal or "
        f"with `kill -s CONT -- {target}`{' for its process group' if target < 0 else ''}"
    )
