"""The JSON document of the timeline: the events of the query ``timeline``, and times of files."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

import numpy as np

from cursus.formats import timestamps
from inspect_db.db.record_reader import Rows
from inspect_db.pages import Object, first, objects, plain, total
from inspect_db.pages.event_scan import TIME, Part, Place, Scan, Times
from inspect_db.pages.histogram import Histogram
from inspect_db.pages.pagination import PAGE
from inspect_db.sql import checks, limit_notes, notes
from inspect_db.sql.catalogue import moment, named_queries
from inspect_db.values import time_text

#: The parameters of the query that a reader can set.
FIELDS: Final = ("since", "until", "who", "topic", "kind", "order")
#: An offset commit is shown with at most this many partitions.
_OFFSETS: Final = 4
#: A run of at most this many routine events is not folded. It has only a first and a last one.
_SHORT_RUN: Final = 2
_NO_ZONE: Final = re.compile(r" *\d{4}-\d\d-\d\d[ T][\d:.]+ *")
_CLOCK: Final = re.compile(r"\d:\d\d(:\d\d)?([.,]\d)?")
_FILE: Final = """
select modified_at as at, 'file_written' as event, topic, path, kind, file_id from files
where file_id = ?
"""
_EVENT: Final = """
select at, event, who, topic, epoch, revision, initialisation, outcome, file_id, position
from events where file_id = ? and position = ?
"""
_KEYS: Final = (
    *("at", "event", "who", "topic", "epoch", "revision", "initialisation", "outcome"),
    *("file_id", "position", "path", "kind", "topics", "offsets", "offsets_total", "code", "run"),
)


@dataclass(frozen=True, slots=True)
class Shown:
    """How the reader wants to see the events.

    Many events can have the same time. So a later page begins at the time ``start``, and omits the
    first ``skip`` events. With ``lost``, a note names losses, which needs the table ``damage``.
    """

    files: bool = False
    fold: bool = False
    start: str | None = None
    skip: int = 0
    lost: bool = True


@dataclass
class _Run:
    """The routine events between two others. ``few`` has the first and last times of each part."""

    counts: Counter[str] = field(default_factory=Counter)
    few: list[str] = field(default_factory=list)

    def add(self, table: str, times: Times) -> None:
        self.counts[table] += len(times)
        self.few += [times[0].decode(), times[-1].decode()]

    def item(self) -> Object:
        run = {"since": min(self.few), "until": max(self.few), "events": self.counts.total()}
        run |= {"commits": self.counts["snapshots"], "frames": self.counts["journal_frames"]}
        return dict.fromkeys(_KEYS) | {"at": run["until"], "event": "run", "run": run}


def timeline(rows: Rows, given: Mapping[str, str], shown: Shown) -> Object:
    """A page of events, and the histogram of all. Raises :class:`QueryError`."""
    query, values, said = checks.checked(
        rows, named_queries()["timeline"], _in_utc(given), escaped=True
    )
    if values["until"] is not None:
        values["until"] = _end_of(_in_utc(given)["until"])
    start = None if shown.start is None else str(moment("start", shown.start))
    newest, limit = values["order"] == "newest", shown.skip + PAGE + 1
    scan, histogram = Scan(rows, values, files=shown.files), Histogram()
    folded = [part for part in scan.parts if shown.fold and part.routine]
    listed = [it for it, _ in _read(scan, [it for it in scan.parts if it not in folded], histogram)]
    found = scan.find_first(listed, start, limit, newest=newest)
    runs, folded = _runs(_read(scan, folded, histogram), found, newest)
    # The previous page has shown the run before its successor, and the next shows those after it.
    earliest = shown.skip + bool(start or shown.skip)
    runs = {number: run for number, run in runs.items() if earliest <= number < limit}
    few = [at for run in runs.values() if run.counts.total() <= _SHORT_RUN for at in run.few]
    unfolded = sorted(scan.find_at(folded, few), reverse=newest)
    items = []
    for number in range(shown.skip, min(len(found) + 1, limit)):
        if (run := runs.get(number)) and run.counts.total() > _SHORT_RUN:
            items.append(run.item())
        elif run:
            items += [_event(rows, it) for it in unfolded if it.at in run.few]
        if number < min(len(found), limit - 1):
            items.append(_event(rows, found[number]))
    asked = {key: plain(key, values[key]) for key in FIELDS}
    said += notes.on_query(rows, query, values)
    return {
        **asked,
        "files": shown.files,
        "fold": shown.fold,
        "items": items,
        "items_total": histogram.total,
        "histogram": histogram.document(asked["since"], asked["until"]),
        "next": _next_page(found, newest and not shown.fold) if len(found) == limit else None,
        "notes": [*said, *(limit_notes.on_gaps(rows, query, values) if shown.lost else ())],
    }


def _in_utc(given: Mapping[str, str]) -> dict[str, str]:
    """The form says that its times are in UTC."""
    return {
        key: f"{text.strip()}Z" if key in FIELDS[:2] and _NO_ZONE.fullmatch(text) else text
        for key, text in given.items()
    }


def _end_of(typed: str) -> str | None:
    """The last moment of the day, minute or second that was typed."""
    clock = _CLOCK.search(typed)
    seconds = 86_400 if clock is None else 1 if clock[1] else 60
    more = 0 if clock and clock[2] else seconds * timestamps.SECOND - 1
    return time_text(timestamps.parse_typed(typed) + more)


def _read(scan: Scan, parts: list[Part], histogram: Histogram) -> Iterator[tuple[Part, Times]]:
    for part, times in map(scan.read, parts):
        histogram.add(times, routine=part.routine)
        if len(times):
            yield part, times


def _runs(
    scanned: Iterator[tuple[Part, Times]], others: list[Place], newest: bool
) -> tuple[dict[int, _Run], list[Part]]:
    """The runs by the number of the other event that they precede, and the parts with events."""
    edges = np.array(sorted(place.at for place in others), TIME)
    runs: dict[int, _Run] = {}
    parts = []
    for part, times in scanned:
        parts.append(part)
        ends = [0, *np.searchsorted(times, edges, "right").tolist(), len(times)]
        for number, (low, high) in enumerate(pairwise(ends)):
            if low < high:
                run = runs.setdefault(len(others) - number if newest else number, _Run())
                run.add(part.table, times[low:high])
    return runs, parts


def _next_page(found: list[Place], as_released: bool) -> Object:
    """The parameters of the page that begins with the last of these events."""
    start = found[-1].at
    skip = sum(place.at == start for place in found[:-1])
    return {"start": start, "skip": skip} | ({"until": start} if as_released else {})


def _event(rows: Rows, place: Place) -> Object:
    if place.table == "files":
        (event,) = objects(rows, _FILE, (place.file_id,))
    else:
        (event,) = objects(rows, _EVENT, (place.file_id, place.position))
    return dict.fromkeys(_KEYS) | event | _details(rows, event)


def _details(rows: Rows, event: Object) -> Object:
    """The offsets of a commit and why it is rejected, or the topics of a transaction."""
    place = (event["file_id"], event.get("position"))
    source = "where file_id = ? and position = ?"
    if event["event"].startswith("transaction_"):
        return first(rows, f"select topics from journal_frames {source}", place) or {}
    if event["event"] != "offset_snapshot":
        return {}
    rejection = first(rows, f"select code from snapshots {source}", place) or {}
    source = f"from snapshot_offsets {source}"
    sql = f"select partition, committed_offset {source} order by partition limit {_OFFSETS}"
    return rejection | {
        "offsets": objects(rows, sql, place),
        "offsets_total": total(rows, f"select count(*) {source}", place),
    }
