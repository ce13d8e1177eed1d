"""What the engine has acknowledged to the bank."""

from dataclasses import dataclass, field

from campaigns.incidents.application import Entry


@dataclass(frozen=True)
class Commit:
    """``name`` is the transactional ID and the epoch. It is unique only within one ``history``."""

    name: tuple[str, int]
    history: int
    entries: tuple[Entry, ...]


@dataclass
class Ledger:
    #: Every record that was ever acknowledged or committed.
    written: list[Entry] = field(default_factory=list)
    commits: list[Commit] = field(default_factory=list)
    #: The records of transactions that were aborted or left open.
    uncommitted: set[Entry] = field(default_factory=set)
    #: The number of recoveries so far. Each begins the offsets and epochs anew.
    history: int = 0
