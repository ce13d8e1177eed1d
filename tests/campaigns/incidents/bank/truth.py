"""What an incident has cost the bank, and how much of that the files show."""

from dataclasses import dataclass

from campaigns.incidents.application import Entry
from campaigns.incidents.bank.application import View
from campaigns.incidents.bank.frames import IntactFrames
from campaigns.incidents.bank.ledger import Commit, Ledger
from campaigns.incidents.exemptions import InBank


@dataclass
class Truth:
    """The ledger and the view just before the damage, and the frames that have survived it."""

    ledger: Ledger
    before: View
    intact: IntactFrames
    #: The records in the backup, if it is passed and belongs to the present history.
    in_backup: set[Entry]
    #: The lost records that have left no hole, because their offsets were reused or because an
    #: older directory of their topic was put back.
    without_hole: set[Entry]
    #: The lost records of a segment that compaction could have emptied and removed.
    like_emptied: set[Entry]

    def is_current(self, commit: Commit) -> bool:
        """A recovery removes the IDs and markers, so no file shows an earlier commit."""
        return commit.history == self.ledger.history

    def find_commit(self, name) -> Commit:
        """Return the current commit of this name, or else one without records."""
        commits = (it for it in self.ledger.commits if it.name == name and self.is_current(it))
        return next(commits, Commit(name, None, ()))

    def find_losses(self, delivered):
        """Yield each commit with each partition in which this incident has cost it records.

        A loss without a hole counts only if the files show it.
        """
        lost = set(self.before.records) - set(delivered)
        for commit in self.ledger.commits:
            for partition in sorted({it[:2] for it in lost.intersection(commit.entries)}):
                is_shown = self._has_hole(commit, partition) or self.shows_loss(commit, partition)
                if not InBank.NO_HOLE.applies(not is_shown):
                    yield commit, partition

    def shows_loss(self, commit: Commit, partition) -> bool:
        """Do the files connect a commit with a partition in which it has a loss?

        They do if the journal has its copies, if the partition still has one of its frames, or if
        the partition has a hole, and an earlier and a later epoch of its ID.
        """
        names, (own_id, own_epoch) = self.intact.names[partition], commit.name
        epochs = [epoch for name, epoch in names if name == own_id]
        is_enclosed = bool(epochs) and min(epochs) <= own_epoch <= max(epochs)
        return self.is_current(commit) and (
            self.must_save_copies(commit, partition)
            or commit.name in names
            or (is_enclosed and self._has_hole(commit, partition))
        )

    def has_copies(self, commit: Commit, partition) -> bool:
        """Does the journal have a commit's records, and do the files prove that they belong here?

        The logs also lack the commits of another history, and of an earlier life of the topic.
        """
        topic, _ = partition
        return (
            self.is_in_journal(commit)
            and self._journal_shares_a_record()
            and self._shows_life(commit, topic)
        )

    def may_be_abandoned(self, commit: Commit) -> bool:
        """Would the files be the same if the journal were that of a branch which made this commit?

        They would if it left no hole, and neither it nor a later commit of the journal survives.
        """
        from_here = self.ledger.commits[self.ledger.commits.index(commit) :]
        entries = (entry for it in filter(self.is_in_journal, from_here) for entry in it.entries)
        return InBank.MAYBE_ABANDONED.applies(
            set(commit.entries) <= self.without_hole
            and self.intact.offsets.keys().isdisjoint(entries)
        )

    def must_save_copies(self, commit: Commit, partition) -> bool:
        """A hole is proof enough for this, unless the topic has really had an earlier life."""
        topic, _ = partition
        if self._has_hole(commit, partition) and topic not in self.ledger.renewed_topics:
            return self.is_in_journal(commit)
        return self.has_copies(commit, partition)

    def is_in_journal(self, commit: Commit) -> bool:
        return self.is_current(commit) and commit.name in self.intact.in_journal

    def _has_hole(self, commit, partition):
        lost = {it for it in commit.entries if it[:2] == partition} - self.intact.offsets.keys()
        return not lost or not lost <= self.without_hole

    def _journal_shares_a_record(self):
        return any(
            entry in self.intact.offsets
            for commit in filter(self.is_in_journal, self.ledger.commits)
            for entry in commit.entries
        )

    def _shows_life(self, commit, topic):
        """Does the topic have a record of this commit, or of one that is known to be earlier?

        The journal tells the order of its own commits, and the epochs tell that of one ID.
        """
        until_now = self.ledger.commits[: self.ledger.commits.index(commit) + 1]
        return any(
            entry.topic == topic and entry in self.intact.offsets
            for other in filter(self.is_current, until_now)
            if self.is_in_journal(other) or other.name[0] == commit.name[0]
            for entry in other.entries
        )
