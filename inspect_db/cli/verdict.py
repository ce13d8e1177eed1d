"""``inspect-db verdict``: check whether a broker would start, and print the recovery steps.

:mod:`inspect_db.incident.verdict` makes the assessment and its text. This module has the options
and chooses the exit code.
"""

import click

from cursus.cli import help_layout
from inspect_db.cli import options
from inspect_db.cli.output import print_lines, write_json
from inspect_db.failure import Failure
lazy from cursus.console.terminal import Command
lazy from cursus.replay.startup_config import StartupConfig
lazy from inspect_db import sources
lazy from inspect_db.incident import restoring, verdict
lazy from inspect_db.sources.cases import NOT_THE_ORIGINAL


@click.command("verdict", cls=help_layout.Command)
@click.argument("log_dir", type=options.PATH, nargs=-1, metavar="[LOG_DIR]", is_eager=True)
@click.option("--json", "as_json", is_flag=True, help="Print the whole verdict as JSON.")
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Print all figures, notes, findings and startup actions.",
)
@options.fill_from_option
@options.no_backups_option
@options.same_topic_option
@click.option(
    "--strict/--no-strict",
    default=True,
    help="With --no-strict, the exit code ignores a loss that a starting broker cannot prove.",
)
@options.config_option
@options.as_of_option
def command(
    log_dir: tuple[str, ...],
    as_json: bool,
    everything: bool,
    fill_from: tuple[str, ...],
    no_backups: bool,
    same_topics: tuple[str, ...],
    strict: bool,
    config: StartupConfig,
    as_of: int,
) -> int:
    """Check whether a broker would start on LOG_DIR.

    Run this command first if something is wrong. It says what happened, counts the records that
    would be lost or redelivered, and prints the recovery steps that lose the fewest records. It
    changes nothing. LOG_DIR can also be a tar or zip archive, a regression case, JSON reports of
    `cursus-storage`, or a database. Without it, the log_dir of --config is checked.

    If a later release of upstream Cursus wrote LOG_DIR, the verdict answers for that broker.

    If --config or $CONFIG_PATH names LOG_DIR as its log_dir, the command compares LOG_DIR with the
    series and the live copy in backup_series_dir, and the steps take lost records from there.

    \b
    Examples:
      inspect-db verdict --config /etc/cursus/cursus.yaml
      inspect-db verdict /var/lib/cursus --fill-from /backups/monday.tar.gz

    \b
    Exit codes:
      0  The broker starts and has nothing to repair.
      3  The broker repairs files and then starts.
      4  The broker starts, but data is or may be missing, or a record is
         corrupt.
      5  The broker will not start.
      6  Undetermined: you have no permission to read a file, a file kept
         changing, or you have passed only reports.
      1  LOG_DIR is neither a log directory nor empty.
    """
    if fill_from and len(log_dir) > 1:
        raise Failure(f"got {len(log_dir)} paths instead of one LOG_DIR. {options.FILL_FROM_HINT}")
    meta = click.get_current_context().meta
    settings, config_file = meta.get(options.SETTINGS, {}), meta.get(options.CONFIG_FILE)
    if not log_dir:
        if not settings.get("log_dir"):
            raise click.UsageError(options.NEEDS_LOG_DIR)
        log_dir = (settings["log_dir"],)
    if len(log_dir) == 1:
        fill_from = options.choose_backups(log_dir[0], fill_from, settings, no_backups=no_backups)
    if fill_from and restoring.is_missing(log_dir[0]):
        if not options.is_of_broker(log_dir[0], settings):
            raise Failure(restoring.explain_missing_directory(log_dir[0]))
        result, is_case = restoring.judge_missing_directory(log_dir[0], config, as_of), False
    else:
        with sources.open_source(log_dir) as source:
            if source.kind == "database":
                options.reject_check_options()
            is_case = source.is_case
            result = verdict.check_and_assess(
                source,
                config,
                as_of,
                settings=settings,
                fill_from=fill_from,
                config_file=config_file,
                same_topics=same_topics,
                no_backups=no_backups,
            )
    if as_json:
        write_json(verdict.verdict_json(result))
    else:
        if is_case and result.assessment and result.assessment.way_out:
            print_lines(["Do not follow the steps below.", NOT_THE_ORIGINAL, ""])
        for line in verdict.format_page(result, everything=everything):
            # A command is never wrapped, so that it can be copied.
            if isinstance(line, Command):
                click.echo(line)
            else:
                print_lines([line])
    return verdict.EXIT_CODES[result.verdict if strict else result.startup_verdict]
