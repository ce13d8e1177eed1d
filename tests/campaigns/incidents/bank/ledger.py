"""What the engine has acknowledged to the bank, and what the bank has removed on purpose."""

from dataclasses import dataclass, field, replace

from campaigns.incidents.application import Entry


@dataclass(frozen=True)
class Commit:
    """``name`` is the transactional ID and the epoch. It is unique only within one ``history``.

    ``entries`` omits what was removed on purpose. The ``history`` is ``None`` for records that
    ``cursus restore`` has brought back, because they no longer show their transaction.
    """

    name: tuple[str, int]
    history: int | None
    entries: tuple[Entry, ...]
    #: The offset in ``orders`` that the worker has committed with its receipts.
    consumer_offset: int | None = None


@dataclass
class Ledger:
    #: Every record that was ever acknowledged or committed, unless its branch was abandoned.
    written: list[Entry] = field(default_factory=list)
    commits: list[Commit] = field(default_factory=list)
    #: The records of transactions that were aborted or left open.
    uncommitted: set[Entry] = field(default_factory=set)
    #: The records of earlier lives of a topic, and of abandoned branches. They must stay away.
    removed: set[Entry] = field(default_factory=set)
    #: The records that consumers could read before any incident, in the order of their logs.
    order: list[Entry] = field(default_factory=list)
    #: The number of translations so far. Each begins the offsets and epochs anew.
    history: int = 0
    #: The topics that were truncated or deleted since the last translation.
    renewed_topics: set[str] = field(default_factory=set)
    #: Was the journal of another history put back since the last translation?
    has_foreign_journal: bool = False

    def extend_order(self, records):
        self.order = list(dict.fromkeys([*self.order, *records]))

    def begin_history(self):
        self.history += 1
        self.renewed_topics, self.has_foreign_journal = set(), False

    def renew_topic(self, topic, restored=()):
        """Remove the records of a topic, except for the ``restored`` ones."""
        self.renewed_topics.add(topic)
        self.removed |= {it for it in self.written if it.topic == topic}.difference(restored)
        remaining, plain = [], []
        for commit in self.commits:
            others = tuple(it for it in commit.entries if it.topic != topic)
            remaining.append(replace(commit, entries=others))
            if entries := tuple(it for it in commit.entries if it in restored):
                plain.append(Commit(commit.name, None, entries))
        self.commits = remaining + plain

    def abandon_branch(self, earlier: Ledger):
        """Go back to an ``earlier`` copy of this ledger."""
        self.removed |= set(self.written) - set(earlier.written)
        self.written, self.commits = earlier.written, earlier.commits
