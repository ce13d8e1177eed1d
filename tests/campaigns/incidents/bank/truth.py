"""What an incident has cost the bank, and how much of that the files show."""

from dataclasses import dataclass

from campaigns.incidents.application import Entry
from campaigns.incidents.bank.application import View
from campaigns.incidents.bank.frames import IntactFrames
from campaigns.incidents.bank.ledger import Commit, Ledger


@dataclass
class Truth:
    """The ledger and the view just before the damage, and the frames that have survived it."""

    ledger: Ledger
    before: View
    intact: IntactFrames
    #: The records in the backup, if it is passed and belongs to the present history.
    in_backup: set[Entry]
    #: The lost records that retention could have removed.
    lost_heads: set[Entry]

    @property
    def untraceable(self) -> set[Entry]:
        """Only a backup that has some of a lost head shows that it has not expired."""
        shown = {entry[:2] for entry in self.lost_heads & self.in_backup}
        return {entry for entry in self.lost_heads if entry[:2] not in shown}

    def is_current(self, commit: Commit) -> bool:
        """A recovery removes the IDs and markers, so no file shows an earlier commit."""
        return commit.history == self.ledger.history

    def find_losses(self, delivered):
        """Yield each commit with each partition in which this incident has cost it records."""
        lost = set(self.before.records) - set(delivered) - self.untraceable
        for commit in self.ledger.commits:
            for partition in sorted({it[:2] for it in lost.intersection(commit.entries)}):
                yield commit, partition
