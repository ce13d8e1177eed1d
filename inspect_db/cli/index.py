"""``inspect-db index check``, kept for scripts. ``findings`` reports the same problems."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator

import click

from cursus.console.display import safe_text
from cursus.findings import Finding
from cursus.formats import timestamps
from cursus.layout import FileKind
from cursus.replay.index_check import load_index
from inspect_db.check import judgement
from inspect_db.cli.options import PATH
from inspect_db.cli.output import show, write_json
from inspect_db.incident import verdict


@click.group("index")
def command() -> None:
    """Examine the offset indexes of a log directory."""


@command.command("check")
@click.argument("log_dir", type=PATH)
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array of objects.")
def check(log_dir: str, as_json: bool) -> None:
    """Compare every index entry with its log.

    A wrong entry only makes reading slower, so the exit code is 0.

    \b
    Example:
      inspect-db index check /var/lib/cursus
    """
    reports = list(_reports(log_dir))
    if as_json:
        write_json(
            [
                {"path": path, "entries": entries, "valid": valid}
                | {"findings": [verdict.finding_json(item) for item in found]}
                for path, entries, valid, found in reports
            ]
        )
        return
    for path, entries, valid, found in reports:
        if found:
            show([f"{valid:,} of {entries:,} entries valid", f"  {safe_text(path)}"])
        for item in found:
            where = "" if item.position is None else f"byte {item.position}: "
            show([f"    {where}{item.code}: {safe_text(item.message)}"])
    entries, valid = sum(one[1] for one in reports), sum(one[2] for one in reports)
    show([f"{len(reports):,} indexes, {valid:,} of {entries:,} entries valid"])


def _reports(log_dir: str) -> Iterator[tuple[str, int, int, list[Finding]]]:
    """The path of each index, its numbers of entries and of valid entries, and its findings."""
    now = timestamps.from_unix_ns(time.time_ns())
    with judgement.examined(log_dir, as_of=now) as (evidence, plan):
        by_path = defaultdict(list)
        for item in plan.findings:
            by_path[item.path].append(item)
        for entry in evidence.entries:
            if entry.kind is FileKind.SEGMENT_INDEX and entry.type == "file":
                index = load_index(evidence, entry, active=False, step=2)
                assert index is not None
                found = by_path[entry.path] or index.found
                ascending = len(index.prefix.offsets) if index.prefix else 0
                usable = [item.detail.get("usable") for item in found]
                valid = next((one for one in usable if isinstance(one, int)), ascending)
                yield entry.path, index.entries, valid, found
