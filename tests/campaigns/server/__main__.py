"""Test the shipped files under real systemd, and real power cuts and failed syncs. Needs root."""

import argparse
import os
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from campaigns.commands import format_command
from campaigns.server import live_copy
from campaigns.server.failed_fsync import TARGETS, check_clean_state, take_state_after_failure
from campaigns.server.guest import Guest, boot_guest
from campaigns.server.image import BUILD, build_root_disk, run_on_host
from campaigns.server.mounts import MAKE_FILE_SYSTEM, enter_mount_namespace
from campaigns.server.operation import STAGES
from campaigns.server.sampling import count_activity, create_disk, take_states
from campaigns.server.states import REFUSED, check_state, find_unwritten_tails

PARTS = ("fsync", "systemd", "live", *MAKE_FILE_SYSTEM)
#: The part `live` takes one power cut for so many of the other parts.
_STATES_PER_LIVE_CUT = 10
_KEPT_FAILURES = 5
_STARTED = time.monotonic()


def show_progress(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - _STARTED), 60)
    print(f"[{minutes:02}:{seconds:02}] {text}", flush=True)


def run_stages(work: Path, root_disk: Path) -> None:
    show_progress("systemd: boot the guest")
    with boot_guest(work, root_disk) as guest:
        _pass_stages("systemd", guest, STAGES)


def _pass_stages(part: str, guest: Guest, stages: Iterable[Callable[[Guest], None]]) -> None:
    for stage in stages:
        show_progress(f"{part}: {stage.__name__.replace('_', ' ')}")
        stage(guest)


def run_live_copy(work: Path, root_disk: Path, count: int) -> None:
    show_progress("live: boot the guest")
    system = work / "system.img"
    run_on_host("cp", "--sparse=always", root_disk, system)
    data, blank = (create_disk(work / name, "ext4") for name in ("data.img", "blank.img"))
    second = create_disk(work / "second.img", "ext4", gib=4)  # the guide asks for twice the room
    with boot_guest(work, system, data, second, keeps_root=True) as guest:
        _pass_stages("live", guest, live_copy.STAGES)
        show_progress(f"live: cut the power at least {count} times")
        cuts = live_copy.cut_the_power(guest, count)
    states, inside = [it.state for it in cuts], sum(it.is_inside_update for it in cuts)
    show_progress(f"live: {inside} of {len(cuts)} cuts are inside an update")
    show_progress(f"live: they have left {len({it.began for it in cuts})} different copies")
    activity = count_activity(states)
    del activity["states inside a compaction"]  # no backup has those files
    _show_counts("live: between the first state and the last", activity)
    check_states("live", states, live_copy.check_copy)
    show_progress("live: boot with a blank disk, and restore the copy")
    (work / "console.log").rename(work / "first-console.log")
    with boot_guest(work, system, blank, second, days_ahead=2) as guest:
        live_copy.restore_the_copy(guest, cuts[-1])
    assert all(activity.values()), "the states lack a kind of activity; take more of them"
    assert 2 * inside >= len(cuts), "too few cuts are inside an update"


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
            elif part == "live":
                run_live_copy(Path(work), root_disk, max(states // _STATES_PER_LIVE_CUT, 2))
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
    parser.add_argument(
        "--states", type=int, default=200, help="for each file system; a tenth for live"
    )
    parser.add_argument("--state", type=Path, help="only check this kept state, without a guest")
    options = parser.parse_args()
    if options.state:
        checks = {("fsync",): check_clean_state, ("live",): live_copy.check_copy}
        print(checks.get(tuple(options.parts), check_state)(options.state))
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
