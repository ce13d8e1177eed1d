"""``inspect-db salvage``: save all readable records before a clean bootstrap."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import click

from cursus.formats.terminal import counted, spanned
from inspect_db.cli.options import PATH
from inspect_db.cli.output import Row, say, write_json, write_rows

if TYPE_CHECKING:
    from inspect_db.salvage import Salvaged

LEFT_OUT = 3
_REASONS = ("expired", "compacted", "damaged", "missing")
_COLUMNS = ("topic", "partition", "records", "undecided", *_REASONS, "unread_bytes", "conflicting")


@click.command("salvage")
@click.argument("log_dir", type=PATH)
@click.option(
    "-o",
    "--output",
    required=True,
    metavar="DIR",
    type=PATH,
    help="New directory for the files.",
)
@click.option("--topic", help="Save only this topic.")
@click.option("--json", "as_json", is_flag=True, help="Print the whole report as JSON.")
def command(log_dir: str, output: str, topic: str | None, as_json: bool) -> int:
    """Save every record that can still be read.

    This command writes the records of each partition to a file of JSON lines, ordered by offset. It
    also reads damaged segments, deleted segments and segments that older releases wrote. Separate
    directories contain the records of aborted or undecided transactions, and records that have the
    same offset as another record. The report lists the missing offsets of each partition and the
    reasons.

    The exit code is 0 if all records were saved, and 3 if records are missing.

    \b
    Example:
      inspect-db salvage /var/lib/cursus -o saved
      cat saved/*.jsonl | cursus produce --jsonl
    """
    import msgspec

    from inspect_db.salvage import salvage

    found = salvage(log_dir, output, topic)
    if as_json:
        write_json(msgspec.to_builtins(found))
    else:
        write_rows(_COLUMNS, map(_row, found), "table", whole="--json")
    for warning in _warnings(found):
        say(warning)
    incomplete = sum(not item.complete for item in found)
    partitions = counted(len(found), "partition")
    if incomplete:
        say(f"records are missing from {incomplete} of {partitions}, see above")
        return LEFT_OUT
    say(f"complete: all records of {partitions} are in {output}")
    return 0


def _row(item: Salvaged) -> Row:
    """The values of one partition for :data:`_COLUMNS`."""
    return (
        item.topic,
        item.partition,
        item.records,
        item.undecided,
        *(
            sum(gap.last - gap.first + 1 for gap in item.gaps if gap.reason == reason)
            for reason in _REASONS
        ),
        item.unread_bytes,
        item.conflicting,
    )


def _warnings(found: Sequence[Salvaged]) -> Iterator[str]:
    """Describe conflicting records and skipped files, and then the offsets that are lost."""
    partitions = [(f"{item.topic} partition {item.partition}", item) for item in found]
    for where, item in partitions:
        if item.conflicting:
            records = counted(item.conflicting, "record")
            yield f"{where}: {records} with an offset of another record: {item.conflicting_file}"
        for path in item.skipped:
            yield f"{path} was not read: it is not a regular file"
    for where, item in partitions:
        for gap in item.lost:
            verb = "is" if gap.first == gap.last else "are"
            yield f"{where}: {spanned('offset', gap.first, gap.last)} {verb} {gap.reason}"
