"""Create the JSON document of the search page: the records with a key, or a text in their payload.

A record can be in a log, or in the transaction journal, where it is *staged* until its transaction
is decided. So one search runs four of the built-in queries: for keys and for payloads, in both
places. A staged record that has also reached a log (``in_log``) is reported only there.

The hits are sorted into sections: ordinary logs, *orphans* (topic directories that the broker's
manifest does not declare), the journal, and the internal offsets topic. The first hits of each
section then get their payload, which ``reader`` reads from the log directory. A hit in a log also
gets the outcome of its transaction, and the groups that have committed past it.

A database that was built from only a part of a log directory lacks some tables.
``read_if_available`` returns ``None`` if a query reads one of them.
"""

import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Final

from cursus.layout import INTERNAL_TOPIC
from inspect_db.db.record_reader import EvidenceReader, SqlConnection
from inspect_db.pages import (
    LIST_LIMIT,
    JsonObject,
    decode_stored,
    fetch_all,
    fetch_one,
    is_manifest_missing,
    read_if_available,
)
from inspect_db.pages.records import group_starts, payloads, staged_records
from inspect_db.schema import expand
from inspect_db.schema.coverage import why_no_staged_records
from inspect_db.sql import search as searching
from inspect_db.sql.catalogue import QueryError, named_queries
from inspect_db.sql.notes import query_checks
from inspect_db.sql.notes.causes import notes_on_losses, notes_on_unread_folders
from inspect_db.sql.notes.table_limits import IncompleteNote
from inspect_db.values import to_sql_name, to_sql_number

#: Each query stops after this many rows.
MAX_HITS: Final = 1000
#: A hit lists at most this many groups that have passed it, and as many that have not.
_MAX_GROUPS: Final = 10
_JOURNAL_QUERY: Final = "journal_records"
#: Each query, its parameter, and its share of the time that is left. The quick ones come first.
_QUERIES: Final = (
    (_JOURNAL_QUERY, "key", 0.2),
    (_JOURNAL_QUERY, "text", 0.3),
    ("records_of_key", "key", 0.5),
    ("payload_search", "text", 1.0),
)
#: A user who may not view these tables gets the page without the notes on lost records.
_NOTE_TABLES: Final = ("damage", "offset_losses", "journal_frames")
#: The tables that show what is lost, or what a group has missed. The page can do without them.
LOSS_TABLES: Final = (*_NOTE_TABLES, *group_starts.TABLES)
_SECTIONS: Final = ("logs", "orphans", "journal", "internal")
#: Data that no search covers. The page lists it.
_NOT_SEARCHED: Final = ("aggregate_snapshots", "metadata", "event_type")
_RECORD: Final = """
select file_id, length, key, payload, payload_bytes, transactional_id, transaction_marker,
       appended_at
from records where file_id = (select file_id from files where path = ?) and position = ?
"""
_OUTCOME: Final = """
select t.outcome from records as r
cross join transaction_partitions as t using (transactional_id, producer_epoch, topic, partition)
where (r.file_id, r.position) = (?, ?) and r.record_offset between t.first_offset and t.last_offset
"""
#: The offsets that the group ``p`` may have skipped at the start of its current life.
_SKIPPED: Final = expand("""(
    select max(possibly_skipped) from offset_losses as l
    where (l.group_name, l.topic, l.partition) = (p.group_name, p.topic, p.partition)
      and l.epoch_after = (
        select @life(g.group_name, g.epoch) from consumer_groups as g
        where group_name = p.group_name
      )
)""")


@dataclass
class _Results:
    """What the queries have found so far."""

    #: The hits of each section by their location, because two queries can find the same record.
    hits: dict[str, dict[tuple[object, ...], JsonObject]]
    orphans: set[str]
    notes: list[str] = field(default_factory=list)
    complete: bool = True

    def mark_incomplete(self, *reasons: str) -> None:
        self.notes += reasons
        self.complete = False

    def add(self, query: str, parameter: str, result: searching.SearchResult) -> None:
        """Add the notes and hits of one query."""
        # ``gaps`` are those notes that say what was not searched.
        scope = _describe_scope(query, parameter)
        self.notes += [f"{scope}: {note}" if note in result.gaps else note for note in result.notes]
        if result.stopped or result.gaps:
            self.complete = False
        for hit in _decode_rows(result):
            if query == _JOURNAL_QUERY and hit["in_log"]:
                continue
            section = "journal" if query == _JOURNAL_QUERY else _section_of(hit, self.orphans)
            # ``item`` is the index of a record within one entry of the journal.
            location = (hit.get("path"), hit["position"], hit.get("item"))
            merged = self.hits[section].setdefault(location, hit | {"matches": []})
            merged["matches"].append(parameter)


def search_records(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    text: str,
    seconds: float,
    *,
    viewable: Collection[str] = LOSS_TABLES,
) -> JsonObject:
    """Return the first hits of each section. The queries end after about ``seconds`` in total.

    ``complete`` is false if some keys or payloads were not searched, and ``notes`` says which.
    ``viewable`` has those of :data:`LOSS_TABLES` that may be read.
    """
    note_losses = set(_NOTE_TABLES).issubset(viewable)
    deadline = time.monotonic() + seconds
    results = _Results({section: {} for section in _SECTIONS}, _find_orphans(connection))
    if text:
        _run_queries(connection, reader, text, deadline, results)
        if unread_folders := read_if_available(lambda: notes_on_unread_folders(connection)):
            results.mark_incomplete(*unread_folders)
        if note_losses:
            results.notes += _list_loss_notes(connection)
    list_groups = cache(partial(_list_groups, connection, note_losses))
    document: JsonObject = {
        "search": text,
        "complete": results.complete,
        "notes": list(dict.fromkeys(results.notes)),
    }
    for section, section_hits in results.hits.items():
        shown = list(section_hits.values())[:LIST_LIMIT]
        document[f"{section}_total"] = len(section_hits)
        document[section] = (
            _describe_journal_hits(connection, reader, shown)
            if section == "journal"
            else _describe_log_hits(connection, reader, shown, list_groups)
        )
    if set(group_starts.TABLES).issubset(viewable):
        hits = document["logs"] + document["orphans"]
        read_if_available(lambda: group_starts.add_starts(connection, hits))
    return document | {"has_evidence": reader is not None, "not_searched": _NOT_SEARCHED}


