"""Collect the offsets that the loss records of a log fill.

Only the records that exist count, and not the ranges that they name: retention may have deleted the
start of a range, and a later rebuild may have put some of its records back.

Source: docs/spec/segments.md, section 26.
"""

from cursus.formats.segment.loss_record import Loss, merge_losses, read_marker
from cursus.replay.interfaces import RowBatch
from cursus.replay.rows.records import MarkerRow


class LossCollector:
    """Receives the batches of one log. ``record_count`` is the number of its loss records."""

    def __init__(self) -> None:
        self.record_count = 0
        self._ranges: list[Loss] = []
        #: The long ranges of which one record has been seen.
        self._begun: set[Loss] = set()

    def visit(self, batch: RowBatch) -> None:
        """Add the loss records of a batch. The scan omits those that follow damage in a file."""
        found = []
        for row in batch.transactions:
            if not isinstance(row, MarkerRow):
                continue
            if loss := read_marker(row.transactional_id, row.kind, row.offset):
                is_second = loss in self._begun
                found.append(loss if is_second else Loss(row.offset, row.offset, loss.reason))
                if loss.is_sparse:
                    self._begun.add(loss)
        self.record_count += len(found)
        self._ranges += merge_losses(sorted(found))

    def finish(self) -> tuple[Loss, ...]:
        """Return the ranges in ascending order, with those of the same reason joined."""
        return tuple(merge_losses(sorted(self._ranges)))
