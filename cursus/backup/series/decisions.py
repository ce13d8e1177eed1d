"""The rules of a series, as pure functions: what to compare, how to grade, and what to delete.

``earlier`` are always the members of the series without the new backup, from the oldest.
"""

from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from cursus.formats.recovery.series_names import Grade, Member, format_time
from cursus.replay.offset_gaps import OffsetGap

#: One rule can have gutted the backups of a year, and a comparison opens all of its own at once.
_MAX_DAMAGED_REFERENCES: Final = 14


class Outcome(Enum):
    """The result of one check, apart from gaps in offsets."""

    PASSED = auto()
    NO_RESULT = auto()
    DAMAGE = auto()


class Check(NamedTuple):
    """What the copy, the verdict or the validation has shown. ``reasons`` are only for people."""

    outcome: Outcome
    reasons: tuple[str, ...] = ()
    gaps: tuple[OffsetGap, ...] = ()
    #: The number of unchecked records and of snapshots that differ from the last good backup.
    changed: int = 0
    lacks_records: bool = False
    #: The number of records that were compared with the last good backup.
    compared: int = 0
    #: The topics that were deleted or truncated since then, even if they were created again.
    removed_topics: tuple[str, ...] = ()
    #: The only damage is records that fail their checksums, and the backup has no original.
    is_keepable: bool = False
    #: What people should know even if the check has passed.
    notes: tuple[str, ...] = ()
    #: The names of the compared backups that match their checksum lists.
    verified: tuple[str, ...] = ()


class Restorable(NamedTuple):
    """What some backups have, and the log directory does not."""

    #: The records that a recovery brings back. Some may come from the transaction journal.
    records: int = 0
    #: The records and snapshots that differ.
    changed: int = 0
    #: Whether they have more, which a recovery does not use and nothing explains.
    has_more: bool = False
    #: Whether they have data that may be gone on purpose.
    has_removed: bool = False
    #: Whether some are proven to be from before a recovery. Those were not compared.
    has_superseded: bool = False


def choose_time(earlier: Sequence[Member], now: int) -> int:
    """Return the time for the name of a new backup, which no other member has."""
    taken = {item.time for item in earlier}
    while now in taken:
        now += 1
    return now


def choose_references(
    earlier: Sequence[Member], last_good: Sequence[str], now: int
) -> list[Member]:
    """Return the backups with which to compare: the last good one, and rarely a second.

    The first existing name in ``last_good`` is the backup that this command made last. If the dates
    point to another one, the clock has jumped, or another program has added a backup since.

    One that was damaged since stays a reference, because only it has the newest records. The last
    one that is still good then follows it, and so do the damaged ones in between.

    For example, these are the references on Saturday, if Thursday's backup was the last to pass::

        Monday   Tuesday   Wednesday   Thursday   Friday      references
        good     good      good        good       suspect     Thursday
        good     good      damaged     good       suspect     Thursday
        good     good      damaged     damaged    suspect     Thursday, Tuesday, Wednesday

    If the clock of the first row has jumped back to Tuesday noon, they are Thursday and Tuesday.
    """
    good = select(earlier, Grade.GOOD)
    once_good = sorted([*good, *select(earlier, Grade.DAMAGED)])
    references = _choose_last(once_good, last_good, now)
    if any(item.grade is Grade.DAMAGED for item in references):
        intact = _choose_last(good, last_good, now)
        since = max((item.time for item in intact), default=0)
        damaged = [item for item in select(earlier, Grade.DAMAGED) if item.time > since]
        references += [*intact, *damaged[-_MAX_DAMAGED_REFERENCES:]]
    return list(dict.fromkeys(references))


def _choose_last(good: Sequence[Member], last_good: Sequence[str], now: int) -> list[Member]:
    recorded = [item for name in last_good for item in good if format_time(item.time) == name]
    by_record = recorded[:1] or good[-1:]
    by_date = [item for item in good if item.time <= now][-1:]
    return list(dict.fromkeys([*by_record, *by_date]))


def collect_gaps(checks: Sequence[Check], accepted: Collection[OffsetGap] = ()) -> list[OffsetGap]:
    """Return the gaps that the checks have found, without those inside an accepted gap."""
    found = {gap for check in checks for gap in check.gaps}
    return sorted(gap for gap in found if not any(item.contains(gap) for item in accepted))


def grade_backup(
    checks: Sequence[Check], accepted: Collection[OffsetGap], earlier: Sequence[Member]
) -> Grade:
    """Grade the new backup.

    One suspect backup makes all later ones suspect. Otherwise retention would remove the damaged
    records, the checks would pass again, and the only backup with the right ones would be deleted.
    """
    outcomes = {check.outcome for check in checks}
    follows_damage = any(item.grade is Grade.SUSPECT for item in earlier)
    if Outcome.DAMAGE in outcomes or collect_gaps(checks, accepted) or follows_damage:
        return Grade.SUSPECT
    return Grade.GOOD if outcomes == {Outcome.PASSED} else Grade.UNCHECKED


def is_keepable(checks: Sequence[Check], accepted: Collection[OffsetGap]) -> bool:
    """Is the new backup suspect only for changed records that no good backup could restore?

    No backup then needs protection, so the nights may pass again after ``cursus keep-record``.
    """
    return all(check.is_keepable for check in checks) and not collect_gaps(checks, accepted)


def choose_deletions(
    earlier: Sequence[Member],
    new: Member,
    keep: int,
    references: Sequence[Member] = (),
    keepable: Sequence[Member] = (),
) -> list[Member]:
    """Return the backups to delete, so that ``keep`` of the new one's grade remain, including it.

    So only a good backup displaces a good one. It also displaces the unchecked, damaged and
    ``keepable`` backups that are older than all good ones that stay. The oldest suspect backup
    stays if there is room, because it is the closest to the time before the damage.
    """
    peers = select(earlier, new.grade)
    preferred = peers[:1] if new.grade is Grade.SUSPECT else references[:1]

    def rank(item: Member) -> tuple[bool, bool, int]:
        # Backups that a wrong clock has dated in the future must not take the places for ever.
        return item in preferred, item.time < new.time, item.time

    ranked = sorted(peers, key=rank, reverse=True)
    kept, surplus = [new, *ranked[: keep - 1]], ranked[keep - 1 :]
    if new.grade is Grade.GOOD and len(kept) == keep:
        oldest_time = min(item.time for item in kept)
        others = (*select(earlier, Grade.UNCHECKED), *select(earlier, Grade.DAMAGED), *keepable)
        surplus += (item for item in others if item.time < oldest_time and not item.is_foreign)
    return sorted(surplus)


def restores_more(old: Restorable | None, new: Restorable | None) -> bool:
    """May an old suspect backup restore something that the new one cannot? ``None`` is unknown."""
    if old is None or new is None:
        return True
    return old.records > new.records or old.changed > new.changed or old.has_more > new.has_more


def select(members: Sequence[Member], grade: Grade) -> list[Member]:
    """Return the series' own backups of one grade."""
    return [item for item in members if item.grade is grade and not item.is_foreign]
