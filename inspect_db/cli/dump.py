"""``inspect-db dump``: decode one file, record by record."""

from pathlib import Path

import click

from cursus.cli.help_layout import Command
from cursus.console.display import safe_text, strict_json
from cursus.layout import DECODED_KINDS, FileKind
from inspect_db.cli.options import PATH
from inspect_db.cli.output import print_lines, print_message
lazy from cursus.catalogue.findings import Finding
lazy from cursus.replay import verdict_text
lazy from inspect_db import sources
lazy from inspect_db.files import dump
lazy from inspect_db.files.dump import Row
lazy from inspect_db.incident import verdict


@click.command("dump", cls=Command)
@click.argument("file", type=PATH)
@click.option(
    "--from",
    "start",
    type=click.IntRange(min=0),
    default=0,
    metavar="POS",
    help="Start at this byte position.",
)
@click.option(
    "--as",
    "kind",
    type=click.Choice([kind.value for kind in DECODED_KINDS]),
    metavar="KIND",
    help="Kind of the file. Needed if the file name does not show the kind. One of "
    f"{', '.join(kind.value for kind in DECODED_KINDS)}.",
)
@click.option("--jsonl", is_flag=True, help="Print one JSON object per line.")
@click.option(
    "--strict", is_flag=True, help="Stop at the first damaged record and exit with code 1."
)
def command(file: str, start: int, kind: str | None, jsonl: bool, strict: bool) -> int:
    """Decode one file, record by record.

    FILE is a segment, offset index, journal, checkpoint, manifest or aggregate file. Each line of
    output has the byte position, the length and the fields of a record. `!` marks records that
    brokers do not read, and `changed=True` marks corrupt records. FILE can be inside an archive:
    logs.tar.gz/data/__topic_metadata.json.

    \b
    Example:
      inspect-db dump /var/lib/cursus/__transaction_state.journal --jsonl
    """

    def emit(item: Row | Finding) -> None:
        if isinstance(item, Finding) and jsonl:
            click.echo(strict_json({"type": "finding"} | verdict.finding_json(item)))
        elif isinstance(item, Finding):
            text = (
                f"{item.severity}: {item.code}: "
                f"{verdict_text.format_location(item, length=False)}: "
            )
            click.echo(text + safe_text(item.message, verdict_text.MAX_MESSAGE_LENGTH), err=True)
        elif jsonl:
            click.echo(strict_json(item.json()))
        else:
            print_lines([item.line()])

    file_kind = FileKind(kind) if kind else None
    with sources.open_single_file(file) as opened_file:
        try:
            problems = dump.dump(
                Path(opened_file.path), emit, kind=file_kind, start=start, strict=strict
            )
        except dump.DumpError as error:
            raise dump.DumpError(str(error).replace(opened_file.path, opened_file.name)) from None
        if not Path(opened_file.path).stat().st_size:
            print_message(f"{file} is empty")
    return 1 if strict and problems else 0
