"""What ``cursus repair`` and the inspector, its child process, send each other.

Both belong to one installation and exchange pickles, so nothing here is stored. All text is in
lines that are already escaped for a terminal.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple, Protocol

from cursus.evidence.fs.bad_blocks import BadBlocks
from cursus.evidence.repair.originals import RecordRange
from cursus.replay.interfaces import Entry
from cursus.replay.plan import Plan


class Question(NamedTuple):
    """The directory to examine. ``is_locked`` means that the parent holds its lock."""

    log_dir: str
    is_locked: bool
    sources: Sequence[str]
    series: str | None
    config_file: str | None
    settings: Mapping[str, Any]
    same_topics: Sequence[str]
    no_backups: bool


class Repaired(NamedTuple):
    """The ``logs`` into which the ``copies`` put records back, and the check of the result."""

    copies: Sequence[str]
    logs: list[Entry]
    plan: Plan
    gaps: Sequence[RecordRange]
    outdated_indexes: Sequence[str]


class Decision(NamedTuple):
    """The verdict's remedy, and the startup check on which it rests."""

    remedy: Literal["none", "in_place", "rebuild", "recover", "by_hand"]
    plan: Plan
    #: The size of the directory, and the modification time of each file in nanoseconds.
    size: int
    times: Mapping[str, int]
    has_bad_blocks: bool
    #: Each further attempt to read one takes seconds, and harms the disk.
    bad_blocks: BadBlocks
    #: Which copies are used, and which are not.
    notes: Sequence[str]
    #: What has happened, the verdict's steps, and the command that prints the whole verdict.
    incidents: Sequence[str]
    steps: Sequence[str]
    verdict_command: str
    #: A copy has, or may have, data that the remedy does not bring back.
    is_behind_copy: bool
    #: The verdict's optional steps that save data which only a copy has.
    offers: Sequence[str]
    #: The lines about the records that a repair in place leaves in the copies.
    stays_out: Sequence[str]
    repaired: Repaired | None


class Built(NamedTuple):
    """What a rebuilt directory lacks, what else its operator must know, and its startup check."""

    losses: Sequence[str]
    advice: Sequence[str]
    plan: Plan | None = None
    #: The lines that say which records have come back, and from where.
    returned: Sequence[str] = ()
    #: The lines that say which records of the copies have not, and how to save them.
    stays_out: Sequence[str] = ()
    #: Some of the advice is for applications, which must not go on before it is followed.
    concerns_applications: bool = False


class Inspector(Protocol):
    """The calls that the child answers. They can raise :class:`InspectorError`."""

    def decide(self, question: Question) -> Decision:
        """Run the startup check, which the next two calls reuse."""

    def preview(self, new_dir: str) -> Built:
        """Return the ``losses`` and ``stays_out`` of :meth:`build`. This writes nothing."""

    def build(self, new_dir: str) -> Built:
        """Build the directory, with its report and salvage beside it."""

    def read_report(self, new_dir: str) -> Built:
        """Return what an earlier run has built."""


class InspectorError(Exception):
    """The child cannot answer. The message is for the user."""


class Progress(NamedTuple):
    """The state of the child's innermost stage; see ``cursus.console.progress``."""

    activity: str
    total: int
    done: int
    unit: str | None
