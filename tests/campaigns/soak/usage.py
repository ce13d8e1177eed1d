"""Sample the memory, descriptors and threads of a process, so the soak test can detect leaks.

This works only on Linux.
"""

import os
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

#: Samples, one a second, in which memory may still grow. Under this load, the broker collects
#: reference cycles about every two minutes, and its heap grows until it has done so once.
WARM_UP = 180
#: A process with fewer samples cannot be judged.
FEWEST = 300


class Usage(NamedTuple):
    """One sample. ``memory`` is the heap in KiB, including what is swapped out."""

    memory: float
    descriptors: float
    threads: float


#: The growth that still counts as flat. The broker keeps some memory for each segment and for each
#: event of an aggregate, and the bank deletes neither.
TOLERANCE = Usage(memory=2048, descriptors=8, threads=4)


def usage_of(pid: int) -> Usage:
    """Take a sample."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    status = {words[0]: words[1] for line in lines if len(words := line.split()) > 1}
    memory = int(status["RssAnon:"]) + int(status.get("VmSwap:", 0))
    return Usage(memory, len(os.listdir(f"/proc/{pid}/fd")), int(status["Threads:"]))


def medians(samples: Sequence[Usage]) -> Usage:
    """Return the medians, which ignore the clients that happen to be connected."""
    return Usage(*map(statistics.median, zip(*samples, strict=True)))


def early_and_late(samples: Sequence[Usage]) -> tuple[Usage, Usage]:
    """Return the medians of the first and the last fifth of the samples, after the warm-up."""
    warm = samples[WARM_UP:]
    fifth = len(warm) // 5
    return medians(warm[:fifth]), medians(warm[-fifth:])


def leaks(samples: Sequence[Usage]) -> list[str]:
    """Describe each resource that has grown by more than its tolerance."""
    return [
        f"{name} grew from {early:,.0f} to {late:,.0f}{' KiB' if name == 'memory' else ''}"
        for name, early, late, allowed in zip(
            Usage._fields, *early_and_late(samples), TOLERANCE, strict=True
        )
        if late - early > allowed
    ]
