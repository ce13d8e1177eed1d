"""List the files that each workload leaves after a clean shutdown, for ``test_left_files.py``.

The workloads run with one caller and a fixed clock. To record the list of digests again:

    cd tests && python -m campaigns.crash.left_files > campaigns/crash/left_files.txt

The engine may order its work as it likes. The specification fixes the bytes that it leaves after
an orderly shutdown, so the list must stay the same. It omits the files that upstream lacks:
checksums, start records and the history of operations.
"""

import hashlib
from functools import partial
from pathlib import Path
from typing import Final

from campaigns.crash.memory import replay_trace
from campaigns.crash.model import omit_optional
from campaigns.crash.random_workloads import random_workload
from campaigns.crash.recording import Workload, record
from campaigns.crash.workloads import WORKLOADS

RECORDED: Final = Path(__file__).with_name("left_files.txt")
#: Random workloads beside the named ones.
SEEDS: Final = range(12)
#: The function that makes each workload of the list.
LISTED_WORKLOADS: Final = WORKLOADS | {
    f"mixed-{seed}": partial(random_workload, seed) for seed in SEEDS
}


def list_files_after(workload: Workload) -> list[str]:
    """Run a workload, shut down in order, and describe what is there: one line a file."""
    recording = record(workload)
    lines = []
    tree = replay_trace(recording.base, recording.trace).tree()
    for path, leaf in sorted(omit_optional(tree).items()):
        if path.endswith(".start"):
            continue
        description = "directory"
        if leaf is not None:
            description = (
                f"{leaf.mode:o} {len(leaf.data)} {hashlib.sha256(leaf.data).hexdigest()[:32]}"
            )
        lines.append(f"{workload.name} {path} {description}")
    return lines


if __name__ == "__main__":
    for make in LISTED_WORKLOADS.values():
        print("\n".join(list_files_after(make())))
