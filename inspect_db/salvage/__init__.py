"""Save every readable record as a line that ``cursus restore`` can send again.

A salvage holds what a recovered broker would serve, and also records that no broker reads: those
after a damaged part of a file, in deleted segments and in older formats. It is complete only if
nothing in the directory shows a loss. Nothing is written to the log directory.

::

    directory      runs the startup check, then saves each partition and the report
    definitions    topics and groups
    policies       what each source says about access, even in a damaged manifest
    later          what is different in the storage of a later release
    stretches      the description of many records in little memory
    frames         first pass over a segment: where its records are, and which may be wrong
    log            first pass over a partition: its records and gaps
    copies         the backups that the user has named, and rotated files
    comparison     is a topic of a copy the same log?
    expiry         has retention removed what only a copy has?
    filling        records from copies, for the gaps
    from_copies    settings, groups and positions from copies
    leftovers      what the copies have, and the salvage does not take
    positions      which groups have provably exact offsets
    partition      second pass: sorts the records into files
    blocks         the lines of many ordinary records at once
    workers        saves the partitions on several cores
    transactions   which records are committed, and which are only in the journal
    gaps           why an offset has no record
    problems       other signs of a loss
    output         the new directory; ``cursus.formats.recovery.salvage_report`` describes its files

Source: docs/spec/runbook.md, "Clean bootstrap", step 4; docs/spec/segments.md, section 13.
"""

from cursus.formats.recovery.salvage_report import Filled, Gap, Reason, Report, Salvaged
from inspect_db.salvage.copies import Copy, opened_copies
from inspect_db.salvage.directory import Directory, salvage, salvage_with_report

__all__ = [
    "Copy",
    "Directory",
    "Filled",
    "Gap",
    "Reason",
    "Report",
    "Salvaged",
    "opened_copies",
    "salvage",
    "salvage_with_report",
]
