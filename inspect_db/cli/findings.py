"""``inspect-db findings``: list all findings.

A finding is one observation of the startup check, such as a damaged record, with its file and byte
position. Findings with the severity ``info`` are called notes.
"""

import sys
from collections.abc import Iterator, Sequence

import click

from cursus.cli.help_layout import Command
from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity, terminal_width
from inspect_db.cli.options import as_of_option, config_option, evidence_argument, run_startup_check
from inspect_db.cli.output import (
    Format,
    format_options,
    print_lines,
    print_message,
    write_rows,
)
lazy from cursus.catalogue.findings import Finding
lazy from cursus.replay import verdict_text
lazy from cursus.replay.startup_config import StartupConfig
lazy from inspect_db.incident import verdict


@click.command("findings", cls=Command)
@evidence_argument
@format_options
@config_option
@as_of_option
def command(log_dir: tuple[str, ...], form: Format, config: StartupConfig, as_of: int) -> None:
    """List all findings with their files and positions.

    A finding is one observation about the files, such as a damaged record. The findings are in the
    order in which a broker would detect them. On a terminal, errors and warnings come first, and
    notes with the same code are summarised in one line. Use a pipe to list them all.

    LOG_DIR can also be an archive, a topic directory, JSON reports of `cursus-storage`, or a
    database.

    \b
    Example:
      inspect-db findings /var/lib/cursus --csv > findings.csv
    """
    findings = run_startup_check(log_dir, config, as_of, allow_topic_directory=True).findings
    if form != "table":
        rows = (tuple(verdict.finding_row(item).values()) for item in findings)
        write_rows(verdict.FINDING_COLUMNS, rows, form)
        return
    if terminal_width(sys.stdout) is None:
        print_lines(line for item in findings for line in _format_finding(item))
    else:
        print_lines(_format_summary(findings))
    print_message(format_quantity(len(findings), "finding"))


def _format_summary(findings: Sequence[Finding]) -> Iterator[str]:
    """Errors and warnings in full, and then the notes. A repeated note has one line."""
    for severity in ("error", "warning"):
        for item in findings:
            if item.severity == severity:
                yield from _format_finding(item)
    notes: dict[str, list[Finding]] = {}
    for item in findings:
        if item.severity == "info":
            notes.setdefault(item.code, []).append(item)
    single_notes = [items[0] for items in notes.values() if len(items) == 1]
    repeated_notes = [items for items in notes.values() if len(items) > 1]
    for item in single_notes:
        yield from _format_finding(item)
    for items in repeated_notes:
        heading = next(_format_finding(items[0]))
        yield f"{heading} ({len(items):,} times)"
    if repeated_notes:
        yield "A pipe, such as `| less`, lists each of the repeated notes."


def _format_finding(item: Finding) -> Iterator[str]:
    step = f"step {item.step}" if item.step else "-"
    yield f"{item.severity:<8}{step:<8}{item.effect:<13}{item.code}"
    yield " " * 8 + verdict_text.format_location(item, length=False)
    yield " " * 8 + safe_text(item.message, verdict_text.MAX_MESSAGE_LENGTH)
