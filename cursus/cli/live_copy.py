"""``cursus backup --update``: update a live copy once or repeatedly, and say how that went.

A failure is logged only once, so ``systemctl status`` and the nightly run also show it.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live.directory import CopyInUseError
from cursus.backup.live.health import is_stale, record_interval
from cursus.backup.live.rules import DamagedMarkersError, RefusedError, is_topic_path
from cursus.backup.live.update import LiveCopy
from cursus.backup.series import live_losses
from cursus.backup.series.request import Request
from cursus.backup.sources import BrokerNotReadyError
from cursus.backup.staging import describe_os_error
from cursus.cli.output import print_message
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.evidence.detect import recognise
from cursus.evidence.live_copy import NAME_IN_SERIES, read_update_time
from cursus.evidence.refusal import format_losses, read_losses
from cursus.evidence.restores import read_restores
from cursus.formats import timestamps
from cursus.host.access import Account
from cursus.host.mounts import archive_warning
from cursus.host.process_limit import explain_thread_limit
from cursus.host.systemd import send_status
from cursus.host.threads import call_in_background
from cursus.replay.finding_limits import format_names

_PASSING: Final = (BrokerNotReadyError, CopyInUseError)
#: After such an error, the next attempt comes after at most this many seconds.
_RETRY_SECONDS: Final = 5
#: An update can copy and scan much before it is refused, and would do so at each attempt. So the
#: next one waits this many times as long as it took, up to the limit.
_REFUSAL_PAUSE_FACTOR: Final = 10
_MAX_REFUSAL_PAUSE_SECONDS: Final = 3600
_MAX_COMMANDS: Final = 100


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
    last_omissions: list[str] = []
    while True:
        began, interval, problem = time.monotonic(), every or 0, []
        now = _format_time(time.time())
        if every and not last_problem:  # a problem stays in the status until it has ended
            send_status(f"Updating since {now}")
        _leave_root(log_dir)
        try:
            with explain_thread_limit(BackupError):
                new_bytes = copy.update()
        except BackupError as error:
            status = _format_failed_status(copy, error)
            is_waiting = every is not None and isinstance(error, _PASSING)
            problem = [f"waiting: {error}"] if is_waiting else list(_describe_failure(copy, error))
            interval = min(interval, _RETRY_SECONDS) if is_waiting else interval
            if isinstance(error, RefusedError):
                pause = _REFUSAL_PAUSE_FACTOR * (time.monotonic() - began)
                interval = max(interval, min(pause, _MAX_REFUSAL_PAUSE_SECONDS))
        else:
            # Unlike an age, a time stays true if the command hangs.
            status = f"Up to date as of {now}"
            if every:
                record_interval(copy.disk, copy.directory.path, every)
        if every:
            send_status(status)
        if problem != last_problem:
            if not problem:
                print_line(f"Copied {format_quantity(new_bytes, 'new byte')} to {copy.backup}")
            _print_messages(problem or _list_warnings(copy))
        omissions = list(_describe_omissions(copy))
        _print_messages(it for it in omissions if it not in last_omissions)
        if every is None:
            return not problem
        last_problem, last_omissions = problem, omissions
        time.sleep(max(began + interval - time.monotonic(), 0))


def _print_messages(lines: Iterable[str]) -> None:
    for line in lines:
        with suppress(OSError):  # the updates must go on if the terminal is gone
            print_message(line)


def _leave_root(log_dir: str) -> None:
    """Run as the broker's account, which owns a backup, and reads it for the metrics."""
    with suppress(OSError):  # the broker may not have started yet
        owner = Account.from_stat(os.lstat(os.path.join(log_dir, layout.MANIFEST)))
        if os.geteuid() == 0 != owner.uid:
            owner.become()


def _format_failed_status(copy: LiveCopy, error: BackupError) -> str:
    when = _format_update_time(copy.path)
    state = "REFUSED" if isinstance(error, RefusedError) else "NOT UPDATED"
    return f"{state}, last update {when}: {error}" if when else f"{state}: {error}"


def _describe_failure(copy: LiveCopy, error: BackupError) -> Iterator[str]:
    yield f"error: the copy was not updated: {error}"
    if isinstance(error, DamagedMarkersError):
        yield from _advise_on_markers(copy, error.markers)
    elif isinstance(error, RefusedError) and _was_replaced(copy):
        yield (
            "A backup or a recovery was installed after the last update, so begin a new copy in an "
            "empty directory. Keep this one until then, and for as long as you may need what was "
            "undone."
        )
    elif isinstance(error, RefusedError):
        yield from _advise_on_refusal(copy.log_dir, copy.path)


def _was_replaced(copy: LiveCopy) -> bool:
    """A copy can follow a rebuild, but no other installation."""
    unseen = read_restores(copy.log_dir) - read_restores(str(copy.backup))
    return bool(_format_update_time(copy.path)) and any(it.kind != "rebuild" for it in unseen)


