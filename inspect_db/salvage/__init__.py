"""Save every readable record as a line that ``cursus restore`` can send again.

A salvage holds what a recovered broker would serve, and also records that no broker reads: those
after a damaged part of a file, in deleted segments and in older formats. It is complete only if
nothing in the directory shows a loss. Nothing is written to the log directory.

::

    directory      runs the startup check, then saves each partition and the report
    definitions    topics and groups
    frames         first pass over a segment: where its records are, and which may be wrong
    partition      second pass: sorts the records into files
    transactions   which records are committed, and which are only in the journal
    gaps           why an offset has no record
    problems       other signs of a loss
    output         the new directory; ``cursus.formats.salvage_report`` describes its files

Source: docs/spec/runbook.md, "Clean bootstrap", step 4; docs/spec/segments.md, section 13.
"""

from cursus.formats.salvage_report import Gap, Reason, Report, Salvaged
from inspect_db.salvage.directory import salvage, salvage_with_report

__all__ = ["Gap", "Reason", "Report", "Salvaged", "salvage", "salvage_with_report"]
