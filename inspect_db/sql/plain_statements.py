"""Write a named query as plain SQL, which gives its rows without the conversions of our code.

The statement in ``queries/`` needs the stored form of each parameter. A statement that leaves the
program therefore has those forms as literals, or converts its parameters itself.
"""

from collections.abc import Mapping
from functools import cache

from inspect_db.sql.catalogue import NamedQuery, Parameter
from inspect_db.sql.literals import avoid_escapes, quote_value
from inspect_db.syntax.lexer import tokens_of
from inspect_db.values import SqlValue


def fill_statement(query: NamedQuery, values: Mapping[str, SqlValue]) -> str:
    """The statement of one run, with its stored ``values`` as literals. "Edit SQL" opens it."""
    literals = {f":{name}": f"{quote_value(value)} /* {name} */" for name, value in values.items()}
    return _replace_tokens(avoid_escapes(query.sql), literals)


@cache  # Datasette asks for all queries many times in one request
def form_sql(query: NamedQuery) -> str:
    """The statement for parameters that are typed as text. An empty text is an omitted one."""
    return _replace_tokens(query.sql, {f":{it.name}": _convert(it) for it in query.parameters})


def _convert(parameter: Parameter) -> str:
    value = f"nullif(:{parameter.name}, '')"
    match parameter.kind:
        case "integer":
            return f"coalesce(cast({value} as integer), {parameter.default or 'null'})"
        case "time":
            return _convert_time(parameter)
        case _:
            return value


def _convert_time(parameter: Parameter) -> str:
    """SQL with the meaning of :mod:`inspect_db.user_times`, for the forms that SQLite can read."""
    value = f":{parameter.name}"
    converted = f"strftime('%Y-%m-%dT%H:%M:%f000000Z', {value})"
    if parameter.is_end_of_period:
        rest = (
            f"case when length({value}) = 10 then 86399.999 when instr({value}, '.') then 0 "
            f"when substr({value}, 17, 1) = ':' then 0.999 else 59.999 end"
        )
        converted = f"strftime('%Y-%m-%dT%H:%M:%f999999Z', {value}, {rest} || ' seconds')"
    # Null would mean "no limit". A wrong JSON path is the only way for a select to name an error.
    refusal = f"json_extract(0, '{parameter.name} needs a time like 2026-09-15T12:00:00Z')"
    return (
        f"case when ifnull({value}, '') = '' then null "
        f"when {value} glob '????-??-??T??:??:??.?????????Z' then {value} "
        f"when {value} glob '????-??-??*' and date({value}) is not null then {converted} "
        f"else {refusal} end"
    )


def _replace_tokens(sql: str, replacements: Mapping[str, str]) -> str:
    """Replace whole tokens, so that comments and strings stay as they are."""
    for token in reversed(list(tokens_of(sql))):
        if token[0] in replacements:
            sql = sql[: token.start()] + replacements[token[0]] + sql[token.end() :]
    return sql
