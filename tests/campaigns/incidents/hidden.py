"""Find the part of the damage that no file shows, and that the verdict therefore cannot count.

An upper bound may omit this part, and nothing else. Suppose that a log has lost 16 records, of
which 3 were above a lagging checkpoint, and a start has left a gap of 13. The verdict must then
allow at least 13 lost records and claim at most 16, and its figures for other logs must be true.
"""

from typing import NamedTuple

from campaigns.incidents.application import Entry


class Hit(NamedTuple):
    """What one or more accidents have taken from the files."""

    records: frozenset[Entry] = frozenset()
    #: Each group with each record that it has processed, but that no commit covers any more.
    reads: frozenset[tuple[str, Entry]] = frozenset()

    def __or__(self, other):
        return Hit(self.records | other.records, self.reads | other.reads)

    def explains(self, measure, who, entry) -> bool:
        """Can this damage be the reason why a record counts for a measure of the impact?"""
        if measure == "read_again":
            return (who, entry) in self.reads
        if measure == "never_read":  # a group also skips the records that reuse lost offsets
            return any(lost[:2] == entry[:2] for lost in self.records)
        return entry in self.records


def find_hit(before, after) -> Hit:
    """Compare the ``Traces`` before and after an accident."""
    return Hit(
        frozenset(after.find_lost() - before.find_lost()),
        frozenset(after.find_forgotten_reads() - before.find_forgotten_reads()),
    )
