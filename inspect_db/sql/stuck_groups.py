"""Find the groups that are stuck, for the pages and for the note on ``stalled_partitions``.

A *silent* group has unread records, and has stopped committing: its consumer crashes on one record,
or never came back. A *stalled* partition has unread records, and does not move while its group
keeps committing. A healthy group looks the same for a moment whenever a record arrives, and records
may have no time. So one of these kinds of ``evidence`` is needed. The first is the strongest:

``proven``
    Another group, the *witness*, committed an offset beyond the next record. So the record has been
    there since that commit, which is longer ago than the offset usually pauses.
``backlog``
    The offset has stood for longer than usual, and far more records are unread than one commit
    usually covers.
``uneven``
    Compaction has removed the commits that show how long the offset has stood. But it has such a
    backlog, while the group keeps up in a comparable partition.

Weak evidence does not *stand out*. That is true of ``uneven``, which a burst explains as well, and
of any stall in a group that is *catching up*: our client works through what it has fetched from one
partition before it turns to the next. A recorded reset is no such work.

Time is measured up to the store's last event, and without the time that a restore has undone. An
outage in which no group committed does not make a wait stand out.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final, NamedTuple

from cursus.console.name_lists import format_names
from cursus.console.terminal import format_duration, format_quantity
from inspect_db.schema import SqlConnection
from inspect_db.sql.commit_history import Commit, History, parse_seconds, read_resets
from inspect_db.sql.commit_pace import COMMIT_INTERVAL, Pace, Period, find_pause_at, measure_pace
from inspect_db.sql.default_group import UNUSED_DEFAULT_GROUP
from inspect_db.sql.last_event import read_last_event
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.undone_time import measure_pause, read_restores, subtract_undone
from inspect_db.values import SqlName, SqlNumber, SqlValue, from_name

#: A wait or a backlog stands out if it is this many times the usual one.
_FACTOR: Final = 3
#: A rebalance, or copying the files of a running broker, can explain a wait of up to this length.
_MIN_SECONDS: Final = _FACTOR * COMMIT_INTERVAL
#: Fewer unread records than this are no backlog.
_MIN_BACKLOG: Final = 10
#: The evidence ``uneven`` has no time to support it, so it needs a larger difference.
_UNEVEN_FACTOR: Final = 5
#: Only this many groups and this many partitions are examined: those with most unread records.
MAX_EXAMINED: Final = 50
#: This many other groups are tried as witnesses, and to recognise an outage.
_OTHER_GROUPS: Final = 3
#: This many moving partitions, those with most unread records, show whether a group catches up.
_OTHER_PARTITIONS: Final = 2
#: Without a witness, a moving partition keeps up only if the stalled one has this many times its
#: unread records.
_UNWITNESSED_FACTOR: Final = 20
_EVIDENCE: Final = ("proven", "backlog", "uneven")

_IDLE_GROUPS: Final = f"""
select group_name from _group_totals as g
where lag > 0 and last_activity < :before and not {UNUSED_DEFAULT_GROUP} {{only}}
order by lag desc, group_name
limit {MAX_EXAMINED + 1}
"""
_UNMOVED_PARTITIONS: Final = f"""
select group_name, topic, partition from _stalls
where (coalesce(moved_at < :before, 1) or at_least and unread >= {_MIN_BACKLOG}) {{only}}
order by unread desc, group_name, topic, partition
limit {MAX_EXAMINED + 1}
"""
_LEADING_GROUPS: Final = f"""
select group_name, topic, epoch, partition from committed_offsets
where (topic, partition) = (?, ?) and place = 'in_log' and not disputed
order by committed_offset desc, committed_at desc
limit {_OTHER_GROUPS}
"""
_LATEST_GROUPS: Final = f"""
select c.group_name, c.topic, c.epoch, c.partition, max(c.committed_at)
from (select group_name from _group_totals order by last_activity desc limit {_OTHER_GROUPS})
cross join committed_offsets as c using (group_name)
group by c.group_name
"""
#: The other partitions that the last commit has moved, or may have moved.
_MOVING_PARTITIONS: Final = f"""
select partition, coalesce(c.unread, max(log_end - committed_offset, 0)) as waiting, revision
from committed_offsets as c
left join _stalls as s using (group_name, topic, partition)
where (group_name, topic) = (?, ?) and partition <> ? and coalesce(commits_since, 0) = 0
  and waiting is not null
