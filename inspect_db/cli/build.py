"""``inspect-db build``: load a log directory into a SQLite database."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cursus.console.terminal import counted
from inspect_db.cli.options import (
    as_of_option,
    config_option,
    evidence_argument,
    output_option,
    records_option,
)
from inspect_db.cli.output import say

if TYPE_CHECKING:
    from cursus.replay.startup_config import StartupConfig
    from inspect_db.load import RecordsMode


@click.command("build")
@evidence_argument
@output_option
@records_option
@click.option(
    "--payload-bytes",
    type=click.IntRange(0, 1 << 20),
    default=0,
    show_default=True,
    metavar="N",
    help="Copy the first N bytes of each payload.",
)
@click.option("--hash", "hashes", is_flag=True, help="Store the SHA-256 digest of every file.")
@click.option(
    "--jobs",
    type=click.IntRange(1, 64),
    metavar="N",
    help="Number of processes. Default: 2 for a large directory, otherwise 1.",
)
@click.option(
    "--update",
    is_flag=True,
    help="Update DATABASE. Read only the data that has changed.",
)
@click.option(
    "--force", is_flag=True, help="Replace DATABASE even if it belongs to another log directory."
)
@as_of_option
@config_option
def command(
    log_dir: tuple[str, ...],
    output: str,
    records: RecordsMode,
    payload_bytes: int,
    hashes: bool,
    jobs: int | None,
    update: bool,
    force: bool,
    config: StartupConfig,
    as_of: int,
) -> None:
    """Load LOG_DIR into a SQLite database.

    LOG_DIR can also be a tar or zip archive, a topic folder, or JSON reports of `cursus-storage`.

    An existing DATABASE is replaced when the new database is complete. The command does not write
    to LOG_DIR.

    \b
    Example:
      inspect-db build /var/lib/cursus -o DATABASE
    """
    from inspect_db.check.judgement import stored_headline, stored_release
    from inspect_db.db.database import reading
    from inspect_db.load import BuildOptions, build
    from inspect_db.schema.coverage import coverage_of

    options = BuildOptions(as_of, records, payload_bytes, hashes, config, jobs, update, force)
    result = build(log_dir, output, options)
    with reading(output) as rows:
        say(": ".join(stored_headline(rows, result.verdict)))
        if result.verdict in {"refuses", "undetermined"}:
            if notice := stored_release(rows).notice:
                say(notice)
            if coverage := coverage_of(rows):
                say(f"note: {coverage.note}")
    if result.full:
        say(f"{output}: a full build, since {result.full}")
    records_read = counted(result.records, "record")
    bytes_read = f", {result.scanned:,} bytes of logs read" if update else ""
    say(f"{output}: {result.verdict}, {records_read}, {counted(result.bytes, 'byte')}{bytes_read}")
    if result.changed:
        files = counted(len(result.changed), "file")
        examples = ", ".join(result.changed[:3])
        say(
            f"warning: {files} changed while being read ({examples}…), "
            "so the database mixes two moments; see the findings file_changed_while_reading"
        )
