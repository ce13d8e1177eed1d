"""``inspect-db index check``: compare the offset indexes with their logs.

The command is not listed in the help, because ``findings`` reports the same problems. It remains
for existing scripts.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import click

from cursus.cli.help_layout import Group
from cursus.console.display import safe_text
from cursus.findings import Finding
from cursus.formats import timestamps
from cursus.layout import FileKind
from cursus.replay.index_check import load_index
from inspect_db.check import judgement
from inspect_db.cli.options import PATH
from inspect_db.cli.output import print_lines, write_json
from inspect_db.incident import verdict


class _IndexReport(NamedTuple):
    """The path of an index, its numbers of entries and of valid entries, and its findings."""

    path: str
    entries: int
    valid: int
    findings: list[Finding]


@click.group("index", cls=Group)
def command() -> None:
    """Examine the offset indexes of a log directory.

    \b
    Example:
      inspect-db index check /var/lib/cursus
    """


@command.command("check")
@click.argument("log_dir", type=PATH)
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array of objects.")
def check(log_dir: str, as_json: bool) -> None:
    """Compare every index entry with its log.

    \b
    Example:
      inspect-db index check /var/lib/cursus

    The exit code is 0 even if an entry is wrong, because that only makes reading slower.
    """
    reports = list(_check_indexes(log_dir))
    if as_json:
        write_json(
            [
                {"path": path, "entries": entries, "valid": valid}
                | {"findings": [verdict.finding_json(item) for item in findings]}
                for path, entries, valid, findings in reports
            ]
        )
        return
    for path, entries, valid, findings in reports:
        if findings:
            print_lines([f"{valid:,} of {entries:,} entries valid", f"  {safe_text(path)}"])
        for item in findings:
            where = "" if item.position is None else f"byte {item.position}: "
            print_lines([f"    {where}{item.code}: {safe_text(item.message)}"])
    entries = sum(report.entries for report in reports)
    valid = sum(report.valid for report in reports)
    print_lines([f"{len(reports):,} indexes, {valid:,} of {entries:,} entries valid"])


def _check_indexes(log_dir: str) -> Iterator[_IndexReport]:
    """Yield a report for each offset index in a log directory.

    The simulated startup of a broker (``plan``) compares indexes with their logs, but gives only
    findings, that is, the problems. So each index is loaded again to count its entries.
    """
    now = timestamps.from_unix_ns(time.time_ns())
    with judgement.open_and_check(log_dir, as_of=now) as (evidence, plan):
        findings_by_path = defaultdict(list)
        for item in plan.findings:
            findings_by_path[item.path].append(item)
        for entry in evidence.entries:
            if entry.kind is FileKind.SEGMENT_INDEX and entry.type == "file":
                # ``step`` only labels the findings: a broker opens topic storage in step 2.
                index = load_index(evidence, entry, active=False, step=2)
                assert index is not None
                findings = findings_by_path[entry.path] or index.findings
                ascending_entries = len(index.prefix.offsets) if index.prefix else 0
                valid = _count_valid_entries(findings, default=ascending_entries)
                yield _IndexReport(entry.path, index.entry_count, valid, findings)


def _count_valid_entries(findings: list[Finding], *, default: int) -> int:
    """Return the number of usable entries, from the first finding that states it."""
    for finding in findings:
        usable = finding.detail.get("usable")
        if isinstance(usable, int):
            return usable
    return default
