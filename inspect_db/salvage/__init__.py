"""Save every readable record of a log directory as JSON lines that ``cursus restore`` can send.

The ``salvage`` and ``recover`` commands write such a *salvage*, and ``verdict`` previews one. It
holds what a recovered broker would serve, and also records that no broker reads: those after a
damaged part of a file, in deleted segments and in older formats. It is complete only if nothing in
the directory shows a loss. Nothing is written to the log directory.

Start with ``run``, and then ``directory``, which uses the subpackages. Each of them imports only
those before it:

* ``metadata`` reads the topic definitions, the journal and the snapshots of aggregates.
* ``reading`` finds the records and gaps of each partition.
* ``backups`` compares the records with backups, and takes the lost and changed ones from there.
* ``commits`` keeps committed transactions whole.
* ``consumers`` decides which consumer offsets are provably exact.
* ``writing`` writes the lines.

``orphans`` compares undeclared topic directories with the live logs, ``leftover_search`` finds what
only a backup has, ``reused_offsets`` keeps groups from skipping new records, and ``report`` sums it
all up.

Source: docs/spec/runbook.md, "Clean bootstrap", step 4; docs/spec/segments.md, section 13.
"""

from cursus.formats.recovery.salvage_report import FilledRange, Gap, Reason, Report, Salvaged
from inspect_db.salvage.backups.choice import open_backups
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.run import salvage, salvage_with_report

__all__ = [
    "Backup",
    "DirectorySalvage",
    "FilledRange",
    "Gap",
    "Reason",
    "Report",
    "Salvaged",
    "open_backups",
    "salvage",
    "salvage_with_report",
]
