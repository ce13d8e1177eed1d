"""Write the SQL for the filters of a topic's list of records, and the statement behind that list.

The list evaluates the same conditions as the statement, so both have the same rows. Values are
literals, so that the statement can be copied to any client as it is.

In the statement, ``content`` is the payload as text or as a blob, ``payload`` is always text, and
``json`` is null unless the payload is JSON.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from textwrap import indent
from typing import Final

from cursus.console.display import unescape_text
from inspect_db.pages.pagination import ParameterError
from inspect_db.pages.topic_records.topic_log import TopicLog
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.scope import LISTED
from inspect_db.values import SqlName, SqlNumber, name_bytes, to_sql_name

NOT_JSON: Final = "not_json"
_COLUMNS: Final = ("partition", "record_offset", "key", "producer", "payload_bytes")
#: Older versions of SQLite find a field by its path only if the payload spells the name without
#: escapes. No usual JSON encoder escapes these characters.
_PLAIN_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_MAX_ALIAS_LENGTH: Final = 60
_IS_WHOLE: Final = "length(cast(content as blob)) = payload_bytes"
#: SQLite's JSON functions stop at NUL, so they would accept whatever follows it.
_DECODED: Final = f"""\
cast(content as text) as payload,
iif(json_valid(cast(content as text))
    and not instr(cast(content as blob), x'00')
    and {_IS_WHOLE},
    cast(content as text), null) as json"""


@dataclass(frozen=True, slots=True)
class RecordFilter:
    """Which records to list, and which ``fields`` of their payloads.

    ``shape`` is empty, ``not_json``, ``has:FIELD`` or ``lacks:FIELD``. Any other value raises
    :class:`ParameterError`.
    """

    key: SqlName | None = None
    producer: SqlName | None = None
    text: SqlName | None = None
    shape: str = ""
    fields: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.shape not in {"", NOT_JSON} and not self.shape.startswith(("has:", "lacks:")):
            raise ParameterError(f"shape must be one of these: {NOT_JSON}, has:FIELD, lacks:FIELD")

    def list_row_conditions(self) -> list[str]:
        """The conditions that need no payload."""
        values = {"key": self.key, "producer": self.producer}
        return [f"{name} = {_quote(value)}" for name, value in values.items() if value is not None]

    def list_payload_conditions(self) -> list[str]:
        """The conditions on ``content``, ``payload`` and ``json``."""
        conditions = []
        test, _, name = self.shape.partition(":")
        if test == "has":
            conditions.append(f"{_select_field(name, 'type')} is not null")
        elif test:
            missing = "json" if test == NOT_JSON else _select_field(name, "type")
            conditions += [f"{missing} is null", _IS_WHOLE]
        if self.text is not None:
            conditions.append(_match_text(self.text))
        return conditions

    @property
    def required_text(self) -> SqlName | None:
        """A text that every matching payload contains, with or without the escapes of JSON."""
        test, _, name = self.shape.partition(":")
        return self.text or (name if test == "has" and _PLAIN_NAME.fullmatch(name) else None)

    def write_payload_test(self) -> str:
        """A statement that has a row if a payload and its full size, as parameters, match."""
        return (
            f"select 1 from (select *, {_DECODED} from (select ? as content, ? as payload_bytes)) "
            f"as decoded where {' and '.join(self.list_payload_conditions())}"
        )


def write_statement(log: TopicLog, wanted: RecordFilter) -> str:
    """The statement that returns all records of the list, with its fields as columns."""
    content, reads_files = _select_content(log)
    columns = [
        ", ".join(_COLUMNS),
        *(
            f"{_select_field(name, 'value')} as {_name_column(name, number)}"
            for number, name in enumerate(wanted.fields, 1)
        ),
        "coalesce(json, content) as payload",
    ]
    conditions = wanted.list_payload_conditions()
    lines = [
        f"with {LISTED} as (",
        f"    select {', '.join(_COLUMNS)},",
        f"        {content} as content",
        indent(_write_source(log, wanted.list_row_conditions()), "    "),
        *(["    limit -1 offset 0 -- makes SQLite read each payload only once"] * reads_files),
        "),",
        "decoded as (",
        "    select *,",
        indent(_DECODED, " " * 8),
        f"    from {LISTED}",
        ")",
        "select",
        indent(",\n".join(columns), "    "),
        "from decoded",
        *([_write_where(conditions)] if conditions else []),
    ]
    return "\n".join(lines)


def write_count_statement(log: TopicLog, columns: str) -> str:
    """The statement that counts the records for each value of ``columns``."""
    return (
        f"select {columns}, count(*) as records, sum(payload_bytes) as payload_bytes\n"
        f"{_write_source(log, [])}\ngroup by {columns}\norder by records desc"
    )


def _write_source(log: TopicLog, conditions: list[str]) -> str:
    place = [f"topic = {_quote(log.topic)}"]
    if log.partition is not None:
        place.append(f"partition = {_quote(log.partition)}")
    return f"from {log.view} as r\n{_write_where([*place, *log.view_conditions, *conditions])}"


def _write_where(conditions: list[str]) -> str:
    return "where " + "\n  and ".join(conditions)


def _select_content(log: TopicLog) -> tuple[str, bool]:
    """The expression for as much of a payload as is known, and whether it reads the log files."""
    if log.reader is not None and not log.has_whole_payloads:
        from_file = "payload(file_id, position, payload_bytes)"
        # Only ``committed_records`` has null in place of a truncated payload.
        prefers_stored = log.stored_bytes and log.is_committed
        return f"coalesce(payload, {from_file})" if prefers_stored else from_file, True
    if not log.is_committed:
        return "iif(payload_bytes, payload, '')", False
    if log.has_whole_payloads or not log.stored_bytes:
        return "payload", False
    prefix = "select payload from records where (file_id, position) = (r.file_id, r.position)"
    return f"coalesce(payload, ({prefix}))", False


def _match_text(text: SqlName) -> str:
    """The condition of the query ``payload_search``, which also finds what JSON has escaped."""
    condition = named_queries()["payload_search"].fragment
    condition = _avoid_escapes(indent(condition, "    "))
    return f"(\n{condition.replace(':text', _quote(text))}\n  )"


def _avoid_escapes(sql: str) -> str:
    """Spell the backslash that begins a string of ``sql`` as ``char(92)``.

    The SQL page takes a string with an escape for a pasted name, and looks for it in all records.
    """
    return re.sub(r"'\\([\w\\]+)'", r"char(92) || '\1'", sql)


def _select_field(name: str, part: str) -> str:
    """The expression for the ``value`` or the ``type`` of a field. It is null if there is none."""
    if _PLAIN_NAME.fullmatch(name) and _can_spell(name):
        return f"{'json_type' if part == 'type' else 'json_extract'}(json, '$.{name}')"
    source = "decoded.json"  # ``json_each`` has a hidden column ``json`` too
    if "\0" in name:  # SQLite would end the name there
        source = _avoid_escapes(rf"replace({source}, '\u0000', '\ufffd')")
        name = name.replace("\0", "\ufffd")
    stored = to_sql_name(name)
    literal = _quote(stored) if isinstance(stored, str) else f"cast({_quote(stored)} as text)"
    return f"(select f.{part} from json_each({source}) as f where f.key = {literal})"


def _name_column(name: str, number: int) -> str:
    if not name or len(name) > _MAX_ALIAS_LENGTH or not _can_spell(name):
        return f"field_{number}"
    if name.lower() in {*_COLUMNS, "content", "payload", "json"}:
        name = f"payload.{name}"
    return '"{}"'.format(name.replace('"', '""'))


def _quote(value: SqlName | SqlNumber) -> str:
    """The SQL literal of a stored value."""
    if isinstance(value, int):
        return str(value)
    if isinstance(value, str) and _can_spell(value):
        return "'{}'".format(value.replace("'", "''"))
    blob = f"x'{name_bytes(value).hex()}'"
    return blob if isinstance(value, bytes) else f"cast({blob} as text)"


def _can_spell(text: str) -> bool:
    """Can this text appear in a statement? Datasette rejects the word pragma, even in a string."""
    return text.isprintable() and unescape_text(text) == text and "pragma" not in text.lower()
