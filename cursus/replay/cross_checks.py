"""Compare files with each other, to find losses that are not visible in a single file.

A file that was restored from an old backup is valid in itself, but disagrees with the others. The
transaction journal makes this visible, because it holds its own copy of the records and consumer
offsets of each transaction, the *staged* data. After reading all files, the startup check asks::

    report_journal_behind_logs   Do the logs have transactions that the journal lacks?
    confirm_lost_markers         Does a transaction lack a marker, as expiry empties the journal?
    CommittedTransactionCheck    Do the logs or groups lack data of a committed transaction?
    report_lost_commits          Do the groups lack offsets that any journal entry has committed?
    report_shortened_logs        Can transactions have had records before the start of a log?
    report_future_times          Is a stored time later than ``as_of``, the time of the check?

Each problem becomes a ``Finding``. Its ``effect`` decides the verdict on the directory:
``data_missing`` reports a certain loss, and ``ignores`` leaves the verdict as it is.

Source: docs/spec/README.md, decisions 41, 61 and 65.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding, finding
from cursus.console.display import shorten
from cursus.console.name_lists import join_first
from cursus.console.terminal import format_quantity
from cursus.formats import timestamps
from cursus.formats.metadata.journal import Transaction
from cursus.layout import FileKind
from cursus.replay.changes.commit import staged_offsets, staged_records
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transaction_records import TransactionIndex
from cursus.replay.checks.transactions import JournalReplay, expires_at
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence

# -- the journal and the logs ------------------------------------------------------------


def report_shortened_logs(logs: Iterable[CheckedLog]) -> Iterator[Finding]:
    """Say once that nothing shows which transactions wrote before the start of the logs."""
    if topics := sorted({log.topic for log in logs if log.log_start and not log.internal}):
        yield finding(
            "early_transactions_unchecked",
            topics[0],
            message=f"the oldest records of {format_names(topics)} are gone, so transactions that "
            "wrote them may be incomplete",
        )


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


def report_journal_behind_logs(
    journal: JournalReplay, indexes: Iterable[TransactionIndex]
) -> Iterator[Finding]:
    """Report transactions that are in the logs but not in the journal.

    Source: docs/spec/README.md, decision 41.
    """
    all_indexes = list(indexes)
    epochs_in_logs = highest_epochs(all_indexes)
    committed_epochs = highest_epochs(all_indexes, committed=True)
    # Expiry also empties a journal, but a healthy broker has written all markers by then. If a log
    # has lost one, ``confirm_lost_markers`` says so while the journal still has entries.
    was_wiped = not journal.transactions and any(
        key not in index.markers for index in all_indexes for key in index.data_records
    )
    if not journal.present or was_wiped:
        if committed_epochs:
            text = "there is no transaction journal, but the logs hold"
            if journal.present:
                text = "the journal is empty, but the logs hold an unfinished transaction and"
            text += f" commit markers of {format_names(sorted(committed_epochs))}"
            yield finding("journal_missing_with_markers", layout.JOURNAL, message=text)
        return
    for name in sorted(set(epochs_in_logs) & set(journal.transactions), key=layout.name_sort_key):
        epoch = journal.transactions[name].epoch
        if epochs_in_logs[name] > epoch:
            yield finding(
                "transactional_id_epoch_behind_log",
                message=f'the logs hold transactions of "{shorten(name)}" up to epoch '
                f"{epochs_in_logs[name]}, "
                f"but the journal knows only epoch {epoch}",
                effect="data_missing" if committed_epochs.get(name, epoch) > epoch else "ignores",
                found=epochs_in_logs[name],
                **journal.finding_fields(name),
            )


def confirm_lost_markers(
    findings: Sequence[Finding], journal: JournalReplay, as_of: int, expiration_ms: int
) -> Sequence[Finding]:
    """Make each record without a marker a certain loss if startup is about to empty the journal.

    Beside an empty journal, :func:`report_journal_behind_logs` reports such a record as damage. The
    operator must learn of it before the startup, while the files still show that the journal is
    intact. Otherwise, the record stays a sign of loss, as users' stored tests expect.

    Source: docs/spec/README.md, decision 41.
    """
    is_about_to_be_emptied = journal.transactions and all(
        transaction.expired and as_of >= expires_at(transaction, expiration_ms)
        for transaction in journal.transactions.values()
    )
    if not is_about_to_be_emptied:
        return findings
    return [
        replace(item, effect="data_missing") if item.code == "txn_record_unresolved" else item
        for item in findings
    ]


class CommittedTransactionCheck:
    """Compares committed transactions with the logs and groups that they changed.

    Only complete logs are compared: those from which no records were ever removed.

    Source: docs/spec/README.md, decision 65.
    """

    def __init__(
        self,
        complete_logs: Mapping[PartitionKey, TransactionIndex],
        consumers: ConsumerResult,
    ) -> None:
        self._complete_logs = complete_logs
        self._consumers = consumers
        self._group_epochs = consumers.highest_epochs
        #: For each partition, the transactions with missing records or markers.
        self.transactions_in_gaps: dict[PartitionKey, list[str]] = {}

    def report_missing_data(
        self, journal: JournalReplay, reported_gaps: Mapping[PartitionKey, Finding]
    ) -> Iterator[Finding]:
        """Report committed transactions whose records, markers or offsets are missing.

        ``reported_gaps`` contains the partitions that already have a finding about missing offsets.
        Their transactions are only collected in ``transactions_in_gaps``, so that the caller can
        name them in that finding.
        """
        for name in sorted(journal.transactions, key=layout.name_sort_key):
            transaction = journal.transactions[name]
            if transaction.state != "committed" or transaction.expired:
                continue
            lost = []
            for key, text in self._find_missing_records(transaction):
                if key in reported_gaps:
                    self.transactions_in_gaps.setdefault(key, []).append(name)
                else:
                    lost.append(text)
            if lost:
                yield finding(
                    "committed_transaction_missing_in_log",
                    message=f'transaction "{shorten(name)}" is committed, but '
                    f"{join_first(lost, '; ')}",
                    **journal.finding_fields(name),
                )
            offset_problem = self._find_missing_offset(transaction)
            if offset_problem:
                text = f'transaction "{shorten(name)}" is committed, but {offset_problem}'
                yield finding(
                    "committed_offset_behind_journal", message=text, **journal.finding_fields(name)
                )

    def _find_missing_records(self, transaction: Transaction) -> Iterator[tuple[PartitionKey, str]]:
        """Describe each partition in which records or the marker of a transaction are missing."""
        for key, staged in staged_records(transaction).items():
            index = self._complete_logs.get(key)
            if index is None:
                continue
            missing = index.find_missing_records(staged)
            topic, partition = key
            where = f"{topic}/{partition}"
            if missing:
                numbers = join_first([str(record.sequence) for record in missing])
                text = (
                    f"{where} lacks {format_quantity(len(missing), 'record')} "
                    f"of it (sequence {numbers})"
                )
                yield key, text
            elif not index.is_committed((staged[0].transactional_id, transaction.epoch)):
                yield key, f"{where} lacks its commit marker"

    def _find_missing_offset(self, transaction: Transaction) -> str:
        """Describe the first committed offset that is missing from its group.

        Only groups in their first life are checked. Any other group was deleted or created again,
        which discards its offsets. The result is empty if nothing is missing.
        """
        for (name, topic, _), offsets in staged_offsets(transaction).items():
            group = self._consumers.groups.get(name)
            if group is None:
                continue
            committed = group.offsets.get(topic, {})
            for partition, offset in sorted(offsets.items()):
                if committed.get(partition, 0) < offset and self._is_in_first_life(name):
                    return (
                        f'the committed offset of group "{shorten(name)}" for {topic}/{partition} '
                        "is "
                        f"{committed.get(partition, 0)}, not {offset}"
                    )
        return ""

    def _is_in_first_life(self, name: str) -> bool:
        return self._consumers.lives.find_first_epoch(name, self._group_epochs[name]) == 1


def report_lost_commits(journal: JournalReplay, consumers: ConsumerResult) -> Iterator[Finding]:
    """Report each group that lacks an offset which any entry of the journal has committed.

    :class:`CommittedTransactionCheck` sees only the latest transaction of each ID, and only
    existing groups. This check also covers earlier transactions, and groups that have vanished. Its
    finding means possible data loss. But it is only a note, so that it does not change the verdicts
    that users' stored tests expect.
    """
    epochs = consumers.highest_epochs if journal.commits else {}
    for name in sorted(journal.commits, key=layout.name_sort_key):
        commits, group = journal.commits[name], consumers.groups.get(name)
        # ``__consumer_offsets`` has no record at all of this registration of the group.
        registration_is_lost = commits.epoch > epochs.get(name, 0)
        if not registration_is_lost and (
            group is None or not commits.are_valid_for(name, consumers)
        ):
            continue  # it has been deleted since
        stored = {} if registration_is_lost or group is None else group.offsets
        for (topic, partition), offset in sorted(commits.offsets.items()):
            if registration_is_lost or stored.get(topic, {}).get(partition, 0) < offset:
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
    depends on the modification time of its file. ``as_of`` is the present time, or 0 if unknown.
    """
    limit = as_of + _TOLERANCE
    times = (transaction.updated_at for transaction in journal.transactions.values())
    # A time outside the years 0 to 9999 is invalid, and has a finding of its own.
    transaction_times = [timestamp for timestamp in times if timestamps.is_writable(timestamp)]
    segment_times = [
        timestamps.from_unix_ns(entry.mtime_ns)
        for entry in evidence.entries
        # A correct mtime can be after ``as_of``, but it is never later than the ctime.
        if entry.kind is FileKind.SEGMENT_LOG and entry.mtime_ns > entry.ctime_ns + _TOLERANCE
    ]
    counts = []
    latest = 0
    for noun, times_of_kind in (("transaction", transaction_times), ("segment", segment_times)):
        if future_times := [timestamp for timestamp in times_of_kind if timestamp > limit]:
            counts.append(format_quantity(len(future_times), noun))
            latest = max([latest, *future_times])
    if not as_of or not latest:
        return
    until = (
        timestamps.format_rfc3339(latest) if timestamps.is_writable(latest) else "the year 10000"
    )
    text = f"{' and '.join(counts)} cannot expire yet: times are in the future, up to {until}"
    yield finding("time_in_future", "", message=text)
