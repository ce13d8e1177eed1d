"""The types that explain a verdict: incidents, impact, recovery steps and optional steps.

:mod:`inspect_db.incident` computes them. The verdict's JSON and the database have the same fields.

The *verdict* says whether a broker would start. An *incident* is what happened to the directory,
and the *impact* counts the affected records.
"""

from typing import Literal

import msgspec

from cursus.formats.recovery.incomplete_transactions import IncompleteTransaction

Kind = Literal[
    "crash",
    "other_release",
    "damaged_bytes",
    "renamed",
    "missing",
    "different_times",
    "orphan",
    "conflict_copies",
    "unfinished_replace",
    "permissions",
    "unknown",
]
Measure = Literal[
    "destroyed",  # lost before the known end of a log
    "changed",  # they do not match their checksums, so a restore does not send them
    "left_out",  # intact, but a restore does not send them
    "recoverable",  # the recovery steps bring them back
    "possibly_missing",  # for example, those that may have followed the known end
    "read_again",  # a group gets them twice
    "never_read",  # a group misses them
    "missing_versions",  # lost events of an aggregate, one key of an event-sourced topic
]
Precision = Literal["exact", "at_least", "at_most", "unknown"]


#: What cures a directory, and so what ``cursus repair`` does with it:
#:
#: * ``none``: no command is needed. A start may still finish what a crash has interrupted.
#: * ``in_place``: put records back from copies.
#: * ``rebuild``: build and install a directory with the same offsets.
#: * ``recover``: only a clean bootstrap helps, which gives the records new offsets.
#: * ``by_hand``: a person must first take the verdict's steps, or restore a backup.
Remedy = Literal["none", "in_place", "rebuild", "recover", "by_hand"]


class Incident(msgspec.Struct, frozen=True):
    """One thing that happened. ``text`` is a sentence with the evidence."""

    kind: Kind
    text: str
    #: The file or directory that the sentence names, and the byte position of its finding. The
    #: path of the log directory itself is empty.
    path: str | None = None
    position: int | None = None


class Impact(msgspec.Struct, frozen=True, kw_only=True):
    """The number of records that are affected in one way (``measure``) after the recovery steps.

    Transaction markers are not counted. Without a ``topic``, the number is about the whole
    directory. If the measure concerns consumers and ``group`` is ``None``, it is about every group.
    """

    topic: str | None = None
    partition: int | None = None
    group: str | None = None
    aggregate: str | None = None
    measure: Measure
    records: int | None
    precision: Precision

    @property
    def is_loss(self) -> bool:
        """Does this figure count records whose original is lost, or may be?"""
        return self.measure in {"destroyed", "changed", "possibly_missing"}

    @property
    def is_about_a_topic(self) -> bool:
        """Does this figure say that a certain topic has lost records, or gets them back?"""
        return bool(self.topic) and self.group is None


class Step(msgspec.Struct, frozen=True):
    """One recovery step, as it is stored. ``command`` is one line for a POSIX shell.

    ``text`` is for people. The module ``steps`` writes and shows it.

    ``restores_offsets`` marks the step that restores the consumer offsets, because the team that
    owns the consumers must agree to it. ``if_skipped`` says what happens without that step. If the
    input is an archive, there is no such step yet, so the step that begins its recovery carries
    that text.
    """

    text: str
    command: str | None = None
    restores_offsets: bool = msgspec.field(default=False, name="owner")
    if_skipped: str | None = msgspec.field(default=None, name="without")


class Offer(msgspec.Struct, frozen=True):
    """An optional step: a command that may help, and that only a person can decide to run.

    It depends on this machine or on a backup, so it is never stored.
    """

    kind: str
    text: str
    command: str | None
    backup_path: str | None = msgspec.field(default=None, name="copy")
    topic: str | None = None
    group: str | None = None
    records: int | None = None


class Assessment(msgspec.Struct, frozen=True):
    """The incidents, impact and recovery steps. All are empty if nothing happened."""

    incidents: tuple[Incident, ...] = ()
    impact: tuple[Impact, ...] = ()
    way_out: tuple[Step, ...] = ()
    #: As they are after the recovery steps.
    incomplete_transactions: tuple[IncompleteTransaction, ...] = ()
