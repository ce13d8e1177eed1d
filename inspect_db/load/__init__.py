"""Build a database from a log directory.

``inspect-db build`` and :func:`inspect_db.build` call this package. Start with ``pipeline``. First,
one or more processes scan the segments (``scan``). Then :mod:`cursus.replay.startup` uses the
results to decide whether a broker would start. Finally, the loaders in ``tables`` write the rows.
``build`` creates the file, ``publish`` renames it when it is complete, and ``update`` reuses the
scans of an earlier build.

Source: docs/design.md, principle 9; docs/spec/README.md, decision 17.
"""

from inspect_db.load.build import build
from inspect_db.load.options import BuildError, BuildOptions, BuildResult, Progress, RecordsMode
from inspect_db.load.pipeline import create_schema
from inspect_db.load.tables.consumers import load_consumers
from inspect_db.load.writer import Writer

__all__ = [
    "BuildError",
    "BuildOptions",
    "BuildResult",
    "Progress",
    "RecordsMode",
    "Writer",
    "build",
    "create_schema",
    "load_consumers",
]
