"""Find finished commits of the journal that have vanished from an intact log.

If a log loses its end above a lagging checkpoint, a broker gives those offsets to new records. The
log then shows no gap::

    the journal   t:3   t:4   t:5   t:6
    the log       t:3               t:6

``CommittedTransactionCheck`` misses this, because it compares only the last state of each ID, and
only with logs that have their whole history. This check covers the other commits. An absent one is
lost only if neither retention nor a new life of its topic (``topic_lives``) can have removed it.

Source: docs/spec/README.md, decision 65.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from cursus.catalogue.findings import Finding, finding
from cursus.console.display import shorten
from cursus.console.name_lists import join_first
from cursus.console.terminal import format_quantity
from cursus.formats.metadata.journal import Transaction
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.topic_lives import TopicLives
from cursus.replay.checks.transaction_records import TransactionIndex
from cursus.replay.checks.transactions import NEVER, JournalReplay


class IndexedLog(NamedTuple):
    """A log and its transactions. ``is_intact`` means that no finding reports lost offsets."""

    log: CheckedLog
    transactions: TransactionIndex
    is_intact: bool


def report_vanished_commits(
    journal: JournalReplay, logs: Mapping[tuple[str, int], IndexedLog], truncated: Collection[str]
) -> Iterator[Finding]:
    """Report each intact log that lacks whole commits. ``truncated`` are names of topics."""
    lives: TopicLives | None = None
    for (topic, partition), absent in _find_absent_commits(journal, logs):
        lives = lives or TopicLives(journal, (*journal.superseded, *journal.transactions.values()))
        present_life = lives.select_present(
            topic, _find_first_epochs(logs, topic), was_truncated=topic in truncated, is_latest=True
        )
        if names := [
            f'"{shorten(it.id)}" epoch {it.epoch}'
            for it in sorted(absent, key=lambda it: (it.id, it.epoch))
            if (it.id, it.epoch) in present_life
        ]:
            yield finding(
                "committed_records_vanished",
                topic,
                message=f"partition {partition} lacks the records of "
                f"{format_quantity(len(names), 'committed transaction')} that the journal has: "
                f"{join_first(names)}",
                topic=topic,
                partition=partition,
            )


def _find_absent_commits(
    journal: JournalReplay, logs: Mapping[tuple[str, int], IndexedLog]
) -> Iterator[tuple[tuple[str, int], list[Transaction]]]:
    """Yield each intact log that lacks commits between its start and its end, with these."""
    for key, commits in sorted(_group_commits(journal, logs).items()):
        log, index, _ = logs[key]
        present: list[Transaction] = []
        absent: list[Transaction] = []
        for state in commits:
            name = (_encode(state.id), state.epoch)
            is_present = name in index.markers or name in index.data_records
            (present if is_present else absent).append(state)
        if absent and log.log_start:  # retention removes the oldest records first
            first_finished_at = min((it.updated_at for it in present), default=NEVER)
            absent = [
                it
                for it in absent
                if first_finished_at < it.created_at
                or index.first_epochs.get(_encode(it.id), it.epoch) < it.epoch
            ]
        if journal.broker_running:  # the log was read first, so it lacks the latest commits
            last_begun_at = max((it.created_at for it in present), default=0)
            absent = [it for it in absent if it.updated_at < last_begun_at]
        if absent:
            yield key, absent


def _group_commits(
    journal: JournalReplay, logs: Mapping[tuple[str, int], IndexedLog]
) -> dict[tuple[str, int], list[Transaction]]:
    """Return the finished commits of each intact log."""
    states: Sequence[Transaction] = journal.superseded
    # Otherwise ``CommittedTransactionCheck`` has compared all last states.
    if journal.broker_running or not all(it.log.has_full_history for it in logs.values()):
        states = (*states, *journal.transactions.values())
    commits: dict[tuple[str, int], list[Transaction]] = {}
    for state in states:
        for key in state.partitions() if state.state == "committed" else ():
            if key in logs and logs[key].is_intact:
                commits.setdefault(key, []).append(state)
    return commits


def _find_first_epochs(logs: Mapping[tuple[str, int], IndexedLog], topic: str) -> dict[str, int]:
    """Return the lowest epoch of each ID in all logs of a topic."""
    indexes = (it.transactions for key, it in logs.items() if key[0] == topic)
    pairs = (pair for index in indexes for pair in index.first_epochs.items())
    return {
        name.decode("utf-8", "surrogateescape"): epoch
        for name, epoch in sorted(pairs, reverse=True)  # the last pair of a name wins
    }


def _encode(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")
