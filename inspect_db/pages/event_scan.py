"""Count and find events without sorting them all.

Times have no index, and each pass over the view ``events`` takes seconds in an old store. So the
timeline reads the tables of this view once, in parts and in their own order, and takes only the
times. It reads a part again only if it has an event of the page. The query ``timeline`` is the
reference for the filters.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cursus import layout
from inspect_db.db.record_reader import Rows
from inspect_db.values import SIGNED_MAX, SqlValue

Times = NDArray[np.bytes_]
#: A stored time has this many characters.
TIME: Final = "S30"
#: A part has the events in about this many bytes of files.
_PART_BYTES: Final = 4 << 20
#: The index of histories is faster than the parts for a group with at most this many commits.
_FEW_COMMITS: Final = 50_000
_ABORT: Final = "(outcome is 'aborted' or initialisation is null)"


class Place(NamedTuple):
    """Where an event is. Places sort in the order of the timeline, oldest first."""

    at: str
    file_id: int
    position: int
    table: str


@dataclass(frozen=True, slots=True)
class Part:
    """The rows of ``table`` that meet ``where``. ``first`` and ``last`` are known after a scan."""

    table: str
    time: str
    where: str
    routine: bool = False
    first: str = ""
    last: str = ""


class Scan:
    """The events that match the ``values`` of the query ``timeline``."""

    def __init__(self, rows: Rows, values: Mapping[str, SqlValue], *, files: bool) -> None:
        self._rows, self._values = rows, dict(values)
        self.parts = [*self._commits(), *self._lifecycles(), *self._frames()]
        if files:
            where = self._where("type = 'file'", topic="topic = :topic")
            self.parts.append(Part("files", "modified_at", where))

    def _where(self, *always: str, **if_given: str) -> str:
        given = (sql for key, sql in if_given.items() if self._values[key] is not None)
        return " and ".join((*always, *given))

    def _commits(self) -> Iterator[Part]:
        if self._values["kind"] not in {None, "commit"}:
            return
        # The unary plus keeps SQLite from reading a whole history for each part.
        where = self._where("state <> 'deleted'", who="+group_name = :who", topic="+topic = :topic")
        yield Part("snapshots", "committed_at", f"{where} and code is not null")
        ranges = ["group_name = :who"]
        if self._values["who"] is None or self._count_commits() > _FEW_COMMITS:
            starts = self._starts("topic = ? and kind = 'segment_log'", layout.INTERNAL_TOPIC)
            ranges = [
                f"(file_id, position) >= {low} and (file_id, position) < {high}"
                for low, high in pairwise([(-1, 0), *starts, (SIGNED_MAX, 0)])
            ]
        for own in ranges:
            yield Part("snapshots", "committed_at", f"{own} and {where} and code is null", True)

    def _count_commits(self) -> int:
        sql = "select total(commits) from group_lives where group_name = :who"
        return int(self._rows.execute(sql, self._values).fetchone()[0])

    def _lifecycles(self) -> Iterator[Part]:
        types = {None: "group_*", "registration": "group_registration", "deletion": "*_tombstone"}
        for kind, pattern in types.items():
            if kind == self._values["kind"]:
                always = f"state <> 'deleted' and type glob '{pattern}'"
                where = self._where(always, who="group_name = :who", topic="topic = :topic")
                yield Part("lifecycle_records", "written_at", where)

    def _frames(self) -> Iterator[Part]:
        if self._values["kind"] not in {None, "transaction", "abort"}:
            return
        where = self._where(
            "kind <> 'watermark'",
            who="transactional_id = :who",
            topic="instr(',' || topics || ',', ',' || :topic || ',')",
        )
        aborts = Part("journal_frames", "updated_at", f"{where} and {_ABORT}")
        if self._values["kind"] == "abort":
            yield aborts
            return
        starts = [position for _, position in self._starts("path = ?", layout.JOURNAL)]
        # A reader who asks for one ID wants to see its steps.
        routine = self._values["who"] is None
        if routine:
            yield aborts
            where += f" and not {_ABORT}"
        for low, high in pairwise([0, *starts, SIGNED_MAX]):
            own = f"position >= {low} and position < {high} and {where}"
            yield Part("journal_frames", "updated_at", own, routine)

    def _starts(self, where: str, value: str) -> Iterator[tuple[int, int]]:
        """The file and position at which each part of these files begins, except the first."""
        sql = f"select file_id, coalesce(size, 0) from files where {where} order by file_id"
        room = _PART_BYTES
        for file_id, size in self._rows.execute(sql, (value,)).fetchall():
            # A damaged file system can report any size.
            step = max(_PART_BYTES, size // 1000)
            while room < size:
                yield int(file_id), room
                room += step
            room -= size

    def _source(self, part: Part) -> str:
        span = self._where(
            f"{part.time} is not null",
            since=f"{part.time} >= :since",
            until=f"{part.time} <= :until",
        )
        return f"from {part.table} where {part.where} and {span}"

    def read(self, part: Part) -> tuple[Part, Times]:
        """The part with its span, and its times in ascending order."""
        sql = f"select cast(group_concat({part.time}, '') as blob) {self._source(part)}"
        (data,) = self._rows.execute(sql, self._values).fetchone()
        times = np.sort(np.frombuffer(data or b"", TIME), kind="stable")
        if len(times):
            part = replace(part, first=times[0].decode(), last=times[-1].decode())
        return part, times

    def find_first(
        self, parts: Sequence[Part], start: str | None, count: int, *, newest: bool
    ) -> list[Place]:
        """The first events of scanned parts, beginning with those at the time ``start``."""
        found: list[Place] = []
        for part in sorted(parts, key=lambda it: it.last if newest else it.first, reverse=newest):
            if len(found) == count and (
                part.last < found[-1].at if newest else part.first > found[-1].at
            ):
                break
            if start is None or (part.first <= start if newest else part.last >= start):
                more = f"{part.time} {'<=' if newest else '>='} :start" if start else "true"
                found += self._places(part, more, {"start": start}, count, newest)
                found = sorted(found, reverse=newest)[:count]
        return found

    def find_at(self, parts: Sequence[Part], times: Sequence[str]) -> list[Place]:
        """The events of scanned parts that have one of these times."""
        found = []
        for part in parts:
            if own := {f"t{n}": it for n, it in enumerate(times) if part.first <= it <= part.last}:
                more = f"{part.time} in ({', '.join(f':{key}' for key in own)})"
                found += self._places(part, more, own, len(times), False)
        return found

    def _places(
        self, part: Part, more: str, values: Mapping[str, Any], count: int, newest: bool
    ) -> list[Place]:
        columns = (part.time, "file_id", "0" if part.table == "files" else "position")
        order = ", ".join(f"{number}{' desc' * newest}" for number in (1, 2, 3))
        found = self._rows.execute(
            f"select {', '.join(columns)} {self._source(part)} and {more} "
            f"order by {order} limit {count}",
            {**self._values, **values},
        )
        return [Place(at, file_id, position, part.table) for at, file_id, position in found]
