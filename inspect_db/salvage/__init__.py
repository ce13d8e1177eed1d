"""Save every readable record of a log directory as JSON lines that ``cursus restore`` can send.

The ``salvage`` and ``recover`` commands write such a *salvage*, and ``verdict`` previews one. It
holds what a recovered broker would serve, and also records that no broker reads: those after a
damaged part of a file, in deleted segments and in older formats. It is complete only if nothing in
the directory shows a loss. Nothing is written to the log directory.

Start with ``run``, and then ``directory``. For each partition, ``log`` finds the records and gaps,
``originals`` replaces the records that fail their checksums, ``backfill`` fills gaps from backups,
``overtaken`` takes back what conflicts with newer records,
``backups.scrub`` compares the records with the backups, and ``partition`` writes the lines.
``log_end`` and ``staleness`` decide whether more may be lost than the gaps show, and ``groups``
which consumer offsets are provably exact. ``report`` sums it up.

Source: docs/spec/runbook.md, "Clean bootstrap", step 4; docs/spec/segments.md, section 13.
"""

from cursus.formats.recovery.salvage_report import FilledRange, Gap, Reason, Report, Salvaged
from inspect_db.salvage.backups.copies import Backup, open_backups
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