def _run_queries(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    text: str,
    deadline: float,
    results: _Results,
) -> None:
    """Add the hits of each query to ``results``. A query that cannot run adds a note instead."""
    journal_problem = why_no_staged_records(connection)
    if journal_problem:
        results.mark_incomplete(journal_problem)
    for query, parameter, time_share in _QUERIES:
        if journal_problem and query == _JOURNAL_QUERY:
            continue
        try:
            result = searching.run_search(
                connection,
                reader,
                named_queries()[query],
                {parameter: text},
                max_rows=MAX_HITS,
                seconds=(deadline - time.monotonic()) * time_share,
                escaped=True,  # the text can have the backslash escapes that our pages print
                row_filter="not in_log" if query == _JOURNAL_QUERY else "true",
                accepts_cut_payloads=True,  # this page also finds keys, and lists its gaps
            )
        except QueryError as error:
            scope = _describe_scope(query, parameter)
            results.mark_incomplete(f"{scope} were not searched. {error}")
        else:
            results.add(query, parameter, result)


def _describe_scope(query: str, parameter: str) -> str:
    what = "Keys" if parameter == "key" else "Payloads"
    where = "journal" if query == _JOURNAL_QUERY else "logs"
    return f"{what} in the {where}"


def _list_loss_notes(connection: SqlConnection) -> Iterator[str]:
    """Warn of lost data in the logs and the journal, which no search can find."""
    yield from notes_on_losses(connection)
    for query in ("payload_search", _JOURNAL_QUERY):
        # The page has a section for the hits in orphans, so it needs no note on them.
        notes = query_checks.notes_on_missing_rows(connection, query, {})
        yield from (note for note in notes if isinstance(note, IncompleteNote))


def _decode_rows(result: searching.SearchResult) -> Iterator[JsonObject]:
    for row in result.rows:
        yield {
            key: decode_stored(key, value) for key, value in zip(result.columns, row, strict=True)
        }


def _find_orphans(connection: SqlConnection) -> set[str]:
    if is_manifest_missing(connection):
        return set()
    topics = read_if_available(
        lambda: fetch_all(connection, "select topic from topics where declared = 0")
    )
    return {item["topic"] for item in topics or ()}


def _section_of(hit: JsonObject, orphans: set[str]) -> str:
    if hit["topic"] == INTERNAL_TOPIC:
        return "internal"
    return "orphans" if hit["topic"] in orphans else "logs"


def _describe_journal_hits(
    connection: SqlConnection, reader: EvidenceReader | None, hits: list[JsonObject]
) -> list[JsonObject]:
    sql = f"select {staged_records.COLUMNS} from staged_records where (position, item) = (?, ?)"
    records = [
        hit | (fetch_one(connection, sql, (hit["position"], hit["item"])) or {}) for hit in hits
    ]
    return staged_records.with_payloads(connection, reader, records)


def _describe_log_hits(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    hits: list[JsonObject],
    list_groups: Callable[[str, int], list[JsonObject] | None],
) -> list[JsonObject]:
    """Add each hit's key, payload and transaction outcome, and the progress of the groups."""
    for hit in hits:
        hit |= fetch_one(connection, _RECORD, (to_sql_name(hit["path"]), hit["position"])) or {}
        hit["outcome"] = read_if_available(partial(_find_outcome, connection, hit))
        hit["groups"] = _split_by_progress(
            list_groups(hit["topic"], hit["partition"]), hit["record_offset"]
        )
    return payloads.with_payloads(connection, reader, hits)


def _find_outcome(connection: SqlConnection, hit: JsonObject) -> str | None:
    """Return the outcome of the transaction of a record, if it has one."""
    row = fetch_one(connection, _OUTCOME, (hit["file_id"], hit["position"]))
    return row["outcome"] if row else None


def _list_groups(
    connection: SqlConnection, with_losses: bool, topic: str, partition: int
) -> list[JsonObject] | None:
    """The groups of a partition, including those of older releases, or ``None`` if unknown."""
    source = "where topic = ?1 and partition = ?2"
    return read_if_available(
        lambda: fetch_all(
            connection,
            "select group_name, committed_offset, 0 as historical, "
            f"{_SKIPPED if with_losses else 'null'} as possibly_skipped "
            f"from group_partitions as p {source} union all "
            f"select group_name, committed_offset, 1, null from historical_offsets {source} "
            "order by historical, group_name",
            (to_sql_name(topic), to_sql_number(partition)),
        )
    )


def _split_by_progress(groups: list[JsonObject] | None, offset: int | None) -> JsonObject | None:
    """Split groups by whether they have committed past ``offset``. Return ``None`` if unknown."""
    if groups is None or offset is None:
        return None
    passed = [group for group in groups if (group["committed_offset"] or 0) > offset]
    waiting = [group for group in groups if (group["committed_offset"] or 0) <= offset]
    return {
        "passed": [dict(group) for group in passed[:_MAX_GROUPS]],
        "passed_total": len(passed),
        "not_passed": waiting[:_MAX_GROUPS],
        "not_passed_total": len(waiting),
    }