def _advise_on_markers(copy: LiveCopy, markers: Sequence[str]) -> Iterator[str]:
    yield (
        "The broker may not start again like this. Put back what the copy has, as root or as the "
        "broker's account. The broker can keep running, and the updates then go on by themselves:"
    )
    for marker in markers[:_MAX_COMMANDS]:
        paths = (os.path.abspath(os.path.join(it, marker)) for it in (copy.backup, copy.log_dir))
        yield f"cp -pf {' '.join(map(quote, paths))}"
    if markers[_MAX_COMMANDS:]:
        yield "The next update will name the other markers."


def _advise_on_refusal(log_dir: str, path: Path) -> Iterator[str]:
    verdict = f"inspect-db verdict {quote(log_dir)}"
    check = "Check the log directory, with the broker's --config if it has one"
    if not (when := _format_update_time(path)):
        yield f"{check}: {verdict}"
        return
    yield f"The copy stays as it was at {when}. Keep it, because a repair may need it."
    yield f"{check}: {verdict} --fill-from {quote(str(path))}"
    if _has_lost_topic(path):
        yield "Do not delete the topic, because its groups would lose their offsets."
    repair = f"cursus repair --log-dir {quote(log_dir)} --from {quote(str(path))} --execute"
    yield f"To repair it, stop the broker, and run, with the same --config: {repair}"
    yield (
        "The updates then go on by themselves. Only if you take other steps, or if no repair is "
        "needed, begin a new copy in an empty directory. Keep this one until then."
    )


def _has_lost_topic(path: Path) -> bool:
    with suppress(OSError):  # the next update reports this
        return any(map(is_topic_path, read_losses(path)))
    return False


def _format_update_time(path: Path) -> str | None:
    with suppress(OSError, ValueError):  # the latter for a time after the year 9999
        if seconds := read_update_time(path):
            return _format_time(seconds)
    return None


def _format_time(seconds: float) -> str:
    return timestamps.format_rfc3339(timestamps.from_unix_ns(int(seconds) * 10**9))


def _list_warnings(copy: LiveCopy) -> Iterator[str]:
    path = str(copy.path)
    with suppress(OSError):
        if volatile_disk := archive_warning(path, copy.log_dir, "copied files"):
            yield f"warning: {volatile_disk}. Choose a persistent disk"
        elif os.stat(path).st_dev == os.stat(copy.log_dir).st_dev:
            yield f"warning: {path} is on the broker's disk, and would be lost with it"
    yield from (f"warning: {text}" for text in copy.attributes.warnings(path))


def _describe_omissions(copy: LiveCopy) -> Iterator[str]:
    if copy.kept:
        yield (
            f"warning: the earlier state of the copy stays in {copy.kept}, because it has data "
            "that the repaired log directory lacks. Delete that directory yourself when you no "
            "longer need it. To see that data, and how to save it, run: "
            f"inspect-db verdict {quote(copy.log_dir)} --fill-from {quote(str(copy.kept))}"
        )
    if copy.strays:
        yield (
            f"warning: the copy leaves out {format_names(copy.strays)}, which the broker does not "
            f"use. Move it out of {copy.log_dir}, or the broker may refuse its next start"
        )
    if copy.invalid_checkpoints:
        yield (
            "warning: the copy leaves out checkpoints that are corrupt. A broker rebuilds them, "
            f"but check its disk: {format_names(copy.invalid_checkpoints)}"
        )


def check_copy_of_series(request: Request) -> list[str]:
    """Return the warning of a nightly run about its live copy, unless that is healthy or absent."""
    path = Path(request.folder, NAME_IN_SERIES)
    if not os.path.lexists(path):
        return []
    try:
        with explain_thread_limit(BackupError):
            lines = call_in_background(lambda: list(_describe_health(request, path)))
            return lines.result(live_losses.HUNG_SECONDS)
    except TimeoutError:
        cause = "its disk does not respond"
    except OSError as error:
        cause = describe_os_error(error, str(path))
    except BackupError as error:
        cause = str(error)
    return [f"warning: the live copy {path} cannot be checked: {cause}"]


def _describe_health(request: Request, path: Path) -> Iterator[str]:
    log_dir, subject = request.log_dir, f"warning: the live copy {path}"
    if not path.is_dir():
        yield f"{subject} is missing. Mount its disk, or remove the link if you keep no live copy"
        return
    if losses := read_losses(path):
        yield f"{subject} refuses to follow the log directory: {format_losses(losses)}"
    elif not is_stale(path):
        return
    elif when := _format_update_time(path):
        yield f"{subject} is stale: its last update was at {when}"
    else:
        yield f"{subject} has no finished update"
    yield (
        f"If you have begun a new copy elsewhere, make {path} a link to it. Otherwise, check that "
        "the broker and the copy's service are running. To see why an update fails, "
        f"run: cursus backup --log-dir {quote(log_dir)} --update {quote(str(path))}"
    )
