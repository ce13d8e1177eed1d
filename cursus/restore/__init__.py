"""Send a salvage to a new broker, as an ordinary client.

The n-th record of a saved partition gets the offset n. So the broker's logs show how far a restore
has come, and an interrupted restore needs no state of its own. No committed offset is set.

::

    source       the files of a salvage; reads them line by line and checks them
    topics       the settings that each topic gets, and access for the restoring client
    planning     compares the salvage with the broker, and names what cannot be carried over
    columns      records as arrays, and their digests
    records      sends the records of a partition, and reads them back
    snapshots    the same for aggregate snapshots
    execution    carries out a plan
    matching     checks later that a file of positions belongs to the restored logs

Source: docs/spec/runbook.md, "Clean bootstrap".
"""

from cursus.restore.apply import execute
from cursus.restore.plan import Plan, plan
from cursus.restore.source import Progress, RestoreError, Salvage

__all__ = ["Plan", "Progress", "RestoreError", "Salvage", "execute", "plan"]
