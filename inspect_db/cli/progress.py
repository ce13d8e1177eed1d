"""The progress bar of commands that read all logs."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def byte_bar(activity: str) -> Iterator[Callable[[int, int], None] | None]:
    """Yield a function that takes the bytes done and their total, or ``None`` without a terminal.

    The bar has a thread, which forbids a fork. So it starts only at the first call.
    """
    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield None
        return
    from rich import progress as rich
    from rich.console import Console

    columns = (rich.BarColumn(), rich.DownloadColumn(), rich.TimeRemainingColumn())
    bar = rich.Progress(activity, *columns, console=Console(stderr=True), transient=True)
    with ExitStack() as stack:

        def report(done: int, total: int) -> None:
            if not bar.task_ids:
                stack.enter_context(bar).add_task(activity, total=total)
            # A salvage also counts the bytes that it takes from a copy.
            bar.update(bar.task_ids[0], completed=min(done, total), total=total)

        yield report
