"""Save the partitions of a large directory on several cores. ``directory`` calls this.

The workers are forked, so they share the open directory and its startup plan with the parent.
If no worker can be started, the parent does the work.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from cursus.console.progress import stage, tick
from cursus.evidence.gc_tuning import return_freed_memory
from cursus.formats.recovery.salvage_report import Salvaged
from cursus.host.pool import Pool, Work, WorkerLostError
from cursus.host.processes import usable_processes
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.failure import Failure

#: Receives the number of bytes of logs that are done, and their total number.
Progress = Callable[[int, int], None]
#: Minimum number of bytes for each worker. Saving a byte takes much longer than scanning it.
MIN_SHARE: Final = 8 << 20


def save_all(
    save: Work[PartitionKey, Salvaged], sizes: Mapping[PartitionKey, int], progress: Progress
) -> list[Salvaged]:
    """Save each partition of ``sizes``. The result has the same order."""
    total = sum(sizes.values())
    processes = min(usable_processes(), len(sizes), total // MIN_SHARE)
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        progress(done, total)
        tick()

    with (
        stage("saving", total, lambda: done),
        Pool[PartitionKey, Salvaged](on_progress=advance) as pool,
    ):
        if processes > 1:
            return_freed_memory()  # the parent now only waits, and would keep its check's buffers
            with suppress(OSError):
                for _ in range(processes):
                    pool.fork(save)
        if not pool.workers:
            return [save(key, advance) for key in sizes]
        largest_first = sorted(sizes, key=sizes.__getitem__, reverse=True)
        jobs = {key: pool.submit(key) for key in largest_first}
        try:
            while pool.count_unfinished():
                for job in pool.collect():
                    job.result()  # raises its error
        except WorkerLostError:
            raise Failure("a worker was killed, perhaps for lack of memory; save again") from None
        return [jobs[key].result() for key in sizes]
