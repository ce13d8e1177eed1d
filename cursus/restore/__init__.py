"""Send salvaged records to a new broker, as an ordinary client. This is ``cursus restore``.

A *salvage* is the directory of JSON lines that ``inspect-db salvage`` writes. The n-th record of a
saved partition gets the offset n. So the broker's logs show how far a restore has come, and an
interrupted restore needs no state of its own.

Start with ``plan``, which compares the saved files (``source``) with the broker. ``apply`` carries
out the plan with ``topics``, ``records`` and ``snapshots``, and ``commits`` then commits the
consumer offsets.

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

from cursus.restore.apply import execute
from cursus.restore.plan import Plan, plan
from cursus.restore.source import Progress, RestoreError, Salvage

__all__ = ["Plan", "Progress", "RestoreError", "Salvage", "execute", "plan"]
