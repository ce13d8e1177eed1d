"""Test the shipped files under real systemd, and real power cuts and failed syncs. Needs root."""

import argparse
import os
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from campaigns.commands import format_command
from campaigns.server.failed_fsync import TARGETS, check_clean_state, take_state_after_failure
from campaigns.server.guest import boot_guest
from campaigns.server.image import BUILD, build_root_disk, run_on_host
from campaigns.server.mounts import MAKE_FILE_SYSTEM, enter_mount_namespace
from campaigns.server.operation import STAGES
from campaigns.server.sampling import count_activity, take_states
from campaigns.server.states import REFUSED, check_state, find_unwritten_tails

PARTS = ("fsync", "systemd", *MAKE_FILE_SYSTEM)
_KEPT_FAILURES = 5
_STARTED = time.monotonic()


def show_progress(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - _STARTED), 60)
    print(f"[{minutes:02}:{seconds:02}] {text}", flush=True)


def run_stages(work: Path, root_disk: Path) -> None:
    show_progress("systemd: boot the guest")
    with boot_guest(work, root_disk) as guest:
        for stage in STAGES:
            show_progress(f"systemd: {stage.__name__.replace('_', ' ')}")
            stage(guest)


def run_power_cuts(work: Path, root_disk: Path, file_system: str, count: int) -> None:
    show_progress(f"{file_system}: boot the guest, and take {count} different states")
    states = take_states(work, root_disk, file_system, count)
    activity = count_activity(states)
    _show_counts(f"{file_system}: between the first state and the last", activity)
    check_states(file_system, states, check_state)
    assert all(activity.values()), "the states lack a kind of activity; take more of them"


def run_failed_syncs(work: Path) -> None:
    states = []
    for file_system, target in product(MAKE_FILE_SYSTEM, TARGETS):
        show_progress(f"fsync: let it fail for the {target} on {file_system}")
        states.append(take_state_after_failure(work, file_system, target))
    check_states("fsync", states, check_clean_state)


def check_states(part: str, states: list[Path], check: Callable[[Path], str]) -> None:
    """Count and show the outcomes. Keep the first states that fail, and then raise an error."""
    outcomes: Counter[str] = Counter()
    for state in states:
        try:
            outcomes[check(state)] += 1
        except Exception as error:  # also an error of the client, if the broker cannot serve
            outcomes["FAILED"] += 1
            print(f"FAILED {state.name}: {error!r}", flush=True)
            if outcomes["FAILED"] <= _KEPT_FAILURES:
                kept = BUILD / part / state.name
                run_on_host("cp", "-a", state, kept)
                print(f"  {format_command(f'campaigns.server {part} --state {kept}')}")
    _show_counts(f"{part}: a broker on each of {len(states)} states", outcomes)
    refused = sum(count for name, count in outcomes.items() if name.startswith(REFUSED))
    marked = sum(bool(find_unwritten_tails(state)) for state in states)
    show_progress(f"{part}: permitted refusals: {refused}; states with unwritten tails: {marked}")
    assert not outcomes["FAILED"], "some states have failed"


def _show_counts(title: str, counts: Counter[str]) -> None:
    lines = (f"{count:13,} {name}" for name, count in sorted(counts.items()))
    show_progress("\n".join([title, *lines]))


def run_part(part: str, root_disk: Path | None, states: int) -> bool:
    """Run one part, and keep its logs. Return True if it passes."""
    results = BUILD / part
    shutil.rmtree(results, ignore_errors=True)
    results.mkdir(parents=True)
    with TemporaryDirectory(prefix="cursus-guest-") as work:
        try:
            if part == "fsync":
                run_failed_syncs(Path(work))
            elif part == "systemd":
                run_stages(Path(work), root_disk)
            else:
                run_power_cuts(Path(work), root_disk, part, states)
        except Exception:
            traceback.print_exc()
            return False
        finally:
            for log in Path(work).glob("*.log"):
                shutil.copy(log, results)
    return True


def main() -> int:
    parser = argparse.ArgumentParser("python -m campaigns.server", description=__doc__)
    parser.add_argument("parts", nargs="*", default=PARTS, help=f"some of {', '.join(PARTS)}")
    parser.add_argument("--states", type=int, default=200, help="their number for each file system")
    parser.add_argument("--state", type=Path, help="only check this kept state, without a guest")
    options = parser.parse_args()
    if options.state:
        check = check_clean_state if options.parts == ["fsync"] else check_state
        print(check(options.state))
        return 0
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"there is no part {min(unknown)}; choose from {', '.join(PARTS)}")
    if os.geteuid():
        parser.error("run this as root, because it needs chroot and mount")
    enter_mount_namespace()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that qemu ends too
    with TemporaryDirectory(prefix="cursus-image-") as work:
        root_disk = None
        if set(options.parts) != {"fsync"}:
            show_progress("build the guest")
            root_disk = build_root_disk(Path(work))
        passed = {part: run_part(part, root_disk, options.states) for part in options.parts}
    for part, has_passed in passed.items():
        show_progress(f"{part}: passed" if has_passed else f"{part}: FAILED; see {BUILD / part}")
    return 0 if all(passed.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
