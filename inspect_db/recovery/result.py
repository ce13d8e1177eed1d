"""The report of a recovery: the file ``NEW_DIR-report.json``, and the output of ``--json``.

docs/salvage-reference.md describes the fields. A reader ignores those that it does not know.

The fields ``salvage_dir``, ``positions_file`` and ``settings_file`` are paths: of the saved
records, of the file with the new consumer offsets, and of the file in which the operator can
correct topic settings.
"""

import json
from typing import Literal

import msgspec

from cursus.formats.json import user_json
from cursus.formats.metadata.access_risks import Risk
from cursus.formats.recovery.incomplete_transactions import NOT_EXAMINED, IncompleteTransaction
from cursus.formats.recovery.salvage_report import Difference, LostKeys, PassedRange
from inspect_db.check.assessment import Step


class RecoveredTopic(msgspec.Struct, frozen=True):
    """A topic of the new directory. ``partitions`` has the number of records in each."""

    topic: str
    records: int
    partitions: tuple[int, ...]
    snapshots: int
    auth_policy: str


class RecoveredGroup(msgspec.Struct, frozen=True):
    """A group of the new directory."""

    group: str
    topic: str


class Missing(msgspec.Struct, frozen=True):
    """One kind of thing that the new directory lacks. ``count`` is ``None`` if it is unknown."""

    kind: str
    count: int | None
    text: str
    details: tuple[str, ...] = ()


class RecoveryReport(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the report file.

    ``open_topics`` are open because their settings are unknown. ``rerun_command`` is the command
    that takes the settings of all topics in ``access`` from the file ``settings_file``.
    ``request_digest`` and ``checksum_list_digest`` are the digests by which a repeated command
    recognises its own result.
    """

    version: Literal[1] = 1
    complete: bool
    #: True after a rebuild. After a translation, ``why_offsets_change`` is a clause that says why.
    keeps_offsets: bool = False
    why_offsets_change: str | None = None
    source: str
    new_dir: str
    salvage_dir: str = msgspec.field(name="salvage")
    positions_file: str | None = msgspec.field(name="positions")
    records: int
    topics: tuple[RecoveredTopic, ...]
    groups: tuple[RecoveredGroup, ...]
    open_topics: tuple[str, ...]
    settings_file: str | None = msgspec.field(name="expected")
    rerun_command: str | None = msgspec.field(name="repeat")
    #: Empty exactly if nothing is or may be lost.
    missing: tuple[Missing, ...]
    #: One line for each range of records that comes from a copy or from the journal.
    returned: tuple[str, ...] = ()
    #: After a rebuild, the optional steps that save the records of copies which it has not taken.
    stays_out: tuple[Step, ...] = ()
    #: Sentences for the owners of the applications. The steps of a translation have them too.
    advice: tuple[str, ...] = ()
    notes: tuple[str, ...]
    steps: tuple[Step, ...]
    request_digest: str = msgspec.field(name="request")
    checksum_list_digest: str = msgspec.field(name="checksum_list")
    #: The resolved path of a source directory, and its digest; see
    #: ``cursus.evidence.recovery_report``.
    source_state: tuple[str, str] | None = None
    #: The warnings about settings that come from backups.
    backup_settings_notes: tuple[str, ...] = msgspec.field(default=(), name="borrowed")
    #: The warnings about the file system of the new directory.
    warnings: tuple[str, ...] = ()
    #: The topics that may admit more clients than before, or whose settings are unknown.
    access: tuple[Risk, ...] = ()
    #: The topics whose settings come from a manifest that is older than the logs.
    outdated_settings: tuple[str, ...] = ()
    #: The logins that may read each protected topic in which groups have offsets.
    logins: dict[str, tuple[str, ...]] = {}
    #: What the comparison with the backups has found. The offsets are the old ones.
    differences: tuple[Difference, ...] = ()
    #: The keys of compacted topics that only a backup had.
    lost_keys: tuple[LostKeys, ...] = ()
    #: As in the report of the salvage, with the old offsets.
    incomplete_transactions: tuple[IncompleteTransaction, ...] = NOT_EXAMINED
    #: What can be missing or wrong although no file shows it. These notes are always printed.
    caveats: tuple[str, ...] = ()
    #: Aggregates have, or may have, an earlier version than before the loss.
    aggregates_go_back: bool = False
    #: The groups to which a translation has given offsets above 0.
    committed_groups: tuple[str, ...] = ()
    #: The groups of which it has left out offsets, because they need a decision.
    uncommitted_groups: tuple[str, ...] = ()
    #: As in the report of the salvage, with the old offsets.
    passed_records: tuple[PassedRange, ...] = ()


def encode(result: RecoveryReport) -> bytes:
    """Encode the file with indentation, so that an operator can read it."""
    # Unlike msgspec, the json module can write file names that are not valid UTF-8.
    return json.dumps(msgspec.to_builtins(result), indent=2).encode() + b"\n"


def decode(data: bytes) -> RecoveryReport:
    """Decode the file. Raises ``ValueError``."""
    return user_json.decode(data, RecoveryReport, "the report of a recovery")
