"""The transaction coordinator, which handles the requests of transactional producers.

The records and offsets of an open transaction are *staged*: they are kept in the transaction
journal, and reach their logs only after the commit. Each request moves a transactional ID from one
state to the next::

    initialise   any state but committing -> aborted and ready, with the next epoch
    begin        ready -> open
    stage        open -> open, with one more record or with offsets
    abort        open -> aborted; the broker does the same after a time-out
    decide       open -> committing; ``transaction_state`` then completes the commit

Each method checks a request against the latest state and adds the new state without an ``await``,
so no other request can run in between. The caller then waits for :meth:`Coordinator.pending` before
it responds. This includes refusals, because the state that they report may not be on disk yet.

The caller checks permissions and the membership in groups.

A producer must initialise its ID before each transaction. There is no state named "idle", so an
initialised ID is stored as ``aborted`` with the flag ``ready``, which ``begin`` clears.

Each change creates a new ``Transaction`` object with the next revision number and all staged
records (``messages``). The journal stores it whole, as one JSON *frame*. So the maximum size of a
frame limits the size of a transaction.

Source: docs/spec/journal.md, sections 2.4 and 3.1; docs/spec/consumer-metadata.md, section 7.7;
docs/spec/README.md, decisions 35, 41, 50, 54, 59 and 72.
"""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.broker.arguments import read_offsets
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.coordinator.transaction_state import Transactions
from cursus.broker.topics import Topics
from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity
from cursus.formats.arguments import read_integer
from cursus.formats.enum_names import enum_text
from cursus.formats.metadata import journal as journal_format
from cursus.formats.metadata.journal import Message, StagedOffset, StagedRecord, Transaction
from cursus.formats.record import MAX_TEXT
from cursus.formats.segment import control_record
from cursus.formats.timestamps import TimestampClock
from cursus.replay.changes.storage_state import increment_counter
from cursus.settings.table import DEFAULTS
from cursus.storage.errors import StoreError
from cursus.storage.metadata.journal_log import PendingState
from cursus.wire import reasons

MAX_IDS: Final = 100_000
MAX_ID_BYTES: Final = 1024
MAX_RECORDS: Final = 10_000
MAX_OFFSETS: Final = 10_000
#: Bytes of a frame that are kept free of records and offsets. They are enough for the other fields
#: in every later state, so a full transaction can still be committed or aborted.
_FRAME_RESERVE: Final = 6 * MAX_ID_BYTES + 1024
_logger = logging.getLogger(__name__)


class Owner(NamedTuple):
    """The producer that sends a request about a transactional ID."""

    id: str
    producer: str
    epoch: int


class StageRequest(NamedTuple):
    """A request to add a record. An equal request is a retry of the first one.

    ``partition`` is -1 if the client lets the broker choose.
    """

    sequence: int
    topic: str
    partition: int
    key: str
    payload: str

    @classmethod
    def of(cls, record: StagedRecord) -> StageRequest:
        """Return the request that staged a record."""
        message = record.message
        partition = -1 if record.any_partition else record.partition
        # ``client_sequence`` is 0 if the client's number equals the one that the broker assigned.
        sequence = record.client_sequence or message.sequence
        return cls(sequence, record.topic, partition, message.key, message.payload)


class _StagedIndex:
    """An index of the records of an open transaction, so that a publish does not read them all."""

    def __init__(self, messages: Sequence[StagedRecord]) -> None:
        self.messages = messages
        #: True if this process has checked every record, so that the commit can skip most checks.
        #: Records from before a restart may come from another broker.
        self.records_validated = not messages
        self.size = journal_format.staged_size(messages)
        self.by_request: dict[StageRequest, StagedRecord] = {}
        #: The last sequence number in each partition.
        self.sequences: Counter[tuple[str, int]] = Counter()
        for record in messages:
            self.add_record(record)

    def add_record(self, record: StagedRecord) -> None:
        """Add a record to the index."""
        self.by_request[StageRequest.of(record)] = record
        key = (record.topic, record.partition)
        self.sequences[key] = max(self.sequences[key], record.message.sequence)


