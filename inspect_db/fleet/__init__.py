"""Examine many brokers with existing engines: pyarrow writes, DuckDB asks, and Dask distributes.

==============  ==========================================================================
``tables``      the types of the exported columns, and the conversion of rows
``exports``     the folder of exports: writing one broker aside, and publishing it
``query``       SQL over all exports
``board``       the task for one source, and the line that it gives
``processes``   runs tasks in child processes, so that no source can end a run
``cluster``     sends the same tasks to the workers of a Dask scheduler
==============  ==========================================================================

The engines are the optional extra ``fleet``. Call :func:`require` before you import ``tables``,
``query`` or ``cluster``.
"""

from __future__ import annotations

import importlib.util

from inspect_db.failure import Failure


def require(module: str) -> None:
    """Raise :class:`Failure` if a module of the extra is missing."""
    if importlib.util.find_spec(module) is None:
        raise Failure(
            f"the Python package {module} is not installed; install this program with its extra "
            "'fleet': pip install '/path/to/checkout[fleet]'"
        )
