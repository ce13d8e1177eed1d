"""Decide which transactions of the journal belong to the present *life* of a topic.

A life begins when a topic is created or truncated, and no frame says to which life it belongs. A
truncation or deletion rewrites the journal only if the last state of some ID refers to the topic.
Otherwise superseded frames stay, with records that were removed on purpose.

So no life begins during the *term* of a transaction that refers to the topic. That is the part of
the journal in which the transaction is the last state of its ID::

    position     0    10   20   30   40   50
    ID a         [a:0 )         [a:2      )
    ID b                   [b:0      )
    in the logs                 a:2

All three refer to the topic. Its logs have a:2, so its life includes position 30 and all later
ones. The term of b:0 includes 30, which extends the proof to 20. Nothing proves a:0, because the
topic may have been truncated between 10 and 20.

Source: docs/spec/journal.md, sections 1.8 and 3.1; docs/spec/README.md, decision 65.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from cursus.formats import timestamps
from cursus.formats.metadata.journal import Transaction
from cursus.replay.checks.transactions import JournalReplay

#: A transactional ID and an epoch.
Name = tuple[str, int]
#: An ID refers to no topic from its initialisation until it stages a record. A transaction that
#: takes less than this in all is too short to hide that a topic was deleted and created again.
_BRIEF: Final = timestamps.SECOND


@dataclass(slots=True)
class _Term:
    """The positions from the last frame of a transaction up to the next frame of its ID."""

    start: int
    stop: int
    initialised_at: int
    ended_at: int
    successor: Name | None = None


class TopicLives:
    """The terms of all transactions in a journal. ``states`` has the last state of each."""

    def __init__(self, journal: JournalReplay, states: Iterable[Transaction]) -> None:
        self._end = journal.size
        self._terms = _list_terms(journal)
        self._topics = {(it.id, it.epoch): it.topics() for it in states}

    def select_present(
        self, topic: str, first_epochs: Mapping[str, int], *, was_truncated: bool, is_latest: bool
    ) -> set[Name]:
        """Return the transactions that provably belong to the present life of a topic.

        ``first_epochs`` has the lowest epoch of each ID in the topic's files. ``is_latest`` means
        that no frame was written after those of this journal, so its end is in the present life.
        """
        starts = [
            term.start
            for (name, epoch), term in self._terms.items()
            if name in first_epochs and epoch >= first_epochs[name]
        ]
        start = min(starts, default=self._end if is_latest else self._end + 1)
        referring = [(name, it) for name, it in self._terms.items() if self._refers(name, topic)]
        for _, term in sorted(referring, key=lambda item: -item[1].start):
            stop = term.stop if was_truncated else self._extend_term(term, topic)
            if term.start < start < stop:
                start = term.start
        return {name for name, term in referring if term.start >= start}

    def _refers(self, name: Name, topic: str) -> bool:
        return topic in self._topics.get(name, ())

    def _extend_term(self, term: _Term, topic: str) -> int:
        """Return the stop of a term, joined with that of a brief successor on the same topic."""
        if term.successor and self._refers(term.successor, topic):
            successor = self._terms[term.successor]
            if 0 <= successor.ended_at - successor.initialised_at < _BRIEF:
                return successor.stop
        return term.stop


def _list_terms(journal: JournalReplay) -> dict[Name, _Term]:
    """A term that lasts until the journal ends has a stop beyond that end."""
    terms: dict[Name, _Term] = {}
    running: dict[str, Name] = {}
    position = 0

    def end_all_terms() -> None:
        """Unreadable bytes may have held the next frame of any ID."""
        for name in running.values():
            terms[name].stop = position
        running.clear()

    for frame in (*journal.frames, *journal.frames_after_damage):
        if frame.position != position:
            end_all_terms()
        position = frame.position + frame.length
        name, previous = (frame.transactional_id, frame.epoch), running.get(frame.transactional_id)
        if previous == name:
            terms[name].start, terms[name].ended_at = frame.position, frame.updated_at
            continue
        if previous:
            terms[previous].stop, terms[previous].successor = frame.position, name
        terms[name] = _Term(frame.position, journal.size + 1, frame.updated_at, frame.updated_at)
        running[frame.transactional_id] = name
    if position != journal.size and not journal.torn_tail:
        end_all_terms()
    return terms
