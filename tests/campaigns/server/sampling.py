"""Take the states that power cuts would leave on the data disk of a busy guest.

A copy of a frozen guest's disk lacks all that is only in the guest's page cache, as after a power
cut. The guest then continues, which is a hundred times cheaper than a reboot.
"""

import hashlib
import random
import time
from collections import Counter
from pathlib import Path

from server.running import wait_for

from campaigns.server.guest import (
    BROKER,
    DATA_DEVICE,
    LEDGER_PORT,
    LOG_DIR,
    PYTHON,
    TIMEOUT_SECONDS,
    Guest,
    boot_guest,
)
from campaigns.server.image import run_on_host
from campaigns.server.ledger import KINDS
from campaigns.server.load import MAX_STEPS
from campaigns.server.mounts import MAKE_FILE_SYSTEM, mount
from campaigns.server.states import read_ledger, save_state

#: The ledger sets the pace, so that the states span several compactions on a slow host too.
_LINES_PER_STATE = 15
#: Added to the shipped configuration, so that minutes of load have rolls, retention and compaction.
BUSY_SETTINGS = """
log_segment_bytes: 262144
log_retention_check_interval_ms: 3000
log_compaction_check_interval_ms: 2000
log_min_cleanable_dirty_ratio: 0.1
"""


def create_disk(image: Path, file_system: str, gib: int = 2) -> Path:
    run_on_host("truncate", f"--size={gib}G", image)  # the shipped configuration keeps 1 GiB free
    run_on_host(*MAKE_FILE_SYSTEM[file_system].split(), image)
    return image


def take_states(work: Path, root_disk: Path, file_system: str, count: int) -> list[Path]:
    """Return ``count`` states below ``work``, of which no two have the same files."""
    disk = create_disk(work / "data.img", file_system)
    states: dict[bytes, Path] = {}
    with boot_guest(work, root_disk, disk) as guest:
        guest.run(f"mount --mkdir -t {file_system} {DATA_DEVICE} {LOG_DIR}")
        guest.install_units(BUSY_SETTINGS)
        _start_load(guest)
        for number in range(3 * count):
            _wait_for_lines(guest, 1 + number * _LINES_PER_STATE)
            time.sleep(random.uniform(0, 0.3))
            state = work / f"{file_system}-{number}"
            _take_state(guest, disk, state)
            states.setdefault(_hash_files(state / "log_dir"), state)
            if len(states) == count:
                break
        guest.run("systemctl is-active load")
        assert len(states) == count, f"only {len(states)} states differ"
    return list(states.values())


def count_activity(states: list[Path]) -> Counter[str]:
    """Count what has happened between the first state and the last, from ledgers and files."""

    def list_names(pattern: str, among: list[Path]) -> set[Path]:
        return {path.relative_to(it) for it in among for path in it.glob(f"log_dir/{pattern}")}

    def count_absent(pattern: str, state: Path) -> int:
        return len(list_names(pattern, states) - list_names(pattern, [state]))

    first, last = read_ledger(states[0]), read_ledger(states[-1])
    counts = Counter({f"acknowledged: {it}": len(last[it]) - len(first[it]) for it in KINDS})
    counts["segments rolled"] = count_absent("*/*.log", states[0])
    counts["segments compacted"] = count_absent("state/*.compacted-*[0-9]", states[0])
    counts["segments expired"] = count_absent("short/*.log", states[-1])
    checksums = (it.glob("log_dir/*/*.crc") for it in states)
    counts["states with checksums"] = sum(any(any(f.read_bytes()) for f in it) for it in checksums)
    compacting = [it for it in states if list_names("state/*.compacting", [it])]
    counts["states inside a compaction"] = len(compacting)
    return counts


def _start_load(guest: Guest) -> None:
    load = f"{PYTHON} -m campaigns.server.load {BROKER} 1 {MAX_STEPS} > {LEDGER_PORT}"
    guest.run(f"systemd-run --unit load --same-dir sh -c '{load}'")


def _wait_for_lines(guest: Guest, count: int) -> None:
    wait_for(lambda: guest.read_ledger().count("\n") >= count, TIMEOUT_SECONDS)


def _take_state(guest: Guest, disk: Path, state: Path) -> None:
    copy = disk.with_name("copy.img")
    with guest.freeze():
        run_on_host("cp", "--sparse=always", disk, copy)
        ledger = guest.read_ledger()
    with mount(disk.with_name("mount"), "-o", "loop", copy) as log_dir:  # this replays the journal
        save_state(state, log_dir, ledger)
    copy.unlink()


def _hash_files(log_dir: Path) -> bytes:
    digest = hashlib.sha256()
    for path in sorted(log_dir.rglob("*")):
        digest.update(bytes(path.relative_to(log_dir)))
        if path.is_file() and ".index" not in path.name:  # an index has 10 MB, mostly a hole
            digest.update(path.read_bytes())
    return digest.digest()
