"""Write the steps that finish an interrupted ``cursus replace`` or ``cursus repair``.

Both move the old files to an archive, and install those of a source. They keep their arguments in
an in-progress marker in the log directory.
"""

import os
from collections.abc import Iterator
from typing import Final

import msgspec

from cursus.catalogue.findings import Finding
from cursus.formats.recovery import incomplete_transactions
from cursus.formats.recovery.replace_record import ReplaceRecord
from cursus.host.user_files import read_limited
from inspect_db.bootstrap import cutover
from inspect_db.bootstrap.cutover import START, START_APPLICATIONS, STOP
from inspect_db.check.assessment import Step
from inspect_db.check.steps import PlannedStep
from inspect_db.check.transaction_text import ask_to_complete
from inspect_db.incident.way_out import CommandContext

#: Nothing but the marker has the path of the new directory.
_READ_ANY_REPORT: Final = (
    "If `inspect-db recover` built the new directory, follow the steps after the start in "
    "NEW_DIR-report.txt, which may restore consumer offsets."
)
_FOLLOW_REPAIR: Final = "First follow any advice for them at the end of the repair's output."


class _Report(msgspec.Struct):
    """What is needed of the report of ``inspect-db recover``."""

    steps: tuple[Step, ...]


def build_steps(context: CommandContext, guard: Finding) -> Iterator[PlannedStep]:
    """Yield the steps. If the marker that ``guard`` reports is unreadable, none has its command."""
    command, source = guard.detail.get("command"), guard.detail.get("source")
    if context.is_from_archive or command is None:
        yield PlannedStep(
            "install",
            "Rerun the interrupted `cursus replace` or `cursus repair` with the same arguments.",
        )
        if not context.is_from_archive and guard.detail.get("role") == "log_dir":
            yield from (START, START_APPLICATIONS.with_notes("before", _READ_ANY_REPORT))
        return
    yield STOP
    source = None if source is None else str(source)
    archive, is_repair = str(guard.detail["archive"]), bool(guard.detail.get("is_repair"))
    record = ReplaceRecord("log_dir", context.log_dir, archive, source, is_repair)
    command = record.format_command(context.log_dir, context.config)
    if is_repair:
        yield from (PlannedStep("install", "Finish the repair.", command), START)
        yield START_APPLICATIONS.with_notes("before", _FOLLOW_REPAIR)
        return
    yield from (PlannedStep("install", "Finish the replacement.", command), START)
    yield from _continue_recovery(cutover.RecoveryPaths(source)) if source else [START_APPLICATIONS]


def _continue_recovery(paths: cutover.RecoveryPaths) -> Iterator[PlannedStep]:
    """Yield the steps after the start. A report beside the source shows that it is a recovery."""
    try:
        rows = msgspec.json.decode(read_limited(paths.report), type=_Report).steps
    except FileNotFoundError, NotADirectoryError:
        yield START_APPLICATIONS
        return
    except OSError, ValueError:
        yield START_APPLICATIONS.with_notes(
            "before",
            f"If {paths.text_report} exists, read it with the account that ran the recovery, and "
            "follow its steps after the start, which may restore consumer offsets.",
        )
        return
    for row in rows:
        if row.restores_offsets:
            yield PlannedStep("offsets", row.text, row.command, if_skipped=row.if_skipped)
    has_incomplete = os.path.exists(os.path.join(paths.salvage, incomplete_transactions.FILE_NAME))
    yield START_APPLICATIONS.with_notes(
        "before",
        f"First read the last steps in {paths.text_report}, which may have further warnings.",
        ask_to_complete(paths.salvage) if has_incomplete else "",
    )
