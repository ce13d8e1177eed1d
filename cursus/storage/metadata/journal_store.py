"""Write the file of the transaction journal while a broker runs: append, compact and expire.

Every new state of a transaction is written as a frame at the end of the file, and synced before
:meth:`JournalStore.append_all` returns. The last frame of an ID contains its current state. The
file removes the bytes of a failed write or fsync. If some remain, the next append first truncates
the file after the last valid frame and syncs it. Otherwise they could look like damage.

Compaction removes superseded frames. It writes the last frame of each ID to a new file, syncs it,
renames it over the journal, and syncs the directory::

    crash before the rename     the old journal remains, with an unused file .compact-N
    crash after the rename      the old or the new journal remains; both have the same states
    the directory sync fails    a crash could restore the old journal, so the broker acknowledges
                                nothing until another rename is synced

A finished transaction keeps only a summary of its records in memory, so a compaction copies its
frame from the old file.

The store writes only version 1 of the frame payload. It is not thread-safe, so the queue of
``journal_log`` calls one method at a time.

An *ID* is a transactional ID, and a *frame* is one encoded state with its length and checksum. A
*tombstone* is the state that remains of an expired ID. An unfinished transaction is open or
committing.

Source: docs/spec/journal.md, sections 1.7, 1.8, 1.9, 2.5 and 4.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import accumulate
from types import MappingProxyType
from typing import Final

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import journal as journal_format
from cursus.formats.metadata.journal import Transaction
from cursus.formats.metadata.journal_compaction import JournalCopy
from cursus.formats.timestamps import TimestampClock
from cursus.replay.changes.storage_state import JournalState
from cursus.replay.checks.journal_scan import find_transaction_problem
from cursus.replay.checks.transactions import (
    NEVER,
    UNFINISHED_STATES,
    expire,
    expires_at,
    refers_to,
    without_topic,
)
from cursus.replay.startup_config import DEFAULT_EXPIRATION_MS
from cursus.storage.disk.durable import (
    FileLinkedError,
    FileSystem,
    LinkedFile,
    WritableFile,
    discard,
)
from cursus.storage.disk.failed_syncs import UnsafePaths
from cursus.storage.disk.file_guard import FileGuard
from cursus.storage.disk.in_place import discard_unfinished_copy, open_to_change, open_to_sync
from cursus.storage.disk.log_once import LoggedFailure
from cursus.storage.disk.rescue import Rescuer
from cursus.storage.errors import FileLostError, StoreError, reason

#: If this many superseded frames or bytes exist, the next append compacts the journal first.
MAX_SUPERSEDED_FRAMES: Final = 256
MAX_SUPERSEDED_BYTES: Final = 16_777_216
#: Up to this size of all current states, a compaction is cheap enough whenever it is due.
SMALL_JOURNAL_BYTES: Final = 1 << 20
#: Frames that wait together are written in pieces of about this size.
_CHUNK_BYTES: Final = 4 << 20


def is_compaction_due(frames: int, ids: int, size: int, live_bytes: int) -> bool:
    """Should the next append compact the journal first?

    ``live_bytes`` is the size of the last frames of all IDs.
    """
    return frames - ids >= MAX_SUPERSEDED_FRAMES or size - live_bytes >= MAX_SUPERSEDED_BYTES


def is_compaction_worthwhile(size: int, live_bytes: int) -> bool:
    """Does a compaction free enough to justify writing all current states again?

    Without this condition, a journal with many IDs would be rewritten every few transactions.
    """
    return live_bytes <= SMALL_JOURNAL_BYTES or size - live_bytes >= live_bytes // 2


class JournalStore:
    """The journal of a running broker. Use :meth:`open` to create it."""

    def __init__(
        self,
        files: FileSystem,
        log_dir: str,
        *,
        clock: TimestampClock,
        expiration_ms: int = DEFAULT_EXPIRATION_MS,
        unsafe_paths: UnsafePaths | None = None,
        rescuer: Rescuer | None = None,
    ) -> None:
        self._files = files
        self._unsafe_paths = unsafe_paths or UnsafePaths()
        self._log_dir = log_dir
        self._path = os.path.join(log_dir, layout.JOURNAL)
        rescuer = rescuer or Rescuer(files, log_dir)
        self._space = rescuer.space
        #: Closes ``_file``, unless another program has deleted it.
        self.guard = FileGuard(rescuer, self._path)
        self._clock = clock
        self._expiration_ms = expiration_ms
        self._states: dict[str, Transaction] = {}
        #: The length and the position of the last frame of each ID.
        self._lengths: dict[str, int] = {}
        self._positions: dict[str, int] = {}
        self._live_bytes = 0
        self._frame_count = 0
        #: The byte position after the last valid frame.
        self._end = 0
        self._next_expiry = 0  # no transaction expires before this time
        self._file: WritableFile | None = None
        self._rename_uncertain = False  # the rename of a compaction may not be durable
        self._tail_uncertain = False  # the file may end with a frame whose append failed
        self._changes: dict[str, Transaction | None] = {}
        #: The error of the last expiry, or ``None``. The next append tries again.
        self.expiry_warning: str | None = None
        self._expiry_failure = LoggedFailure()

    @classmethod
    def open(
        cls,
        files: FileSystem,
        log_dir: str,
        state: JournalState,
        *,
        clock: TimestampClock,
        expiration_ms: int = DEFAULT_EXPIRATION_MS,
        unsafe_paths: UnsafePaths | None = None,
        rescuer: Rescuer | None = None,
    ) -> JournalStore:
        """Open the journal with the state that was read at startup, or create a new journal.

        This truncates the file after the last valid frame. It then syncs the file and its
        directory, because the previous process may have died before it synced them. Raises
        :class:`StoreError`.
        """
        store = cls(
            files,
            log_dir,
            clock=clock,
            expiration_ms=expiration_ms,
            unsafe_paths=unsafe_paths,
            rescuer=rescuer,
        )
        store._states = {
            name: journal_format.summarize_finished(item)
            for name, item in state.transactions.items()
        }
        store._lengths, store._positions = dict(state.lengths), dict(state.positions)
        store._live_bytes = sum(state.lengths.values())
        store._frame_count = state.frames
        store._end = state.size
        discard_unfinished_copy(files, store._path)
        try:
            status = files.status(store._path)
            if status is None:
                store._use_file(files.create(store._path))
            elif status.size == store._end:
                store._use_file(open_to_sync(files, store._path)).fsync()
            else:
                file = store._use_file(open_to_change(files, store._path))
                file.truncate(store._end)
                file.fsync()
            files.sync_directory(log_dir)
        except OSError as error:
            store.guard.abandon_without_writing()  # an open file would prevent an unmount
            raise _make_unavailable_error("opened", reason(error)) from error
        return store

    def close(self) -> None:
        """Close the file, which is already synced. If it is lost, save it first."""
        self._file = None
        self.guard.close()

    def check_file(self) -> None:
        """Raise :class:`StoreError` if another program has deleted or replaced the journal."""
        try:
            self.guard.check()
        except FileLostError as error:
            raise _make_unavailable_error("written", reason(error)) from error

    def _use_file(self, file: WritableFile) -> WritableFile:
        self._file = file
        self.guard.watch(file, self._path, self._end)
        return file

    def _release_file(self, *, after_failure: bool) -> None:
        self._file = None
        self.guard.release(after_failure=after_failure)

    # -- current state ---------------------------------------------------------------

    @property
    def transactions(self) -> Mapping[str, Transaction]:
        """The last durable state of every ID, including tombstones. Finished ones are summaries."""
        return MappingProxyType(self._states)

    @property
    def frames(self) -> int:
        """The number of frames in the file."""
        return self._frame_count

    @property
    def size(self) -> int:
        """The size of all acknowledged frames in bytes."""
        return self._end

    @property
    def live_bytes(self) -> int:
        """The size of the last frame of each ID in bytes."""
        return self._live_bytes

    def frame_bytes(self, transactional_id: str) -> int:
        """The size of the last frame of an ID in bytes, or 0. Any thread may call this."""
        return self._lengths.get(transactional_id, 0)

    def find_unfinished_ids(self, topic: str) -> list[str]:
        """IDs of unfinished transactions that refer to ``topic`` and prevent its deletion."""
        return [
            name
            for name in sorted(self._states, key=layout.name_sort_key)
            if self._states[name].state in UNFINISHED_STATES
            and not self._states[name].expired
            and refers_to(self._states[name], topic)
        ]

    # -- changes ---------------------------------------------------------------------

    def append_all(self, items: Iterable[tuple[Transaction, bytes]]) -> None:
        """Store states durably, each in its own frame, with one fsync.

        After a :class:`StoreError`, none of the states is stored.
        """
        is_due = is_compaction_due(
            self._frame_count, len(self._states), self._end, self._live_bytes
        )
        should_compact = is_due and is_compaction_worthwhile(self._end, self._live_bytes)
        if should_compact or self._rename_uncertain:
            self._rewrite(self._states)
        try:
            self._tail_uncertain = True
            written = self._write(list(items))
        except OSError as error:
            self._release_file(after_failure=True)
            self._unsafe_paths.add_if_unsafe(error)
            raise _make_unavailable_error("written", reason(error)) from error
        self._unsafe_paths.mark_repaired(self._path)
        self._tail_uncertain = False
        for state, length in written:
            self._frame_count += 1
            self._live_bytes += length - self._lengths.get(state.id, 0)
            self._states[state.id] = self._changes[state.id] = state
            self._lengths[state.id] = length
            self._positions[state.id] = self._end
            self._end += length
            self._next_expiry = min(self._next_expiry, self._expires_at(state))
        self._expire_quietly()

    def take_changes(self) -> Mapping[str, Transaction | None]:
        """Return the new state of each ID whose durable state has changed since the last call.

        The state is ``None`` if the ID was removed.
        """
        changes, self._changes = self._changes, {}
        return changes

    def make_durable(self) -> None:
        """Make sure that the next startup would find exactly the states in :attr:`transactions`.

        Call this before deleting a topic. After a failed append, the file may still contain a frame
        that names the topic. Such a frame would prevent the next startup. Raises
        :class:`StoreError`.
        """
        self.check_file()
        if self._tail_uncertain or self._rename_uncertain:
            self._rewrite(self._states)

    def compact(self) -> None:
        """Rewrite the journal with the last state of each ID. Raises :class:`StoreError`."""
        self._rewrite(self._states)

    def read_with_records(self, transactional_id: str) -> Transaction | None:
        """The last state of an ID with the content of its records. Raises :class:`StoreError`."""
        state = self._states.get(transactional_id)
        if state is None or not journal_format.is_summarized(state):
            return state
        try:
            with self._files.open_read(self._path) as file:
                stored = file.pread(self._lengths[state.id], self._positions[state.id])
            # The slice drops the length before the payload, and the checksum after it.
            return journal_format.decode(journal_format.copy_frame(state, stored)[4:-4]).transaction
        except OSError as error:
            raise _make_unavailable_error("read", reason(error)) from error
        except FormatError as error:
            raise _make_unavailable_error("read", error.message) from error

    def expire(self, now: int | None = None) -> tuple[str, ...]:
        """Turn expired finished transactions into tombstones, and remove old tombstones.

        ``now`` is in nanoseconds since 0001-01-01T00:00:00Z. The default is the current time.
        Returns the changed IDs. After a :class:`StoreError`, you can call this again.
        """
        timestamp = self._clock() if now is None else now
        if timestamp < self._next_expiry:
            return ()
        states, changed = expire(self._states, timestamp, self._expiration_ms)
        if changed:
            self._rewrite(states)
        self._next_expiry = min(map(self._expires_at, states.values()), default=NEVER)
        if changed and self._live_bytes > SMALL_JOURNAL_BYTES:
            # IDs expire one by one, and each would cause a rewrite of the whole journal.
            # So wait for at least 1 % of the expiration time.
            expiration_ns = self._expiration_ms * 1_000_000
            self._next_expiry = max(self._next_expiry, timestamp + expiration_ns // 100)
        return changed

    def _expires_at(self, state: Transaction) -> int:
        return expires_at(state, self._expiration_ms)

    def forget_topic(self, topic: str) -> tuple[str, ...]:
        """Remove a deleted or truncated topic from finished transactions. Return the changed IDs.

        Raises :class:`StoreError`. The code is ``topic_referenced`` if an unfinished transaction
        refers to the topic.
        """
        blocking_ids = self.find_unfinished_ids(topic)
        if blocking_ids:
            raise StoreError(
                "topic_referenced",
                f'transaction "{blocking_ids[0]}" is unfinished and refers to topic "{topic}"',
                path=topic,
                transactional_id=blocking_ids[0],
            )
        states = {name: without_topic(state, topic) for name, state in self._states.items()}
        changed = [name for name, state in states.items() if state is not self._states[name]]
        if changed or self._rename_uncertain:
            self._rewrite(states)
        return tuple(sorted(changed, key=layout.name_sort_key))

    def _expire_quietly(self) -> None:
        """Expire transactions after a successful append. Log an error instead of raising it."""
        try:
            self.expire()
        except StoreError as error:
            self.expiry_warning = str(error)
            self._expiry_failure.log_once(
                f"old transactional IDs cannot be expired, and the broker will try again: {error}"
            )
        else:
            self.expiry_warning = None
            self._expiry_failure.log_recovery("old transactional IDs can be expired again")

    # -- the file ----------------------------------------------------------------------

    def _write(self, items: list[tuple[Transaction, bytes]]) -> list[tuple[Transaction, int]]:
        """Append and sync frames. Return each state to keep, with the length of its frame."""
        if isinstance(self._file, LinkedFile):
            self.guard.check()
            self._release_file(after_failure=False)
        while True:
            if self._file is None or self.guard.is_lost:
                self.guard.check()
            file = self._file or self._reopen_file()
            try:
                return self._append_frames(file, items)
            except FileLinkedError:
                # The guard has taken the frames back. Opening the file again separates it.
                self._release_file(after_failure=False)

    def _reopen_file(self) -> WritableFile:
        try:
            return self._use_file(open_to_change(self._files, self._path, space=self._space))
        except OSError:
            self._rename_uncertain = True  # a separated file may have an unsynced name
            raise

    def _append_frames(
        self, file: WritableFile, items: Iterable[tuple[Transaction, bytes]]
    ) -> list[tuple[Transaction, int]]:
        self._truncate_failed_append(file)
        written = []
        chunk = []
        chunk_bytes = 0
        for state, frame in items:
            written.append((journal_format.summarize_finished(state), len(frame)))
            chunk.append(frame)
            chunk_bytes += len(frame)
            if chunk_bytes >= _CHUNK_BYTES:
                file.append(b"".join(chunk))
                chunk = []
                chunk_bytes = 0
        if chunk:
            file.append(b"".join(chunk))
        file.fsync()
        self.guard.confirm_synced()
        return written

    def _truncate_failed_append(self, file: WritableFile) -> None:
        """Remove what a failed append has left after the last valid frame."""
        if file.size != self._end:
            file.truncate(self._end)
            file.fsync()

    def _rewrite(self, states: Mapping[str, Transaction]) -> None:
        """Replace the journal with one frame for each of ``states``.

        These states become the current states.
        """
        self.check_file()
        try:
            lengths = self._replace_file(states)
        except OSError as error:
            raise _make_unavailable_error("compacted", reason(error)) from error
        # A frame is damaged, or another program wrote it in a shorter form and this store's form
        # exceeds the limit.
        except FormatError as error:
            raise _make_unavailable_error("compacted", error.message) from error
        for name in self._states.keys() | states.keys():
            if states.get(name) is not self._states.get(name):
                self._changes[name] = states.get(name)
        self._states = dict(states)
        self._lengths = lengths
        self._positions = dict(zip(lengths, accumulate(lengths.values(), initial=0), strict=False))
        self._live_bytes = self._end = sum(lengths.values())
        self._frame_count = len(lengths)
        self._rename_uncertain = True
        self._tail_uncertain = False
        self._release_file(after_failure=False)
        self.guard.size = self._end
        with suppress(OSError):  # only an open file can be saved if another program deletes it
            self._use_file(self._files.open(self._path))
        try:
            self._files.sync_directory(self._log_dir)
        except OSError as error:
            raise _make_unavailable_error("compacted", reason(error)) from error
        self._rename_uncertain = False

    def _replace_file(self, states: Mapping[str, Transaction]) -> dict[str, int]:
        """Write a new journal and rename it over the old one. Return each ID's frame length."""
        lengths: dict[str, int] = {}
        temporary = self._unused_name()
        copy = JournalCopy(states, self._positions, self._lengths)
        try:
            with self._files.open_read(self._path) as old, self._files.create(temporary) as file:
                for name, frame in copy.encode_frames(old.pread):
                    file.append(frame)
                    lengths[name] = len(frame)
                file.fsync()
            self._files.rename(temporary, self._path)
        except OSError, FormatError:
            discard(self._files, temporary)
            raise
        return lengths

    def _unused_name(self) -> str:
        """Return an unused name. Files from an earlier crash are neither read nor removed."""
        number = 0
        while True:
            path = os.path.join(self._log_dir, layout.journal_compaction(number))
            if self._files.status(path) is None:
                return path
            number += 1


def encode_checked(state: Transaction) -> bytes:
    """Encode a state as a frame. Raises :class:`FormatError` if startup would refuse the state."""
    problem = find_transaction_problem(state)
    if problem is not None:
        code, text = problem
        raise FormatError(code, f'transaction "{state.id}": {text}')
    return journal_format.encode_frame(state)


def refuse_reverted_commit(previous: Transaction | None, state: Transaction) -> None:
    """Refuse a state that would revert a decided but unfinished commit."""
    if previous is None or previous.state != "committing" or previous.expired:
        return
    if state.epoch != previous.epoch or state.state not in {"committing", "committed"}:
        raise StoreError(
            "txn_state_invalid",
            f'transaction "{state.id}" is committing; it has to be finished first',
            path=layout.JOURNAL,
            transactional_id=state.id,
        )


def _make_unavailable_error(action: str, cause: str) -> StoreError:
    return StoreError(
        "journal_write_unavailable",
        f"the journal could not be {action}: {cause}",
        path=layout.JOURNAL,
    )
