"""``inspect-db shell``: a read-only SQL shell with completion.

:class:`Shell` runs SQL statements and dot commands, such as ``.tables``. Its lines come from a
terminal prompt or from a pipe.
"""

import re
import sys
import unicodedata
from collections.abc import Iterator, Mapping
from typing import Final

import click
lazy from prompt_toolkit import PromptSession
lazy from prompt_toolkit.completion import WordCompleter

from cursus.cli.help_layout import Command
from cursus.console.display import safe_text
from cursus.formats import utf8
from inspect_db.cli.options import (
    PATH,
    attach_option,
    check_history_applies,
    evidence_option,
    history_option,
    parse_parameters,
)
from inspect_db.cli.output import Format, print_lines, print_message, show_list, write_query_result
from inspect_db.cli.queries import describe_query, list_queries
from inspect_db.failure import Failure
lazy from inspect_db.cli.query_source import QuerySource
lazy from inspect_db.schema import schema_objects
lazy from inspect_db.sql import catalogue, functions
lazy from inspect_db.sql.catalogue import QueryError
lazy from inspect_db.sql.script import Splitter, has_only_comments, split_parameters
lazy from inspect_db.sql.session import AnyQuery, run_query
lazy from inspect_db.sql.user_tables import list_user_tables, read_columns

_COMMANDS: Final = {
    ".tables": "List the tables and views.",
    ".schema NAME": "Describe a table or view and its columns.",
    ".queries [NAME]": "List the named queries, or describe one.",
    ".query NAME name=value": "Run a named query, or show a table.",
    ".wide": "Switch between all columns and only those that fit.",
    ".help": "Show this list.",
    "exit": "Leave the shell. Ctrl-D does the same.",
}
_EXIT: Final = {"exit", "quit", ".exit", ".quit"}
_HELP: Final = {"help", ".help", "?"}
_GREETING: Final = (
    "{} is open. It cannot be changed from here.",
    "  .tables lists the tables and views, and .queries lists the named queries.",
    "  A statement ends with a semicolon. Ctrl-C cancels it.",
    "  .help lists all commands, and exit leaves the shell.",
)
_SQL_WORDS: Final = (
    *("select", "from", "where", "group", "by", "order", "limit", "and", "or", "not"),
    *("null", "join", "left", "on", "as"),
)
#: Spaces, dashes and quotes from word processors and web pages. SQLite takes them for letters.
_TYPOGRAPHIC: Final = re.compile("[\u00a0\u2000-\u200b\u2013\u2014\u2018-\u201e\u202f\u3000]")


@click.command("shell", cls=Command)
@click.argument("database", type=PATH)
@attach_option
@evidence_option
@history_option
def command(
    database: str, attached: tuple[str, ...], evidence: str | None, history: tuple[str, ...] = ()
) -> int:
    """Open a read-only SQL shell on a database.

    The Tab key completes tables, columns and queries. `.help` lists the commands
    of the shell. Instead of DATABASE, you can pass a log directory or archive. The
    shell then builds a temporary database.

    \b
    Example:
      inspect-db shell broker.db --evidence /var/lib/cursus

    The exit code is 1 if a statement from a pipe or a file fails, otherwise 0.
    """
    check_history_applies(history, database)
    with QuerySource(database, evidence, parse_parameters(attached), history) as source:
        source.connect()
        shell = Shell(source)
        if not sys.stdin.isatty():
            shell.run(_read_piped_lines())
            return int(shell.failed)
        print_lines(line.format(safe_text(database)) for line in _GREETING)
        shell.run(_read_terminal_lines(shell))
    return 0


