"""The JSON document of the search box: the records with a key, or with a text in their payload.

The named queries do the search (:mod:`inspect_db.sql.search`). This module sorts their rows by
where they are, and adds what a reader wants to know about each.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Final

from cursus.layout import INTERNAL_TOPIC
from inspect_db.db.record_reader import EvidenceReader, Rows
from inspect_db.pages import (
    LINES,
    Object,
    first,
    if_known,
    lacks_manifest,
    objects,
    payloads,
    plain,
    staged_records,
)
from inspect_db.schema.coverage import journal_lack
from inspect_db.sql import limit_notes
from inspect_db.sql import search as searching
from inspect_db.sql.catalogue import QueryError, named_queries
from inspect_db.sql.notes import on_losses, on_unread_folders
from inspect_db.values import name, number

#: Each query stops after this many rows.
MOST: Final = 1000
#: A hit names at most this many groups that have passed it, and as many that have not.
_GROUPS: Final = 10
_JOURNAL: Final = "journal_records"
#: Each query, its parameter, and its share of the time that is left. The quick ones come first.
_QUESTIONS: Final = (
    (_JOURNAL, "key", 0.2),
    (_JOURNAL, "text", 0.3),
    ("records_of_key", "key", 0.5),
    ("payload_search", "text", 1.0),
)
_PLACES: Final = ("logs", "orphans", "journal", "internal")
_NOT_SEARCHED: Final = ("aggregate_snapshots", "metadata", "event_type")
_RECORD: Final = """
select file_id, length, key, payload, payload_bytes, transactional_id, transaction_marker
from records where file_id = (select file_id from files where path = ?) and position = ?
"""
_OUTCOME: Final = """
select t.outcome from records as r
cross join transaction_partitions as t using (transactional_id, producer_epoch, topic, partition)
where (r.file_id, r.position) = (?, ?) and r.record_offset between t.first_offset and t.last_offset
"""


def search(
    rows: Rows, reader: EvidenceReader | None, text: str, seconds: float, *, lost: bool = True
) -> Object:
    """The first hits in each kind of place. The queries end after about ``seconds`` in all.

    ``complete`` is false if some keys or payloads were not searched, and ``notes`` says which.
    With ``lost``, a note also counts the lost offsets, which needs the table ``damage``.
    """
    end = time.monotonic() + seconds
    hits: dict[str, dict[tuple[object, ...], Object]] = {place: {} for place in _PLACES}
    lack = journal_lack(rows) if text else None
    notes, complete = [lack] if lack else [], not lack
    orphans = _orphans(rows)
    for query, parameter, share in _QUESTIONS if text else ():
        if lack and query == _JOURNAL:
            continue
        subject = f"{'Keys' if parameter == 'key' else 'Payloads'} in the "
        subject += "journal" if query == _JOURNAL else "logs"
        try:
            found = searching.answer(
                rows,
                reader,
                named_queries()[query],
                {parameter: text},
                most=MOST,
                seconds=(end - time.monotonic()) * share,
                escaped=True,
                only="not in_log" if query == _JOURNAL else "true",
            )
        except QueryError as error:
            notes.append(f"{subject} were not searched. {error}")
            complete = False
            continue
        notes += [f"{subject}: {it}" if it in found.gaps else it for it in found.notes]
        complete = complete and not found.stopped and not found.gaps
        for hit in _objects(found):
            if query == _JOURNAL and hit["in_log"]:
                continue
            place = "journal" if query == _JOURNAL else _place(hit, orphans)
            address = (hit.get("path"), hit["position"], hit.get("item"))
            hits[place].setdefault(address, hit | {"matches": []})["matches"].append(parameter)
    if text and (unread := if_known(lambda: on_unread_folders(rows))):
        notes += unread
        complete = False
    if text and lost:
        notes += on_losses(rows)
        for query in ("payload_search", _JOURNAL):
            notes += limit_notes.on_gaps(rows, named_queries()[query], {})
    groups = cache(partial(_groups, rows))
    document: Object = {"search": text, "complete": complete, "notes": list(dict.fromkeys(notes))}
    for place, known in hits.items():
        shown = list(known.values())[:LINES]
        document[f"{place}_total"] = len(known)
        document[place] = (
            _of_journal(rows, reader, shown)
            if place == "journal"
            else _of_logs(rows, reader, shown, groups)
        )
    return document | {"has_evidence": reader is not None, "not_searched": _NOT_SEARCHED}


def _objects(found: searching.Found) -> Iterator[Object]:
    for row in found.rows:
        yield {key: plain(key, value) for key, value in zip(found.columns, row, strict=True)}


def _orphans(rows: Rows) -> set[str]:
    if lacks_manifest(rows):
        return set()
    found = if_known(lambda: objects(rows, "select topic from topics where declared = 0"))
    return {item["topic"] for item in found or ()}


def _place(hit: Object, orphans: set[str]) -> str:
    if hit["topic"] == INTERNAL_TOPIC:
        return "internal"
    return "orphans" if hit["topic"] in orphans else "logs"


def _of_journal(rows: Rows, reader: EvidenceReader | None, hits: list[Object]) -> list[Object]:
    sql = f"select {staged_records.COLUMNS} from staged_records where (position, item) = (?, ?)"
    found = [hit | (first(rows, sql, (hit["position"], hit["item"])) or {}) for hit in hits]
    return staged_records.with_payloads(rows, reader, found)


def _of_logs(
    rows: Rows,
    reader: EvidenceReader | None,
    hits: list[Object],
    groups: Callable[[str, int], list[Object] | None],
) -> list[Object]:
    for hit in hits:
        hit |= first(rows, _RECORD, (name(hit["path"]), hit["position"])) or {}
        hit["outcome"] = if_known(partial(_outcome, rows, hit))
        hit["groups"] = _passing(groups(hit["topic"], hit["partition"]), hit["record_offset"])
    return payloads.with_payloads(rows, reader, hits)


def _outcome(rows: Rows, hit: Object) -> str | None:
    """What has become of the transaction of a record, if it has one."""
    found = first(rows, _OUTCOME, (hit["file_id"], hit["position"]))
    return found["outcome"] if found else None


def _groups(rows: Rows, topic: str, partition: int) -> list[Object] | None:
    """The groups of a partition, including those of older releases, or ``None`` if unknown."""
    source = "where topic = ?1 and partition = ?2"
    return if_known(
        lambda: objects(
            rows,
            f"select group_name, committed_offset, 0 as historical from group_partitions {source} "
            f"union all select group_name, committed_offset, 1 from historical_offsets {source} "
            "order by historical, group_name",
            (name(topic), number(partition)),
        )
    )


def _passing(groups: list[Object] | None, offset: int | None) -> Object | None:
    """Which groups have committed a higher offset. ``None`` if nobody can tell."""
    if groups is None or offset is None:
        return None
    passed = [it for it in groups if (it["committed_offset"] or 0) > offset]
    waiting = [it for it in groups if (it["committed_offset"] or 0) <= offset]
    return {
        "passed": passed[:_GROUPS],
        "passed_total": len(passed),
        "not_passed": waiting[:_GROUPS],
        "not_passed_total": len(waiting),
    }
