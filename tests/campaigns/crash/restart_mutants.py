"""Mutants of the engine that trust the page cache. ``test_restarts.py`` must detect each.

A mutant is an engine with one deliberate bug (see ``mutants.py``). These lose data only if a
restart comes before the power cut.
"""

from typing import Final

from campaigns.crash.fault_mutants import _nothing, _patch_methods
from campaigns.crash.mutants import DATA_INVARIANTS, Mutant, _skip_startup_sync, invariants
from cursus.broker.startup_repairs import StartupRepairer
from cursus.storage.disk.durable import AppendFile
from cursus.storage.disk.failed_syncs import UnsafePaths
from cursus.storage.log.partition_files import PartitionFiles

_LOSS: Final = DATA_INVARIANTS | invariants("starts")
_NO_REMOVAL: Final = _patch_methods((AppendFile, "_remove_unsynced", lambda _: True))

#: A mutant with ``killed`` is for the sequence ``kill``, and the others are for ``failed-fsync``.
RESTART_MUTANTS: Final = {
    "inherited-records-not-synced": Mutant(
        "the engine serves the records of a killed process without an fsync",
        "produce",
        _LOSS,
        patched=_patch_methods(
            (StartupRepairer, "apply_changes", _skip_startup_sync),
            (PartitionFiles, "_sync_after_startup", _nothing),
        ),
        killed=True,
    ),
    "unsynced-records-stay": Mutant(
        "a log keeps the records whose fsync has failed", "produce", _LOSS, patched=_NO_REMOVAL
    ),
    "unsynced-offsets-stay": Mutant(
        "the offsets topic keeps the records whose fsync has failed",
        "groups",
        _LOSS,
        patched=_NO_REMOVAL,
    ),
    "unsynced-frames-stay": Mutant(
        "the journal keeps the frames whose fsync has failed",
        "journal-threshold",
        _LOSS,
        patched=_NO_REMOVAL,
    ),
    "unsynced-snapshots-stay": Mutant(
        "a partition keeps the snapshots whose fsync has failed",
        "snapshot-rewrites",
        _LOSS,
        patched=_NO_REMOVAL,
    ),
    "reboot-not-advised": Mutant(
        "the engine advises no reboot although it could not remove unsynced records",
        "produce",
        _LOSS,
        patched=_patch_methods((UnsafePaths, "add", _nothing)),
    ),
}
