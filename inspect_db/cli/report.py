"""``inspect-db report``: write results as Markdown, or check such a report again."""

import click

from cursus.cli.help_layout import Command
from cursus.cli.option_rules import excludes
from cursus.console.display import safe_line
from inspect_db.cli.options import HISTORY_HINT, PATH, as_of_option, config_option, history_option
from inspect_db.cli.output import print_lines, print_message
lazy from cursus.replay.startup_config import StartupConfig
lazy from inspect_db.load import BuildOptions
lazy from inspect_db.report.run import check_report, write_report


@click.command("report", cls=Command)
@click.argument("source", type=PATH, is_eager=True)
@click.argument("questions", type=PATH, required=False)
@click.option("-o", "--output", metavar="REPORT", type=PATH, help="Write this new Markdown file.")
@click.option("--check", metavar="REPORT", type=PATH, help="Run this report again, and compare.")
@history_option
@as_of_option
@config_option
@excludes("--check", "--output")
@excludes("--check", "--as-of", advice="the report has the time")
@excludes("--check", "--config", advice="the report has the settings")
def command(
    source: str,
    questions: str | None,
    output: str | None,
    check: str | None,
    history: tuple[str, ...],
    as_of: int,
    config: StartupConfig,
) -> int:
    """Write results as Markdown that anyone can check again.

    SOURCE is a log directory that no broker is using, or an archive of one. The file QUESTIONS has
    SQL statements, and lines such as `.query unread group=billing`. Its comments become the text of
    the report. Without it, the report has the verdict, the losses and the operations.

    \b
    Examples:
      inspect-db report ticket.tar.gz questions.sql -o report.md
      inspect-db report ticket.tar.gz --check report.md

    `--check` exits with 1 if the SHA-256 of SOURCE, a row or a note differs. It opens no path that
    the report names, so repeat `--history` if the report was written with it.
    """
    if check is not None:
        if questions is not None:
            hint = f". {HISTORY_HINT}" if history else ""
            raise click.UsageError(f"--check takes no QUESTIONS, because the report has them{hint}")
        has_passed, lines = check_report(source, check, history)
        print_lines(map(safe_line, lines))
        return int(not has_passed)
    if output is None:
        raise click.UsageError("pass -o REPORT to write a report, or --check REPORT to check one")
    write_report(source, questions, output, BuildOptions(as_of, config=config, history=history))
    print_message(f"Wrote {output}.")
    return 0
