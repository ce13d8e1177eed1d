"""Implement ``inspect-db watch``: update a database repeatedly, and print what has changed.

Each round lists the directory. It updates the database only if the size, times or another attribute
of a file has changed, or the backups of ``--history`` have. It prints a line only if the content
of the database has changed. If files change during an update, the next round updates it again.

The *verdict* says whether a broker would start, and a *finding* is one observation of that check. A
*stamp* is the file metadata that shows a change.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

import apsw

from cursus.catalogue import Trait, codes_with
from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity
from cursus.evidence.detect import require_log_directory
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.formats import timestamps
from cursus.replay.release import WRITER
from cursus.replay.verdict_text import ERASES
from inspect_db.check.judgement import read_headline, read_release
from inspect_db.db.database import DatabaseFileError, open_database
from inspect_db.load import BuildError, BuildOptions, build
from inspect_db.load.backup_history.backups import list_backups
from inspect_db.load.tables.files import change_stamp
from inspect_db.sql.backup_history import summarize_history
from inspect_db.values import from_name

#: Maximum number of findings or topics to list. The others are only counted.
MAX_LISTED: Final = 3


@dataclass(frozen=True, slots=True)
class State:
    """The values of a database that are compared after each update."""

    verdict: str = ""
    records: Counter[str] = field(default_factory=Counter)
    files: frozenset[str] = frozenset()
    findings: Counter[str] = field(default_factory=Counter)


def read_state(path: str) -> State:
    """The state of the database at ``path``."""
    with closing(open_database(path)) as connection:
        rows = connection.execute("select verdict from build").fetchall()
        records = connection.execute(
            "select topic, sum(records) from segments group by topic"
        ).fetchall()
        files = connection.execute("select path from files where type <> 'directory'").fetchall()
        findings = connection.execute(
            "select code, path, position from findings where severity <> 'info'"
        ).fetchall()
        verdict = str(rows[0][0])
        if read_release(connection).is_judged_by_writer:
            verdict = f"{verdict} for {WRITER}"
            if (title := read_headline(connection)[0]) == ERASES[0]:
                verdict += f": {title}"
    return State(
        verdict,
        Counter(
            {safe_text(from_name(cast(Any, topic))): int(str(count)) for topic, count in records}
        ),
        frozenset(from_name(cast(Any, row[0])) for row in files),
        Counter(
            _describe_finding(str(code), from_name(cast(Any, file)), cast(Any, position))
            for code, file, position in findings
            if code not in codes_with(Trait.TRANSIENT, Trait.BY_CLOCK)
        ),
    )


def _describe_finding(code: str, path: str, position: int | None) -> str:
    shown = safe_text(path)
    return f"{code} at {shown}" + ("" if position is None else f":{position}")


def describe_changes(before: State, after: State) -> Iterator[str]:
    """Describe the differences between two states, line by line."""
    if before.verdict != after.verdict:
        yield f"verdict: {before.verdict} → {after.verdict}"
    new, gone = after.findings - before.findings, before.findings - after.findings
    for label, findings in (("found", new), ("gone", gone)):
        names = sorted(findings)
        for name in names[:MAX_LISTED]:
            yield f"{label}: {name}"
        if len(names) > MAX_LISTED:
            yield f"{label}: {len(names) - MAX_LISTED} more findings"
    changes = [
        (topic, after.records[topic] - before.records[topic])
        for topic in sorted({*before.records, *after.records})
    ]
    changes = [(topic, count) for topic, count in changes if count]
    if changes:
        shown = ", ".join(f"{topic} {count:+,}" for topic, count in changes[:MAX_LISTED])
        more = f" and {len(changes) - MAX_LISTED} more topics" if len(changes) > MAX_LISTED else ""
        yield f"records: {shown}{more}"
    added, removed = len(after.files - before.files), len(before.files - after.files)
    if added or removed:
        yield f"files: +{added:,} −{removed:,}"


def watch(
    log_dir: str,
    database: str,
    options: BuildOptions,
    print_line: Callable[[str], None],
    wait: Callable[[], None],
) -> None:
    """Watch a log directory until ``wait`` raises an exception.

    ``print_line`` is called with each line of output, and ``wait`` after each round. Raises
    :class:`BuildError` if the first round fails.
    """
    state: State | None = None
    last_stamps: object = None
    last_error = ""
    last_notes: tuple[str, ...] = ()
    while True:
        try:
            stamps = _read_stamps(log_dir), list_backups(options.history)
            if stamps != last_stamps or last_error:
                require_log_directory(log_dir)  # a build would also accept a topic folder
                now = timestamps.from_unix_ns(time.time_ns())
                result = build(log_dir, database, replace(options, as_of=now, update=True))
                for note in result.notes:
                    # A backup that is left out has the same warning in every round.
                    if result.kept or note not in last_notes:
                        print_line(safe_text(note))
                last_notes = result.notes
                after = read_state(database)
                if state is None:
                    count = sum(after.records.values())
                    print_line(f"verdict: {after.verdict}; {format_quantity(count, 'record')}")
                    with closing(open_database(database)) as connection:
                        if history := summarize_history(connection):
                            print_line(history.describe())
                else:
                    for line in describe_changes(state, after):
                        print_line(line)
                state = after
                # If files changed during the build, build again even if nothing has changed since.
                last_stamps = None if result.changed else stamps
                last_error = ""
        except (BuildError, LogDirectoryError, DatabaseFileError, apsw.Error) as error:
            if state is None:
                raise BuildError(str(error)) from None
            if str(error) != last_error:
                last_error = str(error)
                print_line(f"trouble: {safe_text(last_error)}")
        wait()


def _read_stamps(log_dir: str) -> object:
    with LogDirectory.at(log_dir) as evidence:
        return [(entry.path, change_stamp(entry)) for entry in evidence.entries], evidence.in_use