class Coordinator:
    """The requests about transactions. A refusal is a ``StoreError`` or a ``FormatError``.

    Unfinished transactions are in memory, so together they can have at most ``max_open_bytes``.
    """

    def __init__(
        self,
        transactions: Transactions,
        topics: Topics,
        groups: Groups,
        clock: TimestampClock,
        max_open_bytes: int = DEFAULTS.transaction_max_open_bytes,
    ) -> None:
        #: The number of transactions that were aborted after a time-out.
        self.timed_out = 0
        self._transactions = transactions
        self._journal = transactions.journal
        self._topics = topics
        self._groups = groups
        self._clock = clock
        self._staged_by_id: dict[str, _StagedIndex] = {}
        self._max_open_bytes = max_open_bytes
        #: Bytes that can be staged before the unfinished transactions must be measured again.
        self._available_bytes = 0
        #: The epoch and the time-out of IDs that were aborted after it. The journal has no field
        #: for the reason of an abort, so a restart forgets it.
        self._timeouts: dict[str, tuple[int, int]] = {}

    # -- current state ---------------------------------------------------------------------

    def pending(self, transactional_id: str) -> PendingState:
        """Return the object that reports when the latest state of an ID is on disk."""
        return self._journal.pending(enum_text(transactional_id))

    def state(self, transactional_id: str) -> Transaction:
        """Return the latest state of an ID. Raises ``transaction_not_found``."""
        transaction = self._journal.latest(enum_text(transactional_id))
        if transaction is None or transaction.expired:
            raise StoreError("transaction_not_found", f"transaction {transactional_id} not found")
        return transaction

    def require_owned_state(self, owner: Owner) -> Transaction:
        """Return the latest state of an ID. Raises ``producer_fenced`` if it has another owner."""
        transaction = self.state(owner.id)
        if transaction.producer != owner.producer:
            text = f"transaction {owner.id} belongs to another producer than {owner.producer}"
            raise StoreError("producer_fenced", text)
        if transaction.epoch != owner.epoch:
            raise StoreError(
                "producer_fenced",
                f"{reasons.PRODUCER_FENCED} transactional_id={owner.id} "
                f"current_epoch={transaction.epoch} requested_epoch={owner.epoch}",
            )
        return transaction

    def exceeded_timeout_ms(self, transactional_id: str) -> int | None:
        """Return the time-out if the latest state of an ID is an abort because of it.

        The result is ``None`` for any other state, and for aborts before the broker started.
        """
        transaction = self._journal.latest(transactional_id)
        if transaction is None or transactional_id not in self._timeouts:
            return None
        epoch, timeout_ms = self._timeouts[transactional_id]
        is_that_abort = (
            transaction.state == "aborted"
            and transaction.epoch == epoch
            and not transaction.expired
        )
        return timeout_ms if is_that_abort else None

    def _require_open(self, owner: Owner) -> Transaction:
        """Return the latest state of an ID. Raises an error unless it is open for this owner."""
        self._journal.require_engine_loop()
        transaction = self.require_owned_state(owner)
        if transaction.state != "open":
            raise StoreError(
                "transaction_not_open", reasons.not_open_reason(owner.id, transaction.state)
            )
        return transaction

    def _next_revision(self, transaction: Transaction, /, **values: Any) -> Transaction:
        """Return the next revision of ``transaction``, with ``values`` changed."""
        # The clock may have gone backwards, and `updated_at` must not be before `created_at`.
        values.setdefault("updated_at", max(self._clock(), transaction.updated_at))
        revision = increment_counter(transaction.revision, "the revision of the transaction")
        return structs.replace(transaction, revision=revision, **values)

    # -- beginning -------------------------------------------------------------------------

    def initialise(self, transactional_id: str) -> Transaction:
        """Give an ID its next epoch. This fences its producer and drops an open transaction."""
        transactional_id = enum_text(transactional_id)
        _encode_utf8(transactional_id, "transactional ID", MAX_ID_BYTES)
        previous = self._journal.latest(transactional_id)
        if previous is None:
            if len(self._journal.states) >= MAX_IDS:
                text = f"the broker already has {MAX_IDS} transactional IDs"
                raise StoreError("transaction_limit_exceeded", text)
            previous = Transaction(producer=journal_format.derive_producer_id(transactional_id))
        epoch = self._transactions.next_epoch(transactional_id)
        now = self._clock()
        # This raises an error if the epoch does not fit into a commit marker.
        control_record.encode_control_fields("commit", epoch)
        transaction = Transaction(
            id=transactional_id,
            producer=previous.producer,
            epoch=epoch,
            revision=increment_counter(previous.revision, "the revision of the transaction"),
            ready=True,
            state="aborted",
            created_at=now,
            updated_at=now,
        )
        self._journal.add(transaction)
        self._staged_by_id.pop(transactional_id, None)
        return transaction

    def begin(self, owner: Owner) -> None:
        """Open a transaction. Each epoch has only one."""
        transaction = self.require_owned_state(owner)
        now = self._clock()
        if not transaction.ready:
            raise StoreError("producer_reinitialization_required")
        reset_fields = {"messages": [], "offsets": [], "created_at": now, "updated_at": now}
        self._journal.add(
            self._next_revision(transaction, state="open", ready=False, **reset_fields)
        )

    # -- staging ---------------------------------------------------------------------------

    def stage_record(self, owner: Owner, request: StageRequest, partition: int) -> int:
        """Add a record for ``partition`` to an open transaction, and return its partition.

        A retry is staged as a second copy with the partition and sequence number of the first. The
        commit drops that copy as a duplicate, so the log gets the record once.
        """
        transaction = self._require_open(owner)
        if (topic := enum_text(request.topic)) is not request.topic:
            request = request._replace(topic=topic)
        if type(partition) is not int:  # a stored 1.0 would prevent a startup
            partition = read_integer("partition", partition)
        index = self._staged_index(transaction)
        original = index.by_request.get(request)
        record = original or self._new_record(transaction, request, partition, index)
        size = journal_format.staged_size([record])
        try:
            _check_limits(len(transaction.messages) + 1, index.size + size, transaction.offsets)
            self._reserve_bytes(transaction, size)
        except StoreError:
            if original is None:
                raise
            return original.partition  # the record is staged; only its retry is not counted
        self._topics.partition(record.topic, record.partition).log.require_free_space(size)
        messages = [*transaction.messages, record]
        self._journal.add_prechecked(self._next_revision(transaction, messages=messages))
        index.messages, index.size = messages, index.size + size
        index.add_record(record)
        return record.partition

    def _reserve_bytes(self, transaction: Transaction, size: int) -> None:
        """Reserve ``size`` bytes of the limit that all unfinished transactions share.

        Finished transactions do not give their bytes back. Instead, the real usage is measured
        again whenever the allowance seems to be used up.
        """
        if size > self._available_bytes:
            used_bytes = sum(map(self._staged_bytes, self._journal.unfinished()))
            self._available_bytes = self._max_open_bytes - used_bytes
        if size > max(self._available_bytes, 0):
            limit = self._max_open_bytes
            setting = "(transaction_max_open_bytes)"
            text = f"{reasons.TRANSACTION_LIMIT} {limit} bytes {setting}"
            would_fit_alone = self._staged_bytes(transaction) + size <= limit
            if would_fit_alone:  # clients retry a transaction that fails with this text
                text = f"{reasons.OPEN_LIMIT} {limit} bytes together {setting}; try again later"
            raise StoreError("transaction_limit_exceeded", text)
        self._available_bytes -= size

    def _staged_bytes(self, transaction: Transaction) -> int:
        """Return the size of the staged records and offsets of a transaction in bytes."""
        index = self._staged_by_id.get(transaction.id)
        if index is not None and index.messages is transaction.messages:
            return index.size + journal_format.staged_size(transaction.offsets)
        # It is committing, or it was staged before a restart.
        return (
            self._journal.frame_bytes(transaction.id)
            if transaction.messages or transaction.offsets
            else 0
        )

    def _staged_index(self, transaction: Transaction) -> _StagedIndex:
        """Return the index of the staged records, and rebuild it if it is outdated."""
        index = self._staged_by_id.get(transaction.id)
        # The state is an older one after a restart, and after a failed write of the journal.
        if index is None or index.messages is not transaction.messages:
            index = self._staged_by_id[transaction.id] = _StagedIndex(transaction.messages)
        return index

    def _new_record(
        self, transaction: Transaction, request: StageRequest, partition: int, index: _StagedIndex
    ) -> StagedRecord:
        """Check a request, and build its record with the next sequence number of its partition."""
        if request.topic == layout.INTERNAL_TOPIC:
            raise StoreError("internal_topic_write_forbidden")
        _encode_utf8(request.key, "key", MAX_TEXT)
        _check_limits(records=1, record_bytes=len(request.payload), offsets=())
        _encode_utf8(request.payload, "message", max_bytes=None)
        sequence = index.sequences[request.topic, partition] + 1
        message = Message(
            producer_id=transaction.producer,
            sequence=sequence,
            payload=request.payload,
            key=request.key,
            epoch=transaction.epoch,
            transactional_id=transaction.id,
            transaction_state="open",
        )
        client_sequence = request.sequence if request.sequence != sequence else 0
        return StagedRecord(
            request.topic, partition, message, client_sequence, any_partition=request.partition < 0
        )

    def stage_offsets(
        self,
        owner: Owner,
        topic: str,
        member: tuple[str, str, int],
        offsets: Mapping[int, int],
    ) -> None:
        """Add next offsets to an open transaction. ``member`` is (group, member, generation)."""
        group_name, member_id, generation = member
        generation, offsets = read_integer("generation", generation), read_offsets(offsets)
        topic, group_name = enum_text(topic), enum_text(group_name)
        member = (group_name, member_id, generation)
        transaction = self._require_open(owner)
        group = self._groups.get(group_name)
        # A group on a topic pattern can have more partitions than this topic.
        if max(offsets) >= self._topics.definition(topic).partitions:
            raise StoreError(
                "invalid_partition", f'topic "{topic}" has no partition {max(offsets)}'
            )
        # A group is *marked* while it cannot be used, for example during its deletion.
        self._groups.refuse_if_marked(group_name)
        if group is None:
            raise StoreError("group_not_found", f"group '{group_name}' not found")
        _encode_utf8(member_id, "member", max_bytes=None)
        # All offsets of a transaction have the same scope, so the first stands for the others.
        if transaction.offsets:
            item = transaction.offsets[0]
            scope = (item.topic, item.group, item.member, item.generation, item.registration_epoch)
            if scope != (topic, *member, group.epoch):
                raise StoreError(
                    "transaction_offsets_scope",
                    f"transaction {owner.id} already has offsets for topic={item.topic} "
                    f"group={item.group} member={item.member} generation={item.generation}",
                )
        by_partition = {item.partition: item for item in transaction.offsets}
        for partition, offset in sorted(offsets.items()):
            if partition in by_partition and offset < by_partition[partition].offset:
                raise StoreError(
                    "offset_regression",
                    f"offset regression in transaction {owner.id} partition={partition}: "
                    f"current={by_partition[partition].offset} attempted={offset}",
                )
            by_partition[partition] = StagedOffset(topic, *member, partition, offset, group.epoch)
        staged = list(by_partition.values())
        _check_limits(records=0, record_bytes=self._staged_index(transaction).size, offsets=staged)
        self._reserve_bytes(
            transaction,
            journal_format.staged_size(staged) - journal_format.staged_size(transaction.offsets),
        )
        self._journal.add_prechecked(self._next_revision(transaction, offsets=staged))

    # -- ending ----------------------------------------------------------------------------

    def abort(self, owner: Owner) -> None:
        """Abort an open transaction. The logs have none of its records, so they need no marker."""
        transaction = self._require_open(owner)
        self._journal.add(self._next_revision(transaction, state="aborted"))
        self._staged_by_id.pop(transaction.id, None)
        self._timeouts.pop(transaction.id, None)  # the write of an earlier abort has failed

    def decide(self, owner: Owner) -> None:
        """Decide to commit an open transaction. After a refusal, the transaction is still open.

        Call ``Transactions.finish`` before the next ``await``.
        """
        transaction = self._next_revision(self._require_open(owner), state="committing")
        self._transactions.require_committable(
            transaction, records_validated=self._staged_index(transaction).records_validated
        )
        self._journal.add_prechecked(transaction)
        self._staged_by_id.pop(transaction.id, None)

    async def abort_overdue(self, timeout_ms: int) -> int:
        """Abort the transactions that have been open for too long. Return how many there were."""
        begun_before = self._clock() - timeout_ms * 1_000_000
        overdue = [
            transaction
            for transaction in self._journal.unfinished()
            if transaction.state == "open" and transaction.created_at < begun_before
        ]
        # Drop the entries of IDs that have moved on to another state.
        self._timeouts = {
            name: timeout
            for name, timeout in self._timeouts.items()
            if self.exceeded_timeout_ms(name)
        }
        for transaction in overdue:
            self.abort(Owner(transaction.id, transaction.producer, transaction.epoch))
            self._timeouts[transaction.id] = (transaction.epoch, timeout_ms)
        if overdue:
            # Wait until the last abort is on disk, and with it the earlier ones.
            await self._journal.wait_for_latest_state(overdue[-1].id)
        for transaction in overdue:
            _logger.warning(
                'aborted transaction "%s" (epoch %d, %s), because %s',
                safe_text(transaction.id),
                transaction.epoch,
                format_quantity(len(transaction.messages), "record"),
                reasons.timeout_reason(timeout_ms),
            )
        self.timed_out += len(overdue)
        return len(overdue)


