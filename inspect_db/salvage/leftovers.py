"""What a named copy has that the directory lacks, and that a salvage does not take."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from cursus import layout
from cursus.console.terminal import counted
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.record_counts import readable_records
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.copies import Copy

Kind = Literal["absent", "truncated", "other_history", "more_records", "settings", "group"]
_KINDS: Final[dict[str, Kind]] = {"truncated": "truncated", "same": "more_records"}
_REASONS: Final = {
    "same": "which the directory lacks",
    "unproven": "but no shared record shows that it is the same log",
    "other": "from another log with this name",
    "diverged": "from a history that has continued differently",
    "truncated": "from before a truncation",
    # A topic that is created again begins at epoch 1, so without groups both cases look alike.
    "newer": "and it is unknown whether they are from after a truncation that the directory lacks, "
    "or from before a deletion",
}


@dataclass(frozen=True, slots=True)
class Leftover:
    """``text`` continues the words "COPY has". If it is ``deliberate``, nothing is lost."""

    kind: Kind
    copy: Copy
    topic: str
    text: str
    deliberate: bool
    records: int | None = None
    group: str | None = None
    #: The copy has records before the start of a log of this topic.
    may_have_expired: bool = False
    #: The logs share no record, because those of the directory begin after the end of the copy's.
    precedes_log: bool = False

    def __str__(self) -> str:
        return f"{self.copy.label} has {self.text}"


def of_topic(
    comparison: Comparison,
    topic: str,
    unused: Callable[[PartitionKey], int] | None,
    named: Sequence[Comparison],
) -> Iterator[Leftover]:
    """``unused`` counts what is left in one partition. It is ``None`` if the topic is absent.

    Another of the ``named`` copies can show that the topic is the same log.
    """
    copy, keys = comparison.copy, comparison.keys[topic]
    storage = copy.plan.topics.topics.get(topic)
    if topic == layout.INTERNAL_TOPIC or (storage and storage.state != "live"):
        return
    if unused is None:
        count = readable_records(copy.plan, keys)
        text = f'the topic "{topic}" with {counted(count, "record")}, which the directory lacks'
        yield Leftover("absent", copy, topic, text, comparison.is_past, count)
        return
    relation = comparison.relation(topic)
    if relation == "unproven" and any(_links(it, copy, topic) for it in named):
        relation = "same"
    count = sum(map(unused, keys)) if relation == "same" else readable_records(copy.plan, keys)
    if count:
        text = f'{counted(count, "record")} of "{topic}", {_REASONS[relation]}'
        # A longer copy is a problem of its partition, and an undecided expiry only a note.
        deliberate = relation == "same" or comparison.is_past
        kind, expired = _KINDS.get(relation, "other_history"), comparison.begins_earlier(topic)
        precedes = expired and relation == "unproven" and comparison.has_moved_past(topic)
        expired &= relation == "same"
        yield Leftover(kind, copy, topic, text, deliberate, count, None, expired, precedes)


def _links(newer: Comparison, older: Copy, topic: str) -> bool:
    """Is a topic of ``newer`` the directory's log, and does it continue that of ``older``?"""
    if newer.copy is older or topic not in newer.keys or newer.relation(topic) != "same":
        return False
    link = Comparison(newer.copy.evidence, newer.copy.plan, older)
    ours, theirs = newer.copy.plan.partitions, older.plan.partitions
    keys = link.keys[topic]
    behind = all(it in ours and theirs[it].log.log_end <= ours[it].log.log_end for it in keys)
    return behind and link.relation(topic) == "same" and link.shares_records(topic)


def of_settings(copy: Copy, topic: str) -> Leftover:
    """Settings with a higher revision than those of the directory."""
    return Leftover("settings", copy, topic, f'newer settings of "{topic}"', deliberate=False)


def of_group(copy: Copy, group: SavedGroup) -> Leftover:
    """A group of which the directory knows nothing, not even a deletion."""
    text = f'the group "{group.group}", which the directory lacks'
    return Leftover("group", copy, group.topic, text, deliberate=False, group=group.group)
