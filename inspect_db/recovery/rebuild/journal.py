"""Plan the transaction journal of a rebuilt directory.

Every readable frame is copied, so an intact journal stays as it is, with these exceptions:

* A finished commit loses its staged records of a topic that lacks a part of it, and offsets that
  its group no longer has. The startup check would otherwise report that loss for ever.
* A decided commit is finished, because the logs and the groups now have all that can be had of it.
* An open transaction is aborted, unless the journal is provably whole and it can still commit.
* If frames are lost, each ID gets the last epoch and the outcome that the logs and backups show.
  So a producer that retries its commit gets the true answer.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from msgspec import structs

from cursus import layout
from cursus.formats.json.canonical import UINT64
from cursus.formats.metadata import journal as journal_format
from cursus.formats.metadata.journal import Transaction
from cursus.host.private_files import open_private
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.journal_scan import JournalFrame, find_transaction_problem
from cursus.replay.plan import Plan
from inspect_db.recovery.rebuild.commit_traces import CommitTraces, TransactionKey
from inspect_db.recovery.rebuild.definitions import Topics
from inspect_db.recovery.rebuild.groups import Groups
from inspect_db.recovery.rebuild.logs import LogPlan
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.metadata.transactions import COMMIT_STATES

#: A broker limits the number of IDs, and the logs also have those that expired long ago. So beyond
#: this number, IDs that only the logs know stay out. The broker still continues their epochs.
_MOST_REVIVED_IDS: Final = 10_000
_MISSING_WITH_MARKERS: Final = "journal_missing_with_markers"


class JournalPlan:
    """The frames of the new journal. ``latest`` has the last state of each transactional ID.

    ``damaged`` are the partitions that may lack records, or have some that no broker has read.
    """

    def __init__(
        self,
        directory: DirectorySalvage,
        topics: Topics,
        logs: Mapping[PartitionKey, LogPlan],
        damaged: Collection[PartitionKey],
        groups: Groups,
        now: int,
    ) -> None:
        self._directory, self._topics, self._logs = directory, topics, logs
        self._groups, self._now = groups, now
        journal, replay = directory.journal, directory.plan.journal
        states = (*journal.read_superseded_states(), *journal.latest.values())
        self._stored = {(it.id, it.epoch): it for it in states if not find_transaction_problem(it)}
        self._traces = CommitTraces(directory, logs, damaged, topics.emptied, self._stored)
        self._is_whole = self._is_provably_whole()
        #: Frames of the old journal, and new states.
        self._parts: list[JournalFrame | Transaction] = []
        self.latest: dict[str, Transaction] = {}
        self._add_history((*replay.frames, *replay.frames_after_damage))
        if not self._is_whole:
            self._add_lost_outcomes()

    def _list_states_in_backups(self) -> Iterator[Transaction]:
        for it in self._directory.backup_comparisons:
            if it.find_relation(layout.INTERNAL_TOPIC) != "other" and not it.has_diverged:
                states = it.backup.plan.journal.transactions.values()
                yield from (state for state in states if not find_transaction_problem(state))

    def _is_provably_whole(self) -> bool:
        """Is the journal undamaged, and does neither a log nor a backup show a later state?"""
        replay, traces = self._directory.plan.journal, self._traces
        was_wiped = any(it.code == _MISSING_WITH_MARKERS for it in self._directory.plan.findings)
        if was_wiped or not (replay.present and replay.complete):
            return False
        for copy in self._list_states_in_backups():
            own = replay.transactions.get(copy.id)
            if own and (own.epoch, own.revision) < (copy.epoch, copy.revision):
                return False
        for name, state in replay.transactions.items():
            epoch = traces.epochs.get(name, -1)
            lacks_decision = traces.is_committed(state) and state.state not in COMMIT_STATES
            if epoch > state.epoch or lacks_decision or find_transaction_problem(state):
                return False
            if epoch == state.epoch and (state.ready or state.state == "open"):
                return False  # only a decided commit writes to the logs
        return True

    def _add_history(self, frames: Sequence[JournalFrame]) -> None:
        """Keep the frames, and let a new state follow each transaction whose last one is wrong."""
        final = {key: self._settle(state) for key, state in self._stored.items()}
        last_frames = {(it.transactional_id, it.epoch): it for it in frames}
        for frame in frames:
            key: TransactionKey = frame.transactional_id, frame.epoch
            if key not in final or frame.version != journal_format.VERSION:
                continue
            is_changed = final[key] is not self._stored[key]
            # The startup check takes the offsets from every frame of a finished commit.
            if not (is_changed and frame.state == "committed"):
                self._parts.append(frame)
            if is_changed and frame is last_frames[key]:
                self._parts.append(final[key])
            self.latest[frame.transactional_id] = final[key]

    def _settle(self, state: Transaction) -> Transaction:
        """Return the state that a transaction must end with: the same object if it is right."""
        if state.expired:
            return state
        if state.state in COMMIT_STATES or self._traces.is_committed(state):
            return self._finish_commit(state)
        if state.state == "open" and state == self._directory.journal.latest.get(state.id):
            return state if self._can_go_on(state) else _end(state, "aborted")
        is_epoch_used = self._traces.epochs.get(state.id) == state.epoch
        return _end(state, "aborted") if state.ready and is_epoch_used else state

    def _finish_commit(self, state: Transaction) -> Transaction:
        incomplete = self._traces.find_incomplete_topics(state)
        was_stored = state.state == "committed"
        offsets = [
            it for it in state.offsets if self._groups.accounts_for(it, was_stored=was_stored)
        ]
        if not was_stored:
            state = _end(state, "committed")
        if incomplete or len(offsets) < len(state.offsets):
            messages = [it for it in state.messages if it.topic not in incomplete]
            state = structs.replace(state, messages=messages, offsets=offsets)
        return state

    def _can_go_on(self, state: Transaction) -> bool:
        """Does the journal have all that was staged, and does that still mean the same?"""
        topics, groups = self._topics, self._groups.planned
        if not self._is_whole or state.topics() & {*topics.renewed, *topics.emptied}:
            return False
        return all(key in self._logs for key in state.partitions()) and all(
            (group := groups.get(it.group))
            and group.epoch == it.registration_epoch
            and (log := self._logs.get((it.topic, it.partition)))
            and it.offset <= log.end
            for it in state.offsets
        )

    def _add_lost_outcomes(self) -> None:
        """Give each ID the highest epoch that any file shows, with the outcome of that epoch."""
        known = [*self._stored.values(), *self._list_states_in_backups()]
        producers = {it.id: it.producer for it in known}
        committed = {(it.id, it.epoch) for it in known if it.state in COMMIT_STATES}
        in_logs = self._traces.epochs
        if len(in_logs.keys() - producers) > _MOST_REVIVED_IDS:
            in_logs = {name: epoch for name, epoch in in_logs.items() if name in producers}
        pairs = (*in_logs.items(), *((it.id, it.epoch) for it in known if not it.expired))
        for name, epoch in dict(sorted(pairs)).items():  # the highest epoch is last, and wins
            last = self.latest.get(name)
            state = Transaction(
                id=name,
                producer=producers.get(name) or journal_format.derive_producer_id(name),
                epoch=epoch,
                revision=last.revision if last else 0,
                created_at=self._now,
                updated_at=self._now,
            )
            is_committed = (name, epoch) in committed or self._traces.is_committed(state)
            if last is None or (last.epoch, last.state == "committed") < (epoch, is_committed):
                self.latest[name] = _end(state, "committed" if is_committed else "aborted")
                self._parts.append(self.latest[name])

    def write(self, log_dir: Path) -> None:
        """Write the journal."""
        with open_private(log_dir / layout.JOURNAL, "wb") as file, ExitStack() as stack:
            source = None  # the old journal may be lost
            for part in self._parts:
                if isinstance(part, JournalFrame):
                    evidence = self._directory.evidence
                    source = source or stack.enter_context(evidence.open(layout.JOURNAL))
                    file.write(source.pread(part.length, part.position))
                else:
                    file.write(journal_format.encode_frame(part))

    def list_differences(self, plan: Plan) -> Iterator[str]:
        """Yield each ID whose last state in the written directory is not the planned one."""
        found, planned = (
            {name: (it.epoch, it.state, len(it.messages)) for name, it in states.items()}
            for states in (plan.journal.transactions, self.latest)
        )
        for name in sorted({name for name, _ in found.items() ^ planned.items()}):
            yield f'the journal does not have the last state of the transaction "{name}"'


def _end(state: Transaction, outcome: str) -> Transaction:
    """Return the next state of a transaction. An aborted one needs nothing that it has staged."""
    revision = min(state.revision + 1, max(UINT64))
    state = structs.replace(state, state=outcome, ready=False, revision=revision)
    return state if outcome == "committed" else structs.replace(state, messages=[], offsets=[])
