"""Define and parse the traits of findings, which tell the commands how to treat each code.

A *finding* is a problem or a fact that the startup check reports about a log directory. Its entry
in ``findings.txt`` can have a line ``traits``, which ``cursus.catalogue`` passes to
:func:`parse_traits`. Each word on that line is a :class:`Trait`, ``incident=KIND`` for the probable
cause of the finding, or ``action=KIND`` for what a broker does about it at startup. Rules that need
the details of a finding stay with their command.

The *salvage* below is ``inspect-db salvage``, which extracts the readable records from a damaged
directory.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Final, Literal, cast, get_args

IncidentKind = Literal["crash", "damaged_bytes", "missing", "different_times", "orphan", "unknown"]
#: Every kind of change at startup. ``rebuild_checkpoint`` is for the high watermark or the producer
#: state.
ACTION_KINDS: Final = frozenset(
    {
        *("cut_log", "create_index", "truncate_index"),
        *("remove_stale_marker", "remove_temp", "remove_deleted_segment"),
        *("create_internal_topic", "grow_internal_topic", "resume_truncation"),
        *("create_journal", "cut_journal", "expire_transaction", "finish_transaction"),
        *("raise_hwm", "lower_hwm", "rebuild_checkpoint"),
        *("rebuild_aggregate_index", "cut_aggregate_snapshots"),
    }
)


class Trait(StrEnum):
    """A fact about all findings with one code."""

    #: A broker starts, because a crash or a deliberate change can cause it. A loss can cause it
    #: too, so no command may say "clean", "ready" or "complete".
    LOSS_SIGN = auto()
    #: The same, unless a broker is running, whose unfinished writes look the same.
    LOSS_SIGN_IF_STOPPED = auto()
    #: The log may be intact, but another file refers to an offset beyond its end.
    LOG_TOO_SHORT = auto()
    #: It is damage in a file of snapshots, and says nothing about the log of its partition.
    SNAPSHOTS_ONLY = auto()
    #: A checksum proves damage, in every release.
    CHECKSUM_FAILURE = auto()
    #: It is expected in storage of an older release.
    OLDER_FORMAT = auto()
    #: It follows from a missing manifest, which is normal for releases that wrote none.
    NEEDS_MANIFEST = auto()
    #: A file ends inside a write. That is a crash, unless another file shows that it was longer.
    TORN_WRITE = auto()
    #: A checkpoint or an index is ahead of its log.
    AHEAD_OF_LOG = auto()
    #: A broker starts, but consumers stop, fail, or get an offset twice.
    BREAKS_CONSUMERS = auto()
    #: No recovery procedure works until somebody has corrected it by hand.
    FIX_BY_HAND = auto()
    #: With ``FIX_BY_HAND``: all records can be counted even before the correction.
    HIDES_NO_RECORDS = auto()
    #: The manifest is older than a topic, so it may also declare topics that were deleted since.
    STALE_MANIFEST = auto()
    #: It compares an intact journal with other files.
    JOURNAL_INTACT = auto()
    #: Records of one group contradict each other.
    GROUP_CONFLICT = auto()
    #: There are offsets outside the versioned consumer metadata.
    UNVERSIONED_OFFSETS = auto()
    #: The start of a log is gone, and retention cannot have removed it.
    HEAD_MISSING = auto()
    #: A broker refuses to start, but all data was read.
    ALL_DATA_READ = auto()

    #: The salvage accounts for it in another way, so a backup can make the salvage complete. It
    #: counts a gap, compares the end of the log, or marks records or groups as unverified.
    SALVAGE_COUNTS = auto()
    #: It follows from a gap, so the salvage reports it until backups have filled the gap.
    SALVAGE_UNTIL_FILLED = auto()
    #: The salvage reports it as a problem. A finding without one of these three is reported too.
    SALVAGE_REPORTS = auto()

    #: It describes the inspection, and not the stored data. Its advice fits every release.
    TRANSIENT = auto()
    #: It appears when time passes, although no file has changed.
    BY_CLOCK = auto()
    #: It describes the reader's access or an ignored file, so comparisons of directories skip it.
    NOT_COMPARED = auto()
    #: The digest of a database omits it. Users have written digests down, so a released code must
    #: neither gain nor lose this trait.
    NOT_IN_DIGEST = auto()


_SALVAGE_TRAITS: Final = (Trait.SALVAGE_COUNTS, Trait.SALVAGE_UNTIL_FILLED, Trait.SALVAGE_REPORTS)


@dataclass(frozen=True, slots=True)
class Treatment:
    """The traits of one code. ``None`` means that it shows no incident, or causes no action."""

    traits: frozenset[Trait]
    incident: IncidentKind | None
    action: str | None


def parse_traits(code: str, effect: str, words: Sequence[str]) -> Treatment:
    """Parse the ``traits`` line of the finding ``code``.

    Raises ``ValueError`` for an unknown word, or if a trait is missing that a command needs.
    """
    values: dict[str, str] = {}
    allowed_values = {"incident": get_args(IncidentKind), "action": (*ACTION_KINDS, "none")}
    for word in words:
        key, _, value = word.partition("=")
        if key not in values and value in allowed_values.get(key, ()):
            values[key] = value
        elif word not in set(Trait):
            raise ValueError(f"{code} has the unknown or repeated trait {word}")
    traits = frozenset(Trait(word) for word in words if "=" not in word)
    if traits & {Trait.LOSS_SIGN, Trait.LOSS_SIGN_IF_STOPPED}:
        if "incident" not in values:
            raise ValueError(f"{code} is a sign of loss, so it needs incident=KIND")
        if len(traits.intersection(_SALVAGE_TRAITS)) != 1:
            choice = ", ".join(_SALVAGE_TRAITS)
            raise ValueError(f"{code} is a sign of loss, so it needs one of {choice}")
    if effect in {"repairs", "recovers"} and "action" not in values:
        raise ValueError(f"a broker {effect} {code}, so it needs action=KIND or action=none")
    action = values.get("action")
    incident = cast("IncidentKind | None", values.get("incident"))
    return Treatment(traits, incident, None if action == "none" else action)
