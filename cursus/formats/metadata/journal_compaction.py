"""Compact the transaction journal: produce only the last frame of each transactional ID.

The frames are produced one at a time, and the records of finished transactions are read from the
old file. So a journal may be much larger than the memory. The startup check, the broker's startup
and its periodic compactions all use this module.

Source: docs/spec/journal.md, section 1.8.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats import timestamps
from cursus.formats.metadata import journal
from cursus.formats.metadata.journal import Transaction


@dataclass(frozen=True, slots=True)
class JournalCopy:
    """The states for a new journal, and where the last frame of each ID is in the old file."""

    states: Mapping[str, Transaction]
    positions: Mapping[str, int]
    lengths: Mapping[str, int]

    def encode_frames(self, pread: Callable[[int, int], bytes]) -> Iterator[tuple[str, bytes]]:
        """Yield each ID with its frame, in the order of the new file.

        ``pread(length, position)`` reads from the old file. Raises :class:`FormatError`, and the
        errors of ``pread``.
        """
        for transactional_id in sorted(self.states, key=layout.name_sort_key):
            state = self.states[transactional_id]
            require_writable_times(state)
            if state.state in journal.FINISHED and state.messages:
                # Memory has only a summary of the records, so take them from the old frame.
                yield (
                    transactional_id,
                    journal.copy_frame(
                        state,
                        pread(self.lengths[transactional_id], self.positions[transactional_id]),
                    ),
                )
            else:
                yield transactional_id, journal.encode_frame(state)


def require_writable_times(state: Transaction) -> None:
    """Raise :class:`FormatError` if a timestamp of the state is outside the years 0 to 9999."""
    if not timestamps.is_writable(state.created_at) or not timestamps.is_writable(state.updated_at):
        raise FormatError("txn_timestamps_invalid", "a time cannot be written")
