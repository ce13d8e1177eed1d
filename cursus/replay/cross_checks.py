"""Compare files with each other, to find losses that are not visible in a single file.

``startup`` calls these checks after it has read all files. The transaction journal is compared with
the logs and the groups. If a log does not start at offset 0, this module checks whether the cleanup
policy of the topic can explain this. If there is already a finding about the lost data, this module
adds details to that finding and does not report a new one.

A *finding* is a reported problem or fact, and its ``effect`` says what a broker does about it at
startup. A *marker* is the commit or abort record of a transaction. *Staged* records and offsets are
those that the journal holds for it. The *epoch* of a group increases each time that it is
registered. ``as_of`` is the time of the check, and ``journal.of`` gives the fields that locate a
transaction in a finding.

Source: docs/spec/README.md, decisions 41, 61 and 65.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from cursus import layout
from cursus.console.display import shorten
from cursus.console.terminal import counted
from cursus.findings import Finding, Lost, finding
from cursus.formats import timestamps
from cursus.formats.metadata.journal import Transaction
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.layout import FileKind
from cursus.replay.changes.commit import staged_offsets, staged_records
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transaction_records import TransactionIndex
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.finding_limits import listed
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import keeps_head


def check_log_start(log: CheckedLog, definition: TopicDefinition | None) -> Finding | None:
    """Report a missing first segment if retention never removes segments of the log."""
    if not log.segments or log.log_start == 0 or definition is None:
        return None
    # Retention may have removed the first segments.
    if not keeps_head(definition, internal=log.internal):
        return None
    return finding(
        "log_head_missing",
        log.topic,
        message=f"the log of partition {log.partition} begins at offset {log.log_start}, not at 0",
        effect="ignores" if log.internal else None,
        step=3 if log.internal else 2,
        lost=Lost(records=log.log_start, first_offset=0, last_offset=log.log_start - 1),
        topic=log.topic,
        partition=log.partition,
        offset=log.log_start,
    )


# -- the journal and the logs ------------------------------------------------------------


def highest_epochs(
    indexes: Iterable[TransactionIndex], *, committed: bool = False
) -> dict[str, int]:
    """Return the highest epoch of each transactional ID in the logs.

    With ``committed``, only transactions with a commit marker are included.
    """
    highest: dict[str, int] = {}
    for index in indexes:
        for name, epoch in index.highest_epochs(committed=committed).items():
            text = name.decode("utf-8", "surrogateescape")
            highest[text] = max(epoch, highest.get(text, epoch))
    return highest


def journal_behind_logs(
    journal: JournalReplay, indexes: Iterable[TransactionIndex]
) -> Iterator[Finding]:
    """Report transactions that are in the logs but not in the journal.

    Source: docs/spec/README.md, decision 41.
    """
    all_indexes = list(indexes)
    highest, committed = highest_epochs(all_indexes), highest_epochs(all_indexes, committed=True)
    # Expiry also empties a journal, but never while a transaction lacks a marker.
    emptied = not journal.transactions and any(
        key not in index.markers for index in all_indexes for key in index.open
    )
    if not journal.present or emptied:
        if committed:
            text = "there is no transaction journal, but the logs hold"
            if journal.present:
                text = "the journal is empty, but the logs hold an unfinished transaction and"
            text += f" commit markers of {listed(sorted(committed))}"
            yield finding("journal_missing_with_markers", layout.JOURNAL, message=text)
        return
    for name in sorted(set(highest) & set(journal.transactions), key=layout.name_order):
        epoch = journal.transactions[name].epoch
        if highest[name] > epoch:
            yield finding(
                "transactional_id_epoch_behind_log",
                message=f'the logs hold transactions of "{shorten(name)}" up to epoch '
                f"{highest[name]}, "
                f"but the journal knows only epoch {epoch}",
                effect="data_missing" if committed.get(name, epoch) > epoch else "ignores",
                found=highest[name],
                **journal.of(name),
            )


class CommittedInLogs:
    """Compares committed transactions with the logs and groups that they changed.

    ``whole`` contains the logs from which no records were ever removed.

    Source: docs/spec/README.md, decision 65.
    """

    def __init__(
        self,
        whole: Mapping[PartitionKey, TransactionIndex],
        consumers: ConsumerResult,
    ) -> None:
        self._whole = whole
        self._consumers = consumers
        self._epochs = consumers.highest_epochs
        #: For each partition, the transactions with missing records or markers.
        self.missing: dict[PartitionKey, list[str]] = {}

    def findings(
        self, journal: JournalReplay, reported_gaps: Mapping[PartitionKey, Finding]
    ) -> Iterator[Finding]:
        """Return the findings.

        ``reported_gaps`` contains the partitions whose gaps have already been reported.
        """
        for name in sorted(journal.transactions, key=layout.name_order):
            state = journal.transactions[name]
            if state.state != "committed" or state.expired:
                continue
            lost = []
            for key, text in self._find_missing_records(state):
                if key in reported_gaps:
                    self.missing.setdefault(key, []).append(name)
                else:
                    lost.append(text)
            if lost:
                yield finding(
                    "committed_transaction_missing_in_log",
                    message=f'transaction "{shorten(name)}" is committed, but '
                    f"{'; '.join(lost[:5])}",
                    **journal.of(name),
                )
            behind = self._find_missing_offset(state)
            if behind:
                text = f'transaction "{shorten(name)}" is committed, but {behind}'
                yield finding("committed_offset_behind_journal", message=text, **journal.of(name))

    def _find_missing_records(self, state: Transaction) -> Iterator[tuple[PartitionKey, str]]:
        """Describe each partition in which records or the marker of a transaction are missing."""
        for key, staged in staged_records(state).items():
            index = self._whole.get(key)
            if index is None:
                continue
            missing = index.missing(staged)
            where = f"{key[0]}/{key[1]}"
            if missing:
                numbers = ", ".join(str(record.sequence) for record in missing[:5])
                text = f"{where} lacks {counted(len(missing), 'record')} of it (sequence {numbers})"
                yield key, text
            elif not index.is_committed((staged[0].transactional_id, state.epoch)):
                yield key, f"{where} lacks its commit marker"

    def _find_missing_offset(self, state: Transaction) -> str:
        """Describe the first committed offset that is missing from its group.

        Groups that were deleted and created again are not checked.
        """
        for (name, topic, _), offsets in staged_offsets(state).items():
            group = self._consumers.groups.get(name)
            if group is None or group.epoch != 1 or self._epochs.get(name) != 1:
                continue
            committed = group.offsets.get(topic, {})
            for partition, offset in sorted(offsets.items()):
                if committed.get(partition, 0) < offset:
                    return (
                        f'the committed offset of group "{shorten(name)}" for {topic}/{partition} '
                        "is "
                        f"{committed.get(partition, 0)}, not {offset}"
                    )
        return ""


def report_lost_commits(journal: JournalReplay, consumers: ConsumerResult) -> Iterator[Finding]:
    """Report each group that lacks a commit of any frame of the journal.

    This also sees absent groups, and IDs that have begun another transaction since. The finding
    means possible data loss. Its severity is only ``info``, so that verdicts and stored regression
    cases stay valid.
    """
    epochs = consumers.highest_epochs if journal.commits else {}
    for name in sorted(journal.commits, key=layout.name_order):
        commits, group = journal.commits[name], consumers.groups.get(name)
        # ``__consumer_offsets`` has no record at all of this registration of the group.
        unknown = commits.epoch > epochs.get(name, 0)
        if not unknown and (group is None or not commits.apply_to(name, consumers)):
            continue  # it has been deleted since
        stored = {} if unknown or group is None else group.offsets
        for (topic, partition), offset in sorted(commits.offsets.items()):
            if unknown or stored.get(topic, {}).get(partition, 0) < offset:
                yield finding(
                    "committed_offset_behind_journal",
                    layout.JOURNAL,
                    position=commits.position,
                    message=f'group "{shorten(name)}" has committed offset {offset} for '
                    f"{topic}/{partition}, but {layout.INTERNAL_TOPIC} lacks this commit",
                    severity="info",
                    effect="ignores",
                    group=name,
                )
                break


# -- times -------------------------------------------------------------------------------

#: Tolerance for inaccurate clocks, and for a running broker that writes after ``as_of``.
_TOLERANCE: Final = 60 * timestamps.SECOND


def report_future_times(
    evidence: Evidence, journal: JournalReplay, as_of: int
) -> Iterator[Finding]:
    """Report transactions and segments with times in the future. They will expire too late.

    The expiration of a transaction depends on its time in the journal. The expiration of a segment
    depends on the modification time of its file.
    """
    limit = as_of + _TOLERANCE
    times = (state.updated_at for state in journal.transactions.values())
    transaction_times = [timestamp for timestamp in times if timestamps.is_writable(timestamp)]
    segment_times = [
        timestamps.from_unix_ns(entry.mtime_ns)
        for entry in evidence.entries
        # A correct mtime can be after ``as_of``, but it is never later than the ctime.
        if entry.kind is FileKind.SEGMENT_LOG and entry.mtime_ns > entry.ctime_ns + _TOLERANCE
    ]
    ahead = {
        noun: [timestamp for timestamp in times_of_kind if timestamp > limit]
        for noun, times_of_kind in (("transaction", transaction_times), ("segment", segment_times))
    }
    latest = max(
        (timestamp for times_of_kind in ahead.values() for timestamp in times_of_kind), default=0
    )
    if not as_of or not latest:
        return
    counts = [
        counted(len(times_of_kind), noun) for noun, times_of_kind in ahead.items() if times_of_kind
    ]
    until = timestamps.canonical(latest) if timestamps.is_writable(latest) else "the year 10000"
    text = f"{' and '.join(counts)} cannot expire yet: times are in the future, up to {until}"
    yield finding("time_in_future", "", message=text)
