"""Say when a statement reads payloads or records that the build left out, or has cut."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.formats.record import MAX_RECORD_BYTES
from cursus.layout import INTERNAL_TOPIC
from inspect_db.db.record_reader import DEFAULT_LIMIT
from inspect_db.schema import RECORD_VIEWS, SqlConnection
from inspect_db.sql.catalogue import NamedQuery, Table
from inspect_db.sql.functions import FUNCTIONS
from inspect_db.sql.lexer import has_star, tables_of, tokens_of, words_of
from inspect_db.sql.scope import Scope
from inspect_db.values import SqlValue

#: The largest value of ``--payload-bytes``.
MAX_STORED_PAYLOAD_BYTES: Final = 1 << 20
#: A statement can be much cheaper than a count of all records, so its note counts only this many.
_MAX_COUNTED: Final = 10_000
_NO_LIMIT: Final = -1
#: One row for each payload of more than ``:size`` bytes in ``:topic``, unless that is ``:omitted``.
_LONG_PAYLOADS: Final = """
select 1 from "{0}".segments as s cross join "{0}"._record_rows as r using (file_id)
where s.largest_record > :size and s.topic is not :omitted and r.payload_bytes > :size
  and (:topic is null or s.topic = :topic)
"""
#: The table of the records that transactions hold in the transaction journal.
_STAGED: Final = "staged_records"
_LONG_STAGED_PAYLOADS: Final = """
select 1 from "{0}".staged_records where payload_bytes > :size and coalesce(topic = :topic, true)
"""
_SNAPSHOTS: Final = "aggregate_snapshots"
_LONG_SNAPSHOTS: Final = """
select 1 from aggregate_snapshots where payload_bytes > :size and coalesce(topic = :topic, true)
"""
_WITH_PAYLOADS: Final = frozenset((*RECORD_VIEWS, _STAGED))
#: With these words, a statement reads from the log directory what the database lacks of a payload.
_READS_WHOLE_PAYLOAD: Final = "payload ( file_id , position , payload_bytes )"
#: With these words of the query ``payload_search``, a statement also finds what JSON has escaped.
_DECODES_ESCAPES: Final = "instr ( json_extract ( string , '$' ) ,"
#: Words that end a comparison.
_COMPARISON_ENDS: Final = frozenset(
    ("and", "or", "from", "where", "then", "group", "order", "limit")
)


def note_on_search(connection: SqlConnection, table: str, condition: str) -> str | None:
    """The note on truncated payloads, for a search that has the database but not the log files.

    Only the rows that meet the SQL ``condition`` count.
    """
    return _note_on_payloads(connection, "main", table, is_search=True, condition=condition)


def notes_on_escapes(sql: str, values: Mapping[str, object]) -> tuple[str, ...]:
    """The note on a statement that looks in payloads for letters which JSON can escape."""
    words, tokens = words_of(sql), [token[0] for token in tokens_of(sql)]
    if not any(table in _WITH_PAYLOADS for _, table in tables_of(words)):
        return ()
    if _DECODES_ESCAPES in " ".join(words):
        return ()
    for index in (index for index, word in enumerate(words) if word == "payload"):
        # The column can be inside a function, and the pattern can consist of several parts.
        following = tokens[index + 1 : index + 16]
        comparison = list(takewhile(lambda token: token.lower() not in _COMPARISON_ENDS, following))
        in_instr = "instr" in words[max(index - 6, 0) : index]
        if in_instr or {"like", "glob"} & {*map(str.lower, comparison)}:
            texts = (values.get(token[1:]) if token[0] in ":@$" else token for token in comparison)
            if any(isinstance(text, str) and not text.isascii() for text in texts):
                return (
                    "JSON can store such letters as escapes. The query payload_search finds both.",
                )
    return ()


def notes_on_payload_column(connection: SqlConnection, table: str, scope: Scope) -> tuple[str, ...]:
    """The note that ``select payload`` would get, for a table that is read by its name."""
    words = ["payload", "from", table] if table in _WITH_PAYLOADS else []
    return tuple(notes_on_records(connection, words, set(), scope))


def reads_payloads(query: NamedQuery | Table | str) -> bool:
    """Does the result depend on the payloads in the database, even with the files at hand?"""
    if isinstance(query, NamedQuery):
        return False
    words = words_of(query.sql(()) if isinstance(query, Table) else query)
    views = any(table in _WITH_PAYLOADS for _, table in tables_of(words))
    return views and (_mentions_payload(words) or has_star(words))


def _mentions_payload(words: Sequence[str]) -> bool:
    return any(word == "payload" and following != "(" for word, following in pairwise([*words, ""]))


def notes_on_records(
    connection: SqlConnection, words: list[str], attached: set[str], scope: Scope
) -> Iterator[str]:
    """Yield a note if a statement reads records or payloads that are missing or truncated."""
    notes = []
    for schema, table in tables_of(words):
        if schema != "main" and schema not in attached:
            continue
        note = None
        if table in _WITH_PAYLOADS:
            note = _note_on_view(connection, schema, table, words, scope.topic)
        elif table == "appends":  # which has no payloads, whatever the words are
            note = _note_on_view(connection, schema, table, (), scope.topic)
        elif table == "consumer_records" and _mentions_payload(words):
            note = (
                "consumer_records has only the beginning of a payload, and only if the record is "
                "faulty. To search payloads, use the view records."
            )
        if note:
            notes.append(note if schema == "main" else f"{schema}: {note}")
    yield from dict.fromkeys(notes)  # two views can have the same note
    yield from _notes_on_functions(connection, words, scope)


def _notes_on_functions(connection: SqlConnection, words: list[str], scope: Scope) -> Iterator[str]:
    """Yield a note if ``payload()`` or a similar function gives null, or truncates its result."""
    tables = {table for _, table in tables_of(words)}
    called = {word for word, following in pairwise(words) if word in FUNCTIONS and following == "("}
    if tables == {_SNAPSHOTS} and called - {"payload"}:
        yield "record_json() and record_hex() are null for a snapshot. Use payload() instead."
    if tables and tables <= {_STAGED, "journal_frames"} and called:
        yield (
            "payload() and similar functions are null for the transaction journal. Use the column "
            "payload of staged_records, or the query journal_records."
        )
    sources = [_LONG_SNAPSHOTS] if _SNAPSHOTS in tables else []
    if tables != {_SNAPSHOTS}:
        sources.append(_LONG_PAYLOADS.format("main"))
    if _reads_with_default_limit(words) and (
        count_text := _describe_long_payloads(
            connection,
            " union all ".join(sources),
            size=DEFAULT_LIMIT,
            topic=scope.topic,
            omitted_topic=None,
            count_limit=_MAX_COUNTED,
        )
    ):
        yield (
            f"the log directory has {count_text} of more than {DEFAULT_LIMIT:,} bytes. "
            "payload() and similar functions truncate these, "
            "unless a third argument sets a higher limit."
        )


def _reads_with_default_limit(words: Sequence[str]) -> bool:
    """Is ``payload()`` or a similar function called without its third argument, the limit?"""
    for index, word in enumerate(words):
        if word in FUNCTIONS:
            call = list(takewhile(lambda token: token != ")", words[index + 1 : index + 16]))
            if call[:1] == ["("] and call.count(",") < 2:
                return True
    return False


def _note_on_view(
    connection: SqlConnection, schema: str, view: str, words: Sequence[str], topic: SqlValue
) -> str | None:
    """Return the note on a view of records, if the build left out records or payloads."""
    built = connection.execute(f'select records, payload_bytes from "{schema}".build')
    ((records, stored_bytes),) = built.fetchall()
    if records != "all":
        return (
            f"the database was built with --records {records}, so records are missing. Build it "
            "again with --records all."
        )
    if _READS_WHOLE_PAYLOAD in " ".join(words):
        return None
    # If no payloads are stored, `select *` needs no note: the column is obviously empty.
    if _mentions_payload(words) or (stored_bytes and has_star(words)):
        return _note_on_payloads(connection, schema, view, is_search=False, topic=topic)
    return None


def _note_on_payloads(
    connection: SqlConnection,
    schema: str,
    view: str,
    *,
    is_search: bool,
    topic: SqlValue = None,
    condition: str = "true",
) -> str | None:
    """Return the note on payloads that the database has only in part, or ``None``.

    A search gets an exact count of them. For a statement, counting stops at a limit.
    """
    ((stored_bytes,),) = connection.execute(
        f'select payload_bytes from "{schema}".build'
    ).fetchall()
    # This view shows null instead of a truncated payload, and omits the internal topic.
    whole_or_null = view == "committed_records"
    sql = f"{_LONG_STAGED_PAYLOADS if view == _STAGED else _LONG_PAYLOADS} and {condition}"
    count_text = _describe_long_payloads(
        connection,
        sql.format(schema),
        size=stored_bytes,
        topic=topic,
        omitted_topic=INTERNAL_TOPIC if whole_or_null else None,
        count_limit=_NO_LIMIT if is_search else _MAX_COUNTED,
    )
    if not count_text:
        return None
    if is_search:
        advice = "To search the files instead, add --evidence LOG_DIR."
    elif stored_bytes < MAX_STORED_PAYLOAD_BYTES:
        advice = f"Build it again with --payload-bytes {MAX_STORED_PAYLOAD_BYTES}."
    elif view == _STAGED:
        advice = "`inspect-db dump` prints the whole journal."
    else:
        advice = f"With --evidence, use payload(file_id, position, {MAX_RECORD_BYTES})."
    size = format_quantity(stored_bytes, "byte")
    if not stored_bytes:
        return f"payloads are null, because the database does not contain them. {advice}"
    if whole_or_null:
        return (
            f"payloads of more than {size} are null, because the database does not contain them. "
            f"This affects {count_text}. {advice}"
        )
    verb = "searched" if is_search else "read"
    return (
        f"{count_text} could not be {verb} in full, because the database has only the first "
        f"{size} of each. {advice}"
    )


def _describe_long_payloads(
    connection: SqlConnection,
    sql: str,
    size: int,
    topic: SqlValue,
    omitted_topic: str | None,
    count_limit: int,
) -> str:
    """The number of payloads above ``size`` in words, or an empty text if there are none."""
    values = {"size": size, "topic": topic, "omitted": omitted_topic, "most": count_limit}
    ((count,),) = connection.execute(f"select count(*) from ({sql} limit :most)", values).fetchall()
    if not count:
        return ""
    text = format_quantity(count, "payload")
    return f"at least {text}" if count == count_limit else text
