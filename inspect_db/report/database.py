"""Run the statements of a report, and stop those whose results it cannot have."""

import re
from contextlib import closing
from functools import partial
from typing import Final, override

import apsw

from inspect_db.failure import Failure
from inspect_db.opened import Answer, Database
from inspect_db.sources import Source
from inspect_db.sql.session import QueryResult

_MAX_ROWS: Final = 10_000
_MAX_BYTES: Final = 16 << 20
_REFUSAL: Final = "nobody could check this again, because"
_CLOCK: Final = "depends on the clock or the time zone; write a time, or use build.as_of"
#: The functions and tables that give another result in another run.
_UNREPEATABLE: Final = {
    **dict.fromkeys(("random", "randomblob"), "gives another value each time"),
    **dict.fromkeys(("current_date", "current_time", "current_timestamp"), _CLOCK),
    **dict.fromkeys(("sqlite_version", "sqlite_source_id", "pragma_database_list"), "can differ"),
    "way_out": "has steps for one machine and account; `inspect-db verdict` prints them",
}
#: This command in a note on a restore has a path of the broker's machine.
_ADVICE: Final = re.compile(r"(?s) To see them, run `inspect-db build .*`\.")


class ReportDatabase(Database):
    """Refuses a result that is too large, or that depends on the clock, chance or the machine."""

    def __init__(self, path: str, evidence: Source) -> None:
        super().__init__(path, evidence)
        self._plain = self._resources.enter_context(closing(apsw.Connection(":memory:")))
        self._connection.authorizer = _authorize
        for name in ("date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff"):
            function = partial(self._call_time_function, name)
            self._connection.create_scalar_function(name, function, deterministic=True)

    def _call_time_function(self, name: str, *values: apsw.SQLiteValue) -> apsw.SQLiteValue:
        """Only the values show whether a call reads the clock. A missing time means now."""
        time, *modifiers = values[name == "strftime" :] or ["now"]
        if any(map(_reads_clock, (time, *modifiers))) or str(time).lower().startswith("subsec"):
            raise Failure(f"{_REFUSAL} this call of {name}() {_CLOCK}")
        sql = f"select {name}({', '.join('?' * len(values))})"
        return self._plain.execute(sql, values).fetchall()[0][0]

    @override
    def _fetch(self, result: QueryResult) -> Answer:
        rows, size = [], 0
        for row in result.rows:
            rows.append(row)
            size += sum(len(it) for it in row if isinstance(it, str | bytes))
            if len(rows) > _MAX_ROWS or size > _MAX_BYTES:
                raise Failure(
                    f"a result in a report can have at most {_MAX_ROWS:,} rows and "
                    f"{_MAX_BYTES >> 20} MiB; select fewer rows, or count them"
                )
        return Answer(result.columns, rows, tuple(_ADVICE.sub("", it) for it in result.notes))


def _reads_clock(value: object) -> bool:
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    return text.partition("\0")[0].lower() in {"now", "localtime", "utc"}


def _authorize(action: int, table: str | None, function: str | None, *_: object) -> int:
    name = {apsw.SQLITE_READ: table, apsw.SQLITE_FUNCTION: function}.get(action) or ""
    if cause := _UNREPEATABLE.get(name.lower()):
        raise Failure(f"{_REFUSAL} {name} {cause}")
    return apsw.SQLITE_DENY if action == apsw.SQLITE_ATTACH else apsw.SQLITE_OK
