"""Find what the rebuilt logs will have of each transaction, before they are written.

The startup check knows that for an undamaged log. A damaged one also gets records from after the
damage, from backups and from the journal, so its transactional records are read again.
"""

from collections.abc import Collection, Mapping

from cursus.formats.metadata.journal import Transaction
from cursus.formats.segment import loss_record
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.cross_checks import highest_epochs
from inspect_db.recovery.rebuild.logs import LogPlan
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.reading import blocks

#: A transactional ID and an epoch.
TransactionKey = tuple[str, int]


class CommitTraces:
    """The transactions in the ``logs``. ``epochs`` has the highest epoch of each ID.

    ``emptied`` are topics that keep no record, and ``in_journal`` the transactions to examine.
    """

    def __init__(
        self,
        directory: DirectorySalvage,
        logs: Mapping[PartitionKey, LogPlan],
        damaged: Collection[PartitionKey],
        emptied: Collection[str],
        in_journal: Collection[TransactionKey],
    ) -> None:
        indexes = [it.transactions for key, it in directory.plan.partitions.items() if key in logs]
        self.epochs = highest_epochs(indexes)
        self._committed_epochs = highest_epochs(indexes, committed=True)
        #: For each damaged log, the commits that have no gap, each with its first sequence number.
        self._unbroken: dict[PartitionKey, dict[TransactionKey, int]] = {}
        for key in damaged:
            self._unbroken[key] = {}
            for name, epoch in logs[key].committed_epochs.items():
                self._note(name, epoch, is_commit=True)
            if key[0] not in emptied:
                self._read_log(logs[key], in_journal)

    def _note(self, name: str, epoch: int, *, is_commit: bool) -> None:
        for epochs in (self.epochs, self._committed_epochs) if is_commit else (self.epochs,):
            epochs[name] = max(epoch, epochs.get(name, epoch))

    def _read_log(self, plan: LogPlan, in_journal: Collection[TransactionKey]) -> None:
        log = plan.salvaged_log
        first_offsets: dict[TransactionKey, int] = {}
        unbroken: dict[int, TransactionKey] = {}
        for (raw_name, epoch), offset, marker in blocks.read_transaction_entries(log):
            if not raw_name or loss_record.parse_loss(raw_name):
                continue
            key = raw_name.decode("utf-8", "surrogateescape"), epoch
            self._note(*key, is_commit=marker == b"commit")
            if key in in_journal and not marker:
                first_offsets.setdefault(key, offset)
            elif marker == b"commit" and key in first_offsets:
                first = first_offsets.pop(key)
                if not any(it.first <= offset and first <= it.last for it in plan.losses):
                    unbroken[first] = key
        for offset, record in log.find_records(sorted(unbroken)).items():
            self._unbroken[plan.key][unbroken[offset]] = record.sequence

    def is_committed(self, state: Transaction) -> bool:
        """Is this the last transaction of its ID that has a commit marker?"""
        return self._committed_epochs.get(state.id) == state.epoch

    def find_incomplete_topics(self, state: Transaction) -> set[str]:
        """Return the topics in which a damaged log may lack a staged record or the marker."""
        first_sequences: dict[PartitionKey, int] = {}
        for it in state.messages:
            first_sequences.setdefault((it.topic, it.partition), it.message.sequence)
        return {
            key[0]
            for key, sequence in first_sequences.items()
            if key in self._unbroken
            and self._unbroken[key].get((state.id, state.epoch)) != sequence
        }
