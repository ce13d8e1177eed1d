"""A journal with only the last frame of each transactional ID, made frame by frame.

The records of finished transactions come from the old file, so a journal may be much larger than
the memory. The startup plan, the broker's startup and its compactions all use this module.

Source: docs/spec/journal.md, section 1.8.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from cursus import layout
from cursus.findings import FormatError
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.journal import Transaction


@dataclass(frozen=True, slots=True)
class JournalCopy:
    """The states for a new journal, and where the last frame of each ID is in the old file."""

    states: Mapping[str, Transaction]
    positions: Mapping[str, int]
    lengths: Mapping[str, int]

    def frames(self, pread: Callable[[int, int], bytes]) -> Iterator[tuple[str, bytes]]:
        """Yield each ID with its frame, in the order of the new file.

        ``pread`` reads from the old file. Raises :class:`FormatError`, and the errors of ``pread``.
        """
        for name in sorted(self.states, key=layout.name_order):
            state = self.states[name]
            require_writable_times(state)
            if state.state in tj.FINISHED and state.messages:
                yield name, tj.copy_frame(state, pread(self.lengths[name], self.positions[name]))
            else:
                yield name, tj.encode_frame(state)


def require_writable_times(state: Transaction) -> None:
    """Raise :class:`FormatError` if a time of the state has no text."""
    if not timestamps.is_writable(state.created_at) or not timestamps.is_writable(state.updated_at):
        raise FormatError("txn_timestamps_invalid", "a time cannot be written")
