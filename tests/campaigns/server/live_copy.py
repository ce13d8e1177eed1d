"""Keep a live copy under real systemd, cut the power, and restore it on a blank disk.

The system, the log directory and the copy have a disk each. The commands are those of "Keep a live
copy" in deploy/README.md and of "Restore the live copy" in docs/backup.md.

1. The :data:`STAGES` install the shipped unit and operate it. They build on each other.
2. :func:`cut_the_power` takes states of the copy's disk under load, as ``sampling`` does, and at
   last kills qemu inside an update.
3. :func:`restore_the_copy` needs a new boot of that system, with a blank disk for the broker.

The guest stamps each line of the ledger with its time. A copy has the time at which its update
began, so it must have all earlier lines. It may also not be older than an update that had finished.
"""

import os
import random
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from server.running import wait_for
from support.warm_commands import warm_commands

from campaigns.server import guide
from campaigns.server.failed_fsync import check_clean_state
from campaigns.server.guest import (
    BROKER,
    DATA_DEVICE,
    LEDGER_PORT,
    LOG_DIR,
    PYTHON,
    SECOND_DEVICE,
    TIMEOUT_SECONDS,
    Guest,
)
from campaigns.server.image import run_on_host
from campaigns.server.load import MAX_STEPS
from campaigns.server.mounts import mount
from campaigns.server.operation import BACKUPS, require_result
from campaigns.server.sampling import BUSY_SETTINGS
from campaigns.server.states import list_loss_codes, save_state

_KEEP, _RESTORE = "Keep a live copy", "Restore the live copy"
_UNIT, _MOUNT, _LINK = "cursus-live-copy.service", "/mnt/second", f"{BACKUPS}/live"
_LIST = "current/backup/SHA256SUMS+backup"
_READ_TIME = f"stat --format %.6Y {_LINK}/{_LIST}"
_REFUSAL = "was emptied, restored, moved or given new offsets"
#: Prints the same on the host and in the guest, if the copy in the working directory is the same.
_FINGERPRINT = "readlink current; find . -type f -exec sha256sum {} + | LC_ALL=C sort | sha256sum"


@dataclass(frozen=True)
class Cut:
    """What the copy's disk has after a power cut. ``ledger`` is what its backup must have."""

    state: Path
    ledger: str
    began: float
    is_inside_update: bool
    fingerprint: str


