"""The cases in which an invariant does not apply. Each can hide a fault, so each is counted.

An invariant asks ``EXEMPTION.applies(condition)``, if possible only after it has found what would
otherwise be a violation. A campaign prints in how many seeds each of its exemptions has applied.

Before you add one, show that no bytes distinguish the case from a harmless history. So none may
excuse the wrong bytes of a record that has a checksum (``stores.py``).
"""

from enum import Enum

_applied = set()


class Exemption(Enum):
    """The value says what is not checked, and when."""

    def applies(self, condition=True) -> bool:
        """Return whether ``condition`` holds. If so, note this exemption for the current seed."""
        if condition:
            _applied.add(self)
        return bool(condition)

    def subtract(self, items: set, exempt) -> set:
        """Return the ``items`` that are not ``exempt``."""
        remaining = items.difference(exempt)
        self.applies(remaining != items)
        return remaining


def take_applied() -> list[str]:
    """Return the names of the exemptions that have applied since the last call."""
    names = sorted(exemption.name for exemption in _applied)
    _applied.clear()
    return names


class InSalvage(Exemption):
    ZEROED_VALUE = "a wrong record is saved as good, because the zeros end inside its value"
    ZEROED_SNAPSHOT = "a wrong snapshot is saved as good, because the zeros end inside it"
    ZEROED_BUT_CLEAN = "the verdict is clean, because only a salvage compares values"
    INVISIBLE_LOSS = "a partition is called complete, because no name or checkpoint shows its loss"


class InFlips(Exemption):
    REPORTED_GAP = "a reader passes a gap, because the start has cut the log and reported that loss"
    UNDECIDED = "committed reads fail from a transaction on, because its marker has changed"


class InPairs(Exemption):
    LOST_EVIDENCE = "a warning may vanish, because the further accident has removed its evidence"


class AfterRestart(Exemption):
    VERSION_GAP = "a request fails, because an aggregate lacks a version"
    SNAPSHOT_OF_LOST_EVENT = "a snapshot is refused, because the event of its version is lost"
    REUSED_OFFSETS = "a group skips new records after an unprovable loss"
    OVERTAKEN_EVENTS = "events of a backup stay lost, because new events have their versions"


class KeptOffsets(Exemption):
    NO_MANIFEST = "offsets change, because neither the directory nor a copy has a manifest"
    RESTORED_ORPHAN = "offsets change in a topic that the operator brings back with cursus restore"
    REWRITTEN_COMMIT = "a record comes from the journal, and no checksum or copy has its offset"
    UNSEEN_END = "new records will reuse lost offsets, because no file shows that the end is lost"
    UNSEEN_LOSS = "a lost offset is not listed, because no file shows its loss"
    REUSED_BEFORE = "an old offset names another record, because a broker had reused it before"
    BEFORE_A_TRUNCATION = "offsets name other records, because the files predate a truncation"
    UNREAD_EXPIRES = "a whole repair needs consent, because unread records are due to expire"
    UNRELATED_BACKUP = "a whole repair needs consent, because a backup may be the right history"
    STILL_OLDER = "the verdict is not clean beside a newer copy, after a repair in place"
    BACKUP_DIFFERS = "the verdict is not clean beside a backup with other records or bytes"


class InAdvice(Exemption):
    HIDDEN_LOSS = "a figure is too low or absent, by what an accident without a trace has hit"
    HIDDEN_BUT_COMPLETE = "a recovery is called complete after a loss without a trace"
    EARLIER_TIME = "a lower bound counts records that were removed or read after the files' time"
    VANISHED_COMMIT = "a commit counts as hidden, because it was unfinished and no file has it"
    NO_TRACE = "a cause is not named, because it has left no trace"
    UNNAMED_CAUSE = "a cause with a trace is not named, which the quota limits"
    WIDER_FIGURE = "a figure is too low, but one about an overlapping subject covers the rest"
    UNKNOWN_WITHOUT_MANIFEST = "a figure is unknown, because the manifest is lost"
    REUSED_VERSION = "a lost event is no missing version, because a new event has its version"
    UNNAMED_AGGREGATE = "an aggregate is not named, because nothing follows its lost events"
    PASSED_IN_GAP = "a lost record that a group has already passed counts only as destroyed"
    REVIVED_RECORD = "a removed record is served, because the accident has put it back"
    ONLY_A_COPY_SHOWS = "other commands are not compared, because only a backup shows the loss"
    CHANGED_RECORDS = "other commands are not compared, because records have changed silently"
    OFFER_WITH_A_PRICE = "another route is better than the steps, but an offer names a price"
    OFFER_OF_A_BACKUP = "only recover reports a loss, but the verdict has an offer for a backup"
    COUNT_OF_OFFSETS = "recover counts more than the verdict, because it includes markers"
    ANOTHER_HISTORY = "skips are not checked, because the ledger lacks the other directory"
    ANNOUNCED_SKIP = "a group skips records, and the verdict says so or replaces the group"
    ZEROED_PROTECTION = "a setting needs no warning, because zeros may have destroyed it"
    CHANGED_RECORD_SERVED = "a changed record is served, and counts as the one that was written"
    GOOD_RECORD_REPLACED = "a backup with checksums of wrong bytes replaces a good record"
    AMBIGUOUS_TAIL = "rides are paid twice, because the last record of a backup differs"
    EITHER_VERSION = "the rules permit either version of a changed record"
    NO_WITNESS = "a changed record is not reported, because no backup differs"
    DIFFERENCE_AT_THE_END = "a change at the end of a backup is reported as another history"
    ZEROED_FILE = "a further difference is reported in a file with zeroed sectors"


class InBank(Exemption):
    ENDS_EARLY = "after reused offsets, the seed ends without its second incident"
    REUSED_TOPIC = "aggregates, table or worker are wrong, after reused offsets in their own topic"
    NO_HOLE = "a transaction needs no entry, because its loss has left no hole and no other sign"
    HIDDEN_BUT_COMPLETE = "a recovery is called complete after a loss without a trace"
    UNPROVEN_LIFE = "a commit in the journal need not be named, because nothing proves its life"
    MAYBE_ABANDONED = "a commit in the journal could be from an abandoned branch"
    FOREIGN_JOURNAL = "the journal counts as no evidence, because it is from another history"
    DIVERGED_BACKUP = "a backup need not fill a partition in which it has records of another life"
    LOST_FIRST_EVENTS = "a snapshot differs from its events, and a step says that some are lost"
    ZEROED_STATE = "a wrong snapshot is served, because zeros have hit only its opaque payload"
    ZEROED_DOUBTFUL = "a doubtful record is not in the ledger, because zeros have replaced its end"
    SUPERSEDED_VALUE = "a complete result lacks an old value in the table, but has its latest one"
    LIKE_EMPTIED = "a complete result lacks a segment after a compacted one, which has left no file"
    COMPACTED_TABLE = "a value of the table is not served after a restart, but a later one is"
    SEVERAL_LIVES = "an incident does not count for the quota, because a topic had an earlier life"