def _check_limits(records: int, record_bytes: int, offsets: Sequence[StagedOffset]) -> None:
    """Refuse contents that exceed a limit of one transaction."""
    if records > MAX_RECORDS:
        limit = f"{MAX_RECORDS} records"
    elif len(offsets) > MAX_OFFSETS:
        limit = f"{MAX_OFFSETS} offsets"
    elif (
        record_bytes + journal_format.staged_size(offsets) + _FRAME_RESERVE
        > journal_format.MAX_PAYLOAD_BYTES
    ):
        limit = f"{journal_format.MAX_PAYLOAD_BYTES >> 20} MiB in the journal"
    else:
        return
    raise StoreError("transaction_limit_exceeded", f"{reasons.TRANSACTION_LIMIT} {limit}")


def _encode_utf8(text: str, field_name: str, max_bytes: int | None) -> bytes:
    """Encode a text. The journal is JSON, so it would change bytes that are not UTF-8."""
    try:
        data = text.encode("utf-8")
    except UnicodeEncodeError:
        raise StoreError(
            "transaction_text_invalid", f"the {field_name} {reasons.NOT_UTF8}"
        ) from None
    if max_bytes is not None and len(data) > max_bytes:
        raise StoreError(
            "transaction_text_invalid", f"the {field_name} {reasons.TOO_LONG} {max_bytes} bytes"
        )
    return data