def check_copy(state: Path) -> str:
    """A copy must be a valid backup, on which a broker starts without any repair."""
    words = [warm_commands() / "cursus-storage", "backup", "validate", "--log-dir", "log_dir"]
    done = subprocess.run(words, cwd=state, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"the copy is not valid: {done.stderr or done.stdout[-500:]}"
    return f"valid, and {check_clean_state(state)}"


# -- before the power cut ----------------------------------------------------------------


def start_the_shipped_unit(guest: Guest) -> None:
    for device, folder in ((DATA_DEVICE, LOG_DIR), (SECOND_DEVICE, _MOUNT)):
        guest.append_text("/etc/fstab", f"{device} {folder} ext4 nofail")
        guest.run(f"mount --mkdir {folder}")
    guest.install_units(BUSY_SETTINGS)
    guest.run(_format_load(1, 5))
    _begin_a_copy(guest)


def copy_before_a_planned_stop(guest: Guest) -> None:
    """Root runs this. The service must be able to go on with what it has written."""
    guest.run(_format_load(2, 5), *guide.find_block(_KEEP, "--update"))
    cut = _take_cut(guest, "planned-stop", finished=float(guest.run(_READ_TIME)))
    assert cut.ledger.count("\n") == guest.read_ledger().count("\n"), "the copy is too old"
    check_copy(cut.state)
    foreign = guest.run(f"find {_LINK}/ ! -user cursus -o ! -type l -perm /o=rwx")
    assert not foreign, f"these have another owner, or are open to others: {foreign}"


def update_without_logging(guest: Guest) -> None:
    """From here on, each update follows the last at once. The drop-in ends with the power cut."""
    command = guest.run(f"grep ^ExecStart= /etc/systemd/system/{_UNIT}")
    faster = re.sub(r"--every \d+", "--every 1", command)
    # The load will take all of the emulated processor, and a nice update would then take a minute.
    settings = f"[Service]\nNice=-5\nExecStart=\n{faster}"
    guest.append_text(f"/run/systemd/system/{_UNIT}.d/override.conf", settings)
    guest.run("systemctl daemon-reload", f"systemctl restart {_UNIT}")
    _wait_for_updates(guest, 2)
    show_logs = f"journalctl --unit cursus --unit {_UNIT}"
    before = guest.run(show_logs)
    _wait_for_updates(guest, 8)
    added = guest.run(show_logs).removeprefix(before)
    assert added.count("\n") < 4, f"the updates have logged: {added}"  # compaction may log too


def restart_the_broker(guest: Guest) -> None:
    with _require_same_copier(guest):
        guest.run("systemctl restart cursus")
        guest.wait_for_broker()
        _wait_for_updates(guest, 1)


def unmount_the_disk(guest: Guest) -> None:
    """The second copier starts without the disk, so its sandbox must get a later mount."""
    guest.run(f"until umount {_MOUNT}; do sleep 0.1; done")  # an update keeps it busy
    _wait_for_message(guest, "error: .*Mount its disk")
    _wait_for_status(guest, "NOT UPDATED.*Mount its disk")
    guest.run(f"systemctl restart {_UNIT}")
    with _require_same_copier(guest):
        _wait_for_message(guest, "error: .*Mount its disk")
        created = guest.run(f"test -L {_LINK}", f"ls -A {_MOUNT}")
        assert not created, f"the root disk has got {created}"
        _wait_for_metric(guest, "expected", 1, 1)
        _wait_for_metric(guest, "timestamp_seconds", 0, 0)
        guest.run(f"mount {_MOUNT}")
        _wait_for_message(guest, "Copied")
        _require_exported_time(guest)


def pass_a_night(guest: Guest) -> None:
    with _require_same_copier(guest):
        guest.run(*guide.find_block("Nightly backups", "systemctl start"))
        require_result(guest, "good")
        log = guest.run("journalctl --unit cursus-backup.service")
        assert "live copy" not in log, f"the nightly run warns of a healthy copy: {log}"
        _wait_for_updates(guest, 1)


STAGES = (
    start_the_shipped_unit,
    copy_before_a_planned_stop,
    pass_a_night,  # the next stage raises the copier's priority, which would starve the backup
    update_without_logging,
    restart_the_broker,
    unmount_the_disk,
)


def cut_the_power(guest: Guest, count: int) -> list[Cut]:
    """Return at least ``count`` cuts. The last one is inside an update, and ends the guest."""
    errors = guest.run(_format_log_command()).count("error")
    guest.append_text("load.sh", _format_load(3, MAX_STEPS))
    guest.run("sync", "systemd-run --unit load --same-dir bash -o pipefail load.sh")
    cuts: list[Cut] = []
    wait_for(lambda: f" short {3 * MAX_STEPS}" in guest.read_ledger(), TIMEOUT_SECONDS)
    finished, period = 0.0, min(b - a for a, b in pairwise(_wait_for_updates(guest, 3)))
    for number in range(1, count + 20):
        log = guest.run("systemctl is-active load", _format_log_command())
        assert log.count("error") == errors, f"an update has failed: {log}"
        finished = _wait_for_next_update(guest, finished)
        time.sleep(random.uniform(0, period))
        cuts.append(cut := _take_cut(guest, f"live-{number}", finished, is_final=number >= count))
        if number >= count and cut.is_inside_update:
            return cuts
    raise AssertionError("no power cut is inside an update")


def _wait_for_next_update(guest: Guest, last: float) -> float:
    """Wait until an update writes. Return the time of an earlier one, other than ``last``.

    The link is switched before it is synced, so only the next update proves that one has finished.
    """
    is_new = f"began=$({_READ_TIME}) && [ $began != {last:.6f} ]"
    is_writing = f"compgen -G '{_LINK}/?/unfinished.json' >/dev/null"
    poll = f"until {is_new} && {is_writing}; do sleep 0.1; done"
    return float(guest.run(poll, "echo $began"))


def _take_cut(guest: Guest, name: str, finished: float, *, is_final: bool = False) -> Cut:
    """Read a copy of the disk. If ``is_final`` and that is inside an update, kill the guest."""
    image, state = guest.folder / "frozen.img", guest.folder / name
    with guest.freeze():
        run_on_host("cp", "--sparse=always", guest.disks[1], image)
        stamped = [line.split(" ", 1) for line in guest.read_ledger().splitlines(keepends=True)]
        with mount(guest.folder / "mount", "-o", "loop", image) as disk:  # this replays the journal
            (copy,) = disk.glob("cursus-live-*")
            began = (copy / _LIST).stat().st_mtime
            ledger = "".join(line for stamp, line in stamped if float(stamp) < began)
            save_state(state, copy / "current/backup", ledger)
            is_inside_update = any(copy.glob("?/unfinished.json"))
            fingerprint = run_on_host("env", "--chdir", copy, "sh", "-ec", _FINGERPRINT)
        image.unlink()
        assert began > finished - 0.001, f"{name} has lost the finished update of {finished}"
        if is_final and is_inside_update:
            os.kill(guest.pid, signal.SIGKILL)
    return Cut(state, ledger, began, is_inside_update, fingerprint)


# -- after the power cut -----------------------------------------------------------------


def restore_the_copy(guest: Guest, cut: Cut) -> None:
    """The units are enabled, so a broker and the copier have started on the blank disk."""
    guest.wait_for_broker()
    _wait_for_message(guest, _REFUSAL)
    _wait_for_status(guest, f"REFUSED, last update .*{_REFUSAL}")
    listing = guest.run(f"disk={_MOUNT}", *guide.find_block(_RESTORE, "systemctl stop"))
    (old,) = re.findall(rf"({_MOUNT}/[^/]+)/current", listing)
    blocks = (guide.find_block(_RESTORE, word) for word in ("cursus replace", "systemctl start"))
    guest.run(f"copy={old}", *(command for block in blocks for command in block))
    guest.wait_for_broker()
    guest.append_text("acknowledged.txt", cut.ledger.rstrip())
    guest.run(f"{PYTHON} -m campaigns.server.ledger {BROKER} < acknowledged.txt")
    assert not list_loss_codes(guest.read_metrics()), "the broker reports a loss"

    refusal = guest.run(*guide.find_block(_KEEP, "--update"), allowed=(1,))
    assert _REFUSAL in refusal, f"the old copy does not refuse: {refusal}"
    guest.run(*guide.find_block("Begin a new series", "--new-series"))
    require_result(guest, "good")
    _begin_a_copy(guest)
    assert guest.run(f"readlink {_LINK}").strip() != old, "the link leads to the old copy"
    validate = "/opt/cursus/bin/cursus-storage backup validate"
    guest.run(f"{validate} --log-dir {_LINK}/current/backup > report.json")
    assert guest.run(f"cd {old}", _FINGERPRINT) == cut.fingerprint, "the old copy has changed"


# -- commands in the guest ---------------------------------------------------------------


def _format_load(number: int, steps: int) -> str:
    load = f"{PYTHON} -m campaigns.server.load {BROKER} {number} {steps}"
    return f'{load} | while read -r line; do echo "$EPOCHREALTIME $line"; done > {LEDGER_PORT}'


def _begin_a_copy(guest: Guest) -> None:
    guest.run("cd deploy", f"disk={_MOUNT}", *guide.find_block(_KEEP, "systemctl enable"))
    _wait_for_message(guest, "Copied")
    _wait_for_status(guest, "Up to date as of")
    _require_exported_time(guest)
    log = guest.run(_format_log_command())
    assert not re.search("warning|error", log), f"the copier complains: {log}"


def _format_log_command() -> str:
    """Show only what the present copier has logged."""
    invocation = f"$(systemctl show --value --property InvocationID {_UNIT})"
    (journalctl,) = guide.find_block(_KEEP, "journalctl")
    return f"{journalctl} _SYSTEMD_INVOCATION_ID={invocation}"


def _wait_for_message(guest: Guest, pattern: str) -> None:
    command = _format_log_command()
    wait_for(lambda: re.search(pattern, guest.run("sleep 1", command)), TIMEOUT_SECONDS)


def _wait_for_status(guest: Guest, pattern: str) -> None:
    (command,) = guide.find_block(_KEEP, "systemctl status")
    line = re.compile(f'Status: "{pattern}')
    wait_for(lambda: line.search(guest.run("sleep 1", f"{command} | cat")), TIMEOUT_SECONDS)


def _wait_for_updates(guest: Guest, count: int) -> list[float]:
    """Wait until so many updates have begun from now on, and finished. Return their times."""
    now, seen = float(guest.run("echo $EPOCHREALTIME")), set()

    def has_enough() -> bool:
        seen.add(float(guest.run("sleep 0.3", _READ_TIME)))
        return sum(it > now for it in seen) >= count

    wait_for(has_enough, TIMEOUT_SECONDS)
    return sorted(seen)[-count:]


def _require_exported_time(guest: Guest) -> None:
    """The broker reads the time at intervals, through the link and from inside its sandbox."""
    began = float(guest.run(_READ_TIME))
    _wait_for_metric(guest, "timestamp_seconds", began - 0.001, began + TIMEOUT_SECONDS)


def _wait_for_metric(guest: Guest, name: str, lowest: float, highest: float) -> None:
    def is_exported() -> bool:
        time.sleep(1)
        values = re.findall(rf"(?m)^cursus_backup_live_copy_{name} (\S+)", guest.read_metrics())
        return any(lowest <= float(it) <= highest for it in values)

    wait_for(is_exported, TIMEOUT_SECONDS)


@contextmanager
def _require_same_copier(guest: Guest) -> Iterator[None]:
    """A restart by systemd must not hide that the command has ended."""
    show_pid = f"systemctl show --property MainPID {_UNIT}"
    before = guest.run(show_pid)
    yield
    assert guest.run(show_pid) == before, "the copier has ended"