class Shell:
    """Runs SQL statements and the commands of the shell."""

    def __init__(self, source: QuerySource) -> None:
        self.splitter = Splitter()
        self.failed = False
        self._source = source
        self._form: Format = "table"

    def run(self, lines: Iterator[str]) -> None:
        """Run all statements and commands in ``lines``. Stop at the line ``exit``."""
        for line in lines:
            word = next(iter(line.split()), "").rstrip(";").lower()
            if self.splitter.pending:
                # The word can be the name of a column, so it stays a part of the statement.
                self._add_line(line)
                if self.splitter.pending and word in _EXIT | _HELP and sys.stdin.isatty():
                    print_message("note: a statement is open. End it with ; or press Ctrl-C.")
            elif word in _EXIT:
                return
            elif word in _HELP:
                self._execute(".help")
            else:
                self._add_line(line)
        if self.splitter.pending:
            self._execute(self.splitter.pending)

    def _add_line(self, line: str) -> None:
        """Add a line, and run each statement or command that ends in it."""
        for piece in self.splitter.add_line(line):
            if not has_only_comments(piece):
                self._execute(piece)

    def _execute(self, text: str) -> None:
        """Run a statement or command. Print one line if it fails."""
        try:
            if text.startswith("."):
                self._run_command(text)
            else:
                self._run_query(text, {})
        except (QueryError, click.UsageError) as error:
            print_message(f"error: {error}{_typography_hint(text)}")
            self.failed = True
        except KeyboardInterrupt:
            if not sys.stdin.isatty():
                raise
            print_message("interrupted")

    def _run_query(self, query: AnyQuery, values: Mapping[str, str]) -> None:
        result = run_query(self._source.connect(query), query, values, entered_as_text=False)
        name = "" if isinstance(query, str) else query.name
        write_query_result(result, self._form, full_table_option=".wide", name=name)

    def _run_command(self, line: str) -> None:
        name, *words = line.split()
        match name, *words:
            case (".tables",):
                ours = [(item.name, item.summary) for item in schema_objects().values()]
                own = list_user_tables(self._source.connect())
                show_list([*ours, *((safe_text(table), "") for table in own)])
            case ".schema", table if table in schema_objects():
                print_lines([schema_objects()[table].comment, ""])
                show_list(schema_objects()[table].columns.items())
            case ".schema", table if found := list_user_tables(self._source.connect()).get(table):
                columns = read_columns(self._source.connect(), *found)
                show_list((safe_text(it), safe_text(kind)) for it, kind in columns.items())
            case (".queries",):
                list_queries()
            case ".queries", query:
                describe_query(catalogue.get(query))
            case ".query", query, *_:
                table_or_query = catalogue.get_query_or_table(query)
                words = split_parameters(line, lambda note: print_message(f"note: {note}"))
                self._run_query(table_or_query, parse_parameters(words))
            case (".wide",):
                self._form = "table" if self._form == "wide" else "wide"
                print_message("all columns" if self._form == "wide" else "only what fits")
            case (".help",):
                show_list(_COMMANDS.items())
            case ".schema", *_:
                raise click.UsageError(".schema needs the name of a table or view; see .tables")
            case _ if name in _COMMANDS:
                raise click.UsageError(f"{name} takes no argument")
            case _:
                raise click.UsageError(f"no command {name}; .help lists the commands")


def completion_words() -> list[str]:
    """The words that the shell completes: tables, views, columns, functions and SQL keywords."""
    words = {*_SQL_WORDS, *(name.partition(" ")[0] for name in _COMMANDS)}
    words |= {f"{name}(" for name in functions.FUNCTIONS}
    for item in schema_objects().values():
        words.add(item.name)
        words.update(item.columns)
    return sorted(words | set(catalogue.named_queries()))


def _typography_hint(text: str) -> str:
    """Return a hint if a failed statement has a typographic quote, dash or space, or else ""."""
    match = _TYPOGRAPHIC.search(re.sub(r"'[^']*'|--[^\n]*", "", text))
    if match is None:
        return ""
    character = f"U+{ord(match[0]):04X} ({unicodedata.name(match[0]).lower()})"
    return f"; replace {character} with the plain ASCII character"


def _read_piped_lines() -> Iterator[str]:
    """Yield the lines of a pipe or a file. Raises :class:`Failure` if they are not text."""
    if not hasattr(sys.stdin, "buffer"):  # a calling program has replaced stdin with text
        yield from (line.rstrip("\n") for line in sys.stdin)
        return
    lines = (line for piece in sys.stdin.buffer for line in piece.splitlines(keepends=True))
    for number, line in enumerate(lines, 1):
        try:
            # A CR alone ends a line too, but it stays, because it can be a part of a literal.
            yield utf8.decode(line).removesuffix("\r\n").removesuffix("\n")
        except ValueError as error:
            raise Failure(f"standard input: line {number}: {error}") from None


def _read_terminal_lines(shell: Shell) -> Iterator[str]:
    """Yield the lines that a person types on the terminal."""
    session: PromptSession[str] = PromptSession(
        completer=WordCompleter(completion_words(), ignore_case=True)
    )
    while True:
        try:
            yield session.prompt("...> " if shell.splitter.pending else "sql> ")
        except KeyboardInterrupt:
            shell.splitter.pending = ""
        except EOFError:
            return
