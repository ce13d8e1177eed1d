"""Track where the two sides of ``inspect-db diff`` have given the same offsets to other records.

After a truncation, a deletion or a restore, a broker uses offsets again. Offset 5 of A and offset 5
of B are then two records, of which a replacement loses one and gains the other. The same holds for
a committed offset. With a letter for each record::

    A          B          what shows it
    a b c d    a b x y    both records match their checksums, but differ in content or time
    a b        x y z      the same, or the topic's lifecycle epoch, or that no record is equal

The first is a partition that has *diverged*, and the second a topic that is *unrelated*.
``fingerprints`` judges single records, and ``records`` reports here what it has found.
"""

from typing import Any

from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.layout import INTERNAL_TOPIC
from inspect_db.diff.fingerprints import Outcome
from inspect_db.diff.sides import Pair, Side
from inspect_db.schema import read_sql_script
from inspect_db.values import from_name


class Histories:
    """What is known of the logs of a pair. It is complete once all records are compared."""

    def __init__(self, pair: Pair) -> None:
        restored_a, restored_b = map(_list_restored_logs, pair.sides)
        #: A recovery has written these again on one side, with its own producer and a new epoch.
        self.rewritten = {from_name(topic) for topic, *_ in restored_a ^ restored_b}
        first, second = map(_read_identities, pair.sides)
        #: The topics that one side has truncated, or that have another instance ID.
        self.reset = {
            topic
            for topic in (first.keys() & second.keys()) - self.rewritten
            if pair.can_read_tree(topic)
            if any(a and b and a != b for a, b in zip(first[topic], second[topic], strict=True))
        }
        self._diverged_at: dict[tuple[str, int], int] = {}
        self._with_common_records: set[str] = set()

    def add(self, topic: str, partition: int, outcome: Outcome, *, has_equal_files: bool) -> None:
        """Take the result of a partition. ``has_equal_files`` tells of records that it omits."""
        if outcome.first_reused is not None:
            self._diverged_at[topic, partition] = outcome.first_reused
        if outcome.matched or has_equal_files:
            self._with_common_records.add(topic)

    def list_unrelated(self) -> set[str]:
        """Return the topics that have only their name in common."""
        diverged = {topic for topic, _ in self._diverged_at}
        return (self.reset | (diverged - self._with_common_records)) - {INTERNAL_TOPIC}

    def has_diverged_before(self, topic: str, partition: int, offset: int) -> bool:
        """Does this offset follow other records on each side?"""
        return self._diverged_at.get((topic, partition), offset) < offset


def _list_restored_logs(side: Side) -> set[tuple[Any, ...]]:
    """Return each partition that a recovery has written, with the number of its last record."""
    sql = (
        "select topic, partition, log_epoch, log_sequence from producers "
        "where producer = ? and log_sequence is not null"
    )
    return set(side.query(sql, RESTORE_PRODUCER)) if side.has_table("producers") else set()


def _read_identities(side: Side) -> dict[str, list[Any]]:
    """Read the epoch and the instance ID of each topic. Either can be unknown.

    A truncation writes its marker file last. While the manifest is ahead of that, the logs can be
    of either epoch.
    """
    if side.report_details is not None:
        return {}
    sql = f"select topic, {read_sql_script('load', 'log_epoch.sql')}, instance_id from topics"
    return {from_name(topic): identity for topic, *identity in side.query(sql)}
