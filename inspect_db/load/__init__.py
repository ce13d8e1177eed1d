"""Build a database from a log directory.

First, one or more processes scan the segments. Then :mod:`cursus.replay.startup` uses the results
to decide whether a broker would start. Finally, the rows are written.

The modules are:

- ``build`` creates the file and renames it when it is complete. ``fill`` fills it.
- ``pool`` and ``worker`` scan segments in several processes. ``scanning`` scans one segment.
- ``scan_cache`` stores the results of scans, and ``update`` reuses them in the next build.
- Most of the other modules fill tables. Each of these modules handles one subject, and uses a
  :class:`~inspect_db.load.writer.Writer`.

Source: docs/design.md, principle 9; docs/spec/README.md, decision 17.
"""

from __future__ import annotations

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
