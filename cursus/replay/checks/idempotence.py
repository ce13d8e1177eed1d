"""Check that a partition accepts each record of a producer only once and in order.

The broker uses these rules for appends, and the startup check for the commits that it completes.

Source: docs/spec/journal.md, section 6.3.
"""

from collections.abc import MutableMapping
from dataclasses import dataclass, field

from cursus.formats.metadata.checkpoints import ProducerEntry


@dataclass(slots=True)
class Idempotence:
    """Tracks the producers of one partition, and checks the sequence numbers of their records.

    Source: docs/spec/journal.md, section 6.3.
    """

    state: MutableMapping[str, ProducerEntry] = field(default_factory=dict)

    def check(
        self, producer: str, epoch: int, sequence: int, *, idempotent: bool, require_sequence: bool
    ) -> str:
        """Check a record. Returns ``append``, ``duplicate`` or the code of the rejection.

        With ``idempotent``, records that have a sequence number are checked. ``require_sequence``
        also rejects those that have none. With neither, every record is accepted.
        """
        if not (idempotent or require_sequence) or not producer:
            return "append"
        if sequence == 0:
            return "sequence_required" if require_sequence else "append"
        last = self.state.get(producer)
        if last is None:
            return "append" if sequence == 1 else "first_sequence_not_one"
        if epoch < last.epoch:
            return "stale_producer_epoch"
        if epoch > last.epoch:
            return "append" if sequence == 1 else "new_epoch_sequence_not_one"
        if sequence <= last.sequence:
            return "duplicate"
        return "append" if sequence == last.sequence + 1 else "sequence_gap"

    def record_append(
        self, producer: str, epoch: int, sequence: int, *, idempotent: bool, require_sequence: bool
    ) -> None:
        """Store the epoch and sequence of a record that was appended."""
        if (idempotent or require_sequence) and producer:
            self.state[producer] = ProducerEntry(epoch, sequence)

    def checkpoint(self) -> dict[str, ProducerEntry]:
        """Return the producers with a sequence above 0, for the checkpoint."""
        return {name: item for name, item in self.state.items() if item.sequence}


def is_rejection(result: str) -> bool:
    """Is this result of :meth:`Idempotence.check` a rejection?"""
    return result not in {"append", "duplicate"}
