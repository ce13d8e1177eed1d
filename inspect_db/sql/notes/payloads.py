"""Say when a search in payloads can miss records, or the build has left records out."""

from collections.abc import Iterator, Mapping
from itertools import takewhile
from typing import Final

from cursus.console.terminal import format_quantity
from inspect_db.schema import RECORD_VIEWS, SqlConnection
from inspect_db.syntax.lexer import tokens_of, words_of
from inspect_db.syntax.structure import tables_of

#: For each table that is searched, its payloads of more than ``:size`` bytes.
_LONG_PAYLOADS: Final = {
    "records": "segments as s cross join _record_rows as r using (file_id) "
    "where s.largest_record > :size and r.payload_bytes > :size",
    "staged_records": "staged_records where payload_bytes > :size",
}
_WITH_PAYLOADS: Final = frozenset((*RECORD_VIEWS, "staged_records"))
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
    ((size,),) = connection.execute("select payload_bytes from build").fetchall()
    sql = f"select count(*) from {_LONG_PAYLOADS[table]} and {condition}"
    ((count,),) = connection.execute(sql, {"size": size}).fetchall()
    if not count:
        return None
    stored = f"only the first {format_quantity(size, 'byte')} of each" if size else "no payloads"
    return (
        f"{format_quantity(count, 'payload')} could not be searched in full, because the database "
        f"has {stored}. To search the files instead, add --evidence LOG_DIR."
    )


def notes_on_escapes(sql: str, values: Mapping[str, object]) -> tuple[str, ...]:
    """The note on a statement that looks in payloads for letters which JSON can escape."""
    words, tokens = words_of(sql), [token[0] for token in tokens_of(sql)]
    if not any(table in _WITH_PAYLOADS for _, table in tables_of(sql)):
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


def notes_on_records(connection: SqlConnection, sql: str, attached: set[str]) -> Iterator[str]:
    """Yield a note for each database whose records a statement reads, if the build omitted some."""
    sources = (
        it for it in tables_of(sql) if it[1] in {*_WITH_PAYLOADS, "appends", "passed_records"}
    )
    for schema in dict.fromkeys(it for it, _ in sources if it == "main" or it in attached):
        ((records,),) = connection.execute(f'select records from "{schema}".build').fetchall()
        if records != "all":
            note = (
                f"the database was built with --records {records}, so records are missing. Build "
                "it again with --records all."
            )
            yield note if schema == "main" else f"{schema}: {note}"
