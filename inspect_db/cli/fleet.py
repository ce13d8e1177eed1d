"""``inspect-db fleet``: check, export and query many brokers or backups at once.

Each source is one task, which runs in a local process or on a Dask cluster
(:mod:`inspect_db.fleet`). This module starts the tasks, and prints one line for each result.
"""

import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict
from typing import Any

import click

from cursus.cli.help_layout import Group
from cursus.cli.option_rules import excludes
from cursus.console.display import safe_text
from cursus.console.progress import counted_stage
from cursus.console.terminal import format_quantity
from inspect_db.cli.export import folder_option, force_option, list_set_flags, payload_option
from inspect_db.cli.options import (
    PATH,
    as_of_option,
    config_option,
    payloads_need_records,
    records_option,
)
from inspect_db.cli.output import Format, format_options, print_message, write_json, write_rows
from inspect_db.extras import require_module
lazy from cursus import layout
lazy from inspect_db.fleet import board, exports, processes
lazy from inspect_db.fleet.board import StatusLine
lazy from inspect_db.fleet.cluster import run_on_cluster
lazy from inspect_db.fleet.query import run_query
lazy from inspect_db.load import BuildOptions
lazy from inspect_db.schema.leading_columns import find_leading_columns


@click.group("fleet", cls=Group)
def command() -> None:
    """Examine many brokers or backups at once.

    \b
    Example:
      inspect-db fleet verdict /backups/*
    """


def _add_task_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the argument and options that ``fleet verdict`` and ``fleet export`` share."""
    options = (
        click.argument(
            "paths", type=PATH, nargs=-1, required=True, metavar="SOURCE...", is_eager=True
        ),
        click.option("--json", "as_json", is_flag=True, help="Print a JSON array of objects."),
        click.option(
            "--jobs",
            type=click.IntRange(1, 256),
            metavar="N",
            help="Number of local processes. Default: the number of cores, at most 8.",
        ),
        click.option(
            "--scheduler",
            metavar="ADDRESS",
            help="Run on the workers of this Dask scheduler. They must see the same paths.",
        ),
        click.option(
            "--timeout",
            type=click.IntRange(1, 1_000_000),
            default=3600,
            show_default=True,
            metavar="SECONDS",
            help="Give up on a source after this time.",
        ),
        as_of_option,
        config_option,
        excludes("--scheduler", "--jobs"),
    )
    for option in reversed(options):
        function = option(function)
    return function


@command.command("verdict")
@_add_task_options
def verdict(**options: Any) -> int:
    """Print the verdict of each SOURCE in one line, worst first.

    A SOURCE is a log directory, an archive, a topic directory, a directory of JSON reports, or a
    database. For a database, the verdict is the one from the time when it was built.

    \b
    Example:
      inspect-db fleet verdict /backups/*

    The exit code is that of the first line: 1 for unreadable, 5 for refuses, 6 for undetermined, 4
    for starts_with_damage, 6 for unconfirmed, 3 for starts_with_repairs, and 0 for starts_clean.
    Unconfirmed means that a broker would start, but the directory is empty, is in use, or was
    checked more than a day ago.
    """
    return _run_tasks(export_dir=None, **options)


@command.command("export")
@folder_option
@records_option
@payload_option
@force_option
@payloads_need_records
@_add_task_options
def export(folder: str, **options: Any) -> int:
    """Export each SOURCE as Parquet files, and print its verdict.

    The column `broker` contains the absolute path of the source. A database is exported as it was
    built. This command needs the package extra `fleet`.

    Every source is exported unless its line says unreadable. A source that is empty or has
    unreadable files does not replace its earlier export, and then counts as unreadable.

    \b
    Example:
      inspect-db fleet export /backups/* -o exports

    The output and the exit code are the same as for `inspect-db fleet verdict`.
    """
    require_module("pyarrow")
    return _run_tasks(os.path.abspath(folder), **options)


@command.command("query")
@click.argument("folder", type=PATH, metavar="DIR")
@click.option("--sql", required=True, metavar="SQL", help="A query in the SQL of DuckDB.")
@format_options
def query(folder: str, sql: str, form: Format) -> None:
    """Run a query over all exports in DIR.

    The tables are those of a database, with the additional column `broker`. This command needs the
    package extra `fleet`.

    \b
    Example:
      inspect-db fleet query exports --sql "select broker, verdict from build"
    """
    require_module("duckdb")
    with _default_signal_handlers(), run_query(folder, sql) as result:
        essential = find_leading_columns(result.columns)
        count = write_rows(result.columns, result.rows, form, essential=essential)
    sys.stdout.flush()
    for note in result.notes:
        print_message(f"note: {note}")
    if form == "table":
        print_message(format_quantity(count, "row"))


@contextmanager
def _default_signal_handlers() -> Iterator[None]:
    """Let signals end the process, because DuckDB does not always let Python handle them."""
    previous = {
        number: signal.signal(number, signal.SIG_DFL) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _run_tasks(
    export_dir: str | None,
    paths: Sequence[str],
    as_json: bool,
    jobs: int | None,
    scheduler: str | None,
    timeout: int,
    force: bool = False,
    **build_options: Any,
) -> int:
    """Check each source, and export it if ``export_dir`` is set. Return the worst exit code."""
    if not all(name.strip() for name in paths):
        raise click.UsageError("a SOURCE is empty")
    user_paths = {layout.to_absolute_path(name): name for name in paths}
    if export_dir is not None:
        for path in user_paths:
            exports.require_outside(export_dir, path)
        exports.prepare(export_dir)
    build_flags = list_set_flags("records", "payload_bytes", "config")
    options = BuildOptions(**build_options, jobs=1)
    tasks = [board.Task(path, options, export_dir, force, build_flags) for path in user_paths]
    if scheduler is None:
        result_stream = processes.run_locally(
            tasks, jobs or min(os.process_cpu_count() or 1, 8), timeout
        )
    else:
        require_module("distributed")
        result_stream = run_on_cluster(tasks, scheduler, timeout)
    with closing(result_stream):
        results = board.sort_worst_first(_collect_with_progress(result_stream, len(tasks)))
    if as_json:
        write_json([asdict(result) for result in results])
    else:
        _print_results(results, user_paths)
    worst_status = results[0].status
    return board.STATUSES[worst_status]


def _print_results(results: Sequence[StatusLine], user_paths: dict[str, str]) -> None:
    """Print the status of each source under the path that the user typed, and then the totals."""
    width = max(len(result.status) for result in results)
    for result in results:
        reason = f": {safe_text(result.reason, 400)}" if result.reason else ""
        status = _colour_status(f"{result.status:{width}}")
        click.echo(f"{status}  {safe_text(user_paths[result.source])}{reason}")
    counts = Counter(result.status for result in results)
    totals = ", ".join(f"{count:,} {status}" for status, count in counts.items())
    print_message(f"{format_quantity(len(results), 'source')}: {totals}")


def _colour_status(status: str) -> str:
    """Colour a status by its severity. click removes the colour if stdout is not a terminal."""
    if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return status
    if status.startswith(("unreadable", "refuses", "starts_with_damage")):
        return click.style(status, "red")
    return click.style(status, "green" if "clean" in status else "yellow")


def _collect_with_progress(results: Iterable[StatusLine], total: int) -> list[StatusLine]:
    collected = []
    with counted_stage("reading", unit="sources") as report:
        for result in results:
            collected.append(result)
            report(len(collected), total)
    return collected