order by waiting desc
limit {_OTHER_PARTITIONS}
"""
#: A migrated database that was built without records has not counted the unread ones.
_POSITION: Final = """
select p.group_name, p.topic, p.partition, g.epoch, p.committed_offset,
    p.waiting, p.log_end, l.began, t.last_activity,
    coalesce(s.moved_at, p.committed_at, l.began), s.at_least,
    coalesce(s.moved_revision, (
        select revision from committed_offsets where (group_name, topic) = (p.group_name, p.topic)
    ), 0),
    g.disputed, g.doubt
from (
    select *, coalesce(unread, lag) as waiting
    from group_partitions
    where group_name = ?1 and waiting > 0 and (?2 is null or (topic, partition) = (?2, ?3))
    order by waiting desc, topic, partition
    limit 1
) as p
cross join consumer_groups as g on g.group_name = ?1
cross join _group_totals as t on t.group_name = ?1
left join group_lives as l on (l.group_name, l.epoch) = (?1, g.epoch)
left join _stalls as s on (s.group_name, s.topic, s.partition) = (?1, p.topic, p.partition)
"""


class Position(NamedTuple):
    """Where a group stands in a partition with unread records. The values are in stored form.

    The offset has stood since ``revision`` and ``moved_at``, or ``at_least`` since then. Without an
    offset, these are the group's last revision and its registration.
    """

    group: SqlName
    topic: SqlName
    partition: SqlNumber
    epoch: SqlNumber
    offset: SqlNumber | None
    unread: int
    log_end: SqlNumber
    registered_at: str | None
    last_activity: str | None
    moved_at: str | None
    at_least: int | None
    revision: SqlNumber
    disputed: int
    doubt: SqlName | None


class Witness(NamedTuple):
    """A commit of another group, which proves that an unread record existed at its time."""

    group: SqlName
    commit: Commit


@dataclass(frozen=True, slots=True)
class Stuck:
    """A silent group, at its partition with most unread records, or a stalled partition.

    Nothing has moved ``since`` a stored time. ``seconds`` is the pause from then to the store's
    last event, of which a restore may have undone further ``undone_seconds``.
    If the wait is longer than usual, but not by far, it does not stand out.
    """

    position: Position
    is_silent: bool
    evidence: str
    stands_out: bool
    unread: int
    since: str
    seconds: float
    undone_seconds: float
    usual_seconds: float | None
    witness: Witness | None
    is_catching_up: bool


@dataclass(frozen=True, slots=True)
class Survey:
    """What is ``stuck``, with the strongest evidence first."""

    stuck: list[Stuck]
    examined_all: bool


def find_stuck_groups(connection: SqlConnection, group: SqlValue = None) -> Survey:
    """Find the silent groups and the stalled partitions, of one group or of all."""
    return run_cached(_survey, connection, None) if group is None else _survey(connection, group)


def _survey(connection: SqlConnection, group: SqlValue) -> Survey:
    only = "" if group is None else "and group_name = :group"
    if not connection.execute(
        f"select 1 from _group_totals where lag > 0 {only} limit 1", {"group": group}
    ).fetchall():
        return Survey([], examined_all=True)
    if (now := parse_seconds(read_last_event(connection))) is None:
        return Survey([], examined_all=True)
    judge = _Judge(connection, now)
    before = datetime.fromtimestamp(now - judge.min_seconds, UTC)
    values = {"group": group, "before": f"{before:%Y-%m-%dT%H:%M:%S.%f}"}
    idle = connection.execute(_IDLE_GROUPS.format(only=only), values).fetchall()
    unmoved = connection.execute(_UNMOVED_PARTITIONS.format(only=only), values).fetchall()

    silent = {name: it for (name,) in idle[:MAX_EXAMINED] if (it := judge.examine(name))}
    stalled = [
        it
        for name, topic, partition in unmoved[:MAX_EXAMINED]
        if not (name in silent and silent[name].stands_out)
        if (it := judge.examine(name, topic, partition))
    ]
    stuck = sorted([*silent.values(), *stalled], key=_rank)
    return Survey(stuck, max(len(idle), len(unmoved)) <= MAX_EXAMINED)


def _rank(it: Stuck) -> tuple[int, ...]:
    """A silent group may be retired, but one that works and leaves a partition out is at fault."""
    has_never_read = not it.is_silent and not it.position.offset
    return not it.stands_out, not has_never_read, _EVIDENCE.index(it.evidence), -it.unread


def notes_on_silent_groups(
    connection: SqlConnection, values: Mapping[str, SqlValue]
) -> tuple[str, ...]:
    """The note on the groups that ``stalled_partitions`` misses, because they do not commit."""
    survey = find_stuck_groups(connection, values.get("group"))
    details = {
        from_name(it.position.group): (
            f" (for {format_duration(it.seconds)}, {format_quantity(it.unread, 'unread record')})"
        )
        for it in survey.stuck
        if it.is_silent
    }
    notes = []
    if details:
        names = format_names(details, details)
        subject = f"groups {names} have" if len(details) > 1 else f"group {names} has"
        notes.append(
            f"{subject} been silent for longer than usual. A group that has stopped committing "
            "can be stuck without a row in this result. See the query unread."
        )
    if not survey.examined_all and values.get("group") is None:
        notes.append(
            f"the search for silent groups covered only the {MAX_EXAMINED} candidates with most "
            "unread records. To check another group, set the parameter group."
        )
    return tuple(notes)


class _Judge:
    """Applies the rule, and remembers what several candidates have in common."""

    def __init__(self, connection: SqlConnection, now: float) -> None:
        self._connection = connection
        self._now = now
        self._restores = run_cached(read_restores, connection)
        self._leaders: dict[tuple[SqlName, SqlNumber], list[History]] = {}
        # A store that is only seconds old, such as that of a test, has no long waits.
        ((began,),) = connection.execute(
            "select min(began) from (select began from group_lives limit 100)"
        ).fetchall()
        age = max(now - (parse_seconds(began) or 0), 0)
        self.min_seconds = min(_MIN_SECONDS, age / 4)

    def examine(
        self, group: SqlName, topic: SqlName | None = None, partition: SqlNumber | None = None
    ) -> Stuck | None:
        """Is this partition stalled? Without a partition: is this group silent?"""
        rows = self._connection.execute(_POSITION, (group, topic, partition)).fetchall()
        if not rows:
            return None
        position, is_silent = Position(*rows[0]), topic is None
        since = position.last_activity if is_silent else position.moved_at
        start = parse_seconds(since)
        if since is None or start is None:
            return None
        unread = self._read_lag(group) if is_silent else position.unread
        pace = self._measure_pace(position)
        step = max(pace.step if pace else 0, 1)
        # The offsets after the group's own can be markers, or gone. But the unread records need
        # an offset each, so the first of them is at this offset or before it.
        witness = self._find_witness(position, int(position.log_end) - position.unread)

        # Since when each kind of evidence says that a record has waited.
        waits = {}
        if witness:
            waits["proven"] = max(start, witness.commit.time)
        if unread >= _MIN_BACKLOG and position.unread > _FACTOR * step:
            waits["backlog"] = start
        if not waits:
            return None
        clocks = self._select_clocks(start)
        usual = self._find_usual_pause(pace, clocks)
        evidence, stands_out = self._weigh(waits, usual, clocks)
        if not (stands_out or is_silent):
            evidence, stands_out = ("uneven" if self._is_uneven(position, step) else None), False
        if evidence is None:
            return None
        is_catching_up = not is_silent and self._is_catching_up(position, witness)
        proof = witness if evidence == "proven" else None
        seconds = measure_pause(Period(start, self._now), self._restores)
        return Stuck(
            position,
            is_silent,
            evidence,
            stands_out and not is_catching_up,
            unread,
            since,
            seconds,
            self._now - start - seconds,
            usual,
            proof,
            is_catching_up,
        )

    def _weigh(
        self, waits: Mapping[str, float], usual: float | None, clocks: list[History]
    ) -> tuple[str | None, bool]:
        """Return the best evidence for an unusually long wait, and whether the wait stands out."""
        usual = COMMIT_INTERVAL if usual is None else usual
        for factor in (_FACTOR, 1):
            for evidence, start in waits.items():
                seconds = self._measure_own_pause(Period(start, self._now), clocks)
                if seconds > max(factor * usual, self.min_seconds):
                    return evidence, factor == _FACTOR
        return None, False

    def _measure_own_pause(self, period: Period, clocks: list[History]) -> float:
        """Return the seconds of a period that neither a restore nor an outage explains."""
        return sum(_subtract_outage(it, clocks) for it in subtract_undone(period, self._restores))

    def _find_usual_pause(self, pace: Pace | None, clocks: list[History]) -> float | None:
        """Return the longest recent pause of an offset. A single outage makes no pause usual."""
        if not (pace and pace.pauses):
            return None
        longest, *others = pace.pauses
        # Groups that commit in step make short pauses together, which are no outage.
        own = max(self._measure_own_pause(longest, clocks), min(longest.seconds, COMMIT_INTERVAL))
        return max([own, *(measure_pause(pause, self._restores) for pause in others[:1])])

    def _is_catching_up(self, stalled: Position, witness: Witness | None) -> bool:
        """Was the group's last commit part of the work on a backlog in another partition?"""
        rows = self._connection.execute(_MOVING_PARTITIONS, stalled[:3]).fetchall()
        resets = read_resets(self._connection, stalled.group, stalled.topic, stalled.epoch)
        for partition, unread, revision in rows:
            if revision in resets:
                return False
            history = History(
                self._connection, stalled.group, stalled.topic, stalled.epoch, partition
            )
            pace = measure_pace(history, int(revision), None)
            usual = pace.step if pace else 0
            if witness is None:
                usual = min(usual, stalled.unread / _UNWITNESSED_FACTOR)
            if unread >= _MIN_BACKLOG and unread > usual:
                return True
            # At the end of a backlog, only a witness shows that these records had waited.
            for previous in history.read(int(revision) - 1, int(revision) - 1, "asc"):
                ahead = self._find_witness(stalled._replace(partition=partition), previous.offset)
                if ahead and ahead.commit.time < previous.time - COMMIT_INTERVAL:
                    return True
        return False

    def _read_lag(self, group: SqlName) -> int:
        sql = "select lag from _group_totals where group_name = ?"
        return int(self._connection.execute(sql, (group,)).fetchall()[0][0])

    def _measure_pace(self, position: Position) -> Pace | None:
        """Measure how the offset used to move. If it never did, take another one of the group."""
        partition = position.partition
        if position.offset is None:
            rows = self._connection.execute(
                "select partition from committed_offsets where (group_name, topic) = (?, ?) "
                "order by committed_offset desc limit 1",
                (position.group, position.topic),
            ).fetchall()
            if not rows:
                return None
            partition = rows[0][0]
        history = History(
            self._connection, position.group, position.topic, position.epoch, partition
        )
        resets = read_resets(self._connection, position.group, position.topic, position.epoch)
        revision = int(position.revision)
        while revision in resets:  # these show nothing of the pace of a consumer
            revision -= 1
        return measure_pace(history, revision, parse_seconds(position.registered_at))

    def _find_witness(self, position: Position, next_record: int) -> Witness | None:
        """Find the earliest commit of another group that has passed the offset ``next_record``."""
        key = position.topic, position.partition
        if key not in self._leaders:
            rows = run_cached(_read_rows, self._connection, _LEADING_GROUPS, *key)
            self._leaders[key] = [History(self._connection, *row) for row in rows]
        witnesses = [
            Witness(history.group, commit)
            for history in self._leaders[key]
            if history.group != position.group
            if (commit := history.find_first_beyond(next_record))
        ]
        return min(witnesses, key=lambda witness: witness.commit.time, default=None)

    def _is_uneven(self, position: Position, step: float) -> bool:
        """Is the backlog large, unlike that of a partition with about as many records read?"""
        if not position.at_least or position.unread < max(_MIN_BACKLOG, _UNEVEN_FACTOR * step):
            return False
        siblings = self._connection.execute(
            "select committed_offset from committed_offsets "
            "where (group_name, topic) = (?, ?) and place = 'in_log' and unread <= ? "
            "order by committed_offset desc limit 1",
            (position.group, position.topic, position.unread / _UNEVEN_FACTOR),
        ).fetchall()
        return any(2 * int(offset) >= int(position.offset or 0) for (offset,) in siblings)

    def _select_clocks(self, start: float) -> list[History]:
        """Select groups that committed in the second half of a wait, and so can show an outage."""
        middle = (start + self._now) / 2
        return [history for history, last_commit in self._latest_groups if last_commit > middle]

    @cached_property
    def _latest_groups(self) -> list[tuple[History, float]]:
        """The histories of the groups that were active last, each with its last commit."""
        rows = run_cached(_read_rows, self._connection, _LATEST_GROUPS)
        return [
            (
                History(self._connection, group, topic, epoch, partition),
                parse_seconds(last_commit) or 0,
            )
            for group, topic, epoch, partition, last_commit in rows
        ]


def _read_rows(connection: SqlConnection, sql: str, *values: SqlValue) -> list[Any]:
    return list(connection.execute(sql, values))


def _subtract_outage(period: Period, clocks: list[History]) -> float:
    """Return the seconds of a period, less a pause that all ``clocks`` made in its middle.

    An outage that misses the middle is less than half of the period, and can be ignored.
    """
    middle = (period.start + period.end) / 2
    overlaps = (
        min(pause.end, period.end) - max(pause.start, period.start)
        for clock in clocks
        if (pause := find_pause_at(clock, middle))
    )
    return period.seconds - max(min(overlaps, default=0), 0)
