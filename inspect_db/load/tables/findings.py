"""Write the results of the startup check to the SQLite database, and describe the build itself.

:mod:`inspect_db.load.pipeline` calls this module with ``plan``, the result of that check. A
*finding* is one problem or fact that it reports, and the *catalogue* describes every finding code.
The tables ``recovery_steps`` and ``recovery_actions`` are about a starting broker: the phases of
its startup, and the files that it changes. The steps for the operator are in ``way_out``.

In a row, ``file_id`` is a path, which the ``Writer`` replaces with the file's number.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from datetime import UTC, datetime

import cursus
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding, finding
from cursus.formats import timestamps
from cursus.replay.plan import Plan
from cursus.replay.verdict_text import CheckResult
from inspect_db.check.assessment import Assessment
from inspect_db.incident.verdict import assessment_json, finding_row, outcome_json
from inspect_db.load.options import BuildOptions, config_text
from inspect_db.load.writer import Row, Writer
from inspect_db.migrations import SCHEMA_VERSION


def load_findings(writer: Writer, plan: CheckResult) -> None:
    """Write the catalogue, the steps and actions of the plan, and every finding."""
    writer.insert(
        "finding_codes",
        (
            # ``asdict`` would copy each value, which is a tenth of the work for a small store.
            {item.name: getattr(entry, item.name) for item in fields(entry)}
            | {"also_named": json.dumps(entry.also_named)}
            for entry in sorted(FINDINGS.values(), key=lambda entry: entry.code)
        ),
    )
    writer.insert(
        "recovery_steps",
        ({"step": item.step, "name": item.name, "outcome": item.outcome} for item in plan.steps),
    )
    writer.insert(
        "recovery_actions",
        (
            {
                "action_id": number,
                "step": action.step,
                "kind": action.kind,
                "path": action.path,
                "file_id": action.path,
                "position": action.position,
                "message": action.message,
                "detail": json.dumps({"files": [outcome_json(item) for item in action.files]}),
            }
            for number, action in enumerate(plan.actions, 1)
        ),
    )
    writer.insert("findings", _finding_rows(plan.findings, 1))


def load_assessment(writer: Writer, assessment: Assessment) -> None:
    """Write the incidents, their impact, the recovery steps and the incomplete transactions."""
    # The fields whose columns have other names, because SQL reserves these words.
    columns = {"group": "group_name", "without": "without_it"}
    for table, items in assessment_json(assessment).items():
        # The assessment's JSON has one list for each table.
        order_column = "step" if table == "way_out" else "number"
        writer.insert(
            table,
            (
                {order_column: number}
                | {
                    columns.get(key, key): json.dumps(value)
                    if isinstance(value, tuple | list)
                    else value
                    for key, value in item.items()
                }
                for number, item in enumerate(items, 1)
            ),
        )


def _finding_rows(findings: Iterable[Finding], start: int) -> Iterator[Row]:
    for number, item in enumerate(findings, start):
        yield finding_row(item) | {
            "finding_id": number,
            "file_id": item.path,
            "detail": _encode_detail(item.detail),
        }


def load_changes(
    writer: Writer, changed: Sequence[str], appeared: Sequence[str], plan: Plan
) -> None:
    """Mark the files that changed during the build, and report new files."""
    reported = {item.path for item in plan.findings if item.code == "file_changed_while_reading"}
    for path in changed:
        writer.connection.execute(
            "update files set changed = 1 where file_id = ?", (writer.ids[path],)
        )
    messages = {
        path: "The file changed, or was removed, during the build. Its rows may mix old "
        "and new content."
        for path in changed
        if path not in reported
    }
    for path in appeared:
        messages[path] = "The file appeared during the build. It has no rows in the database."
    findings = (
        finding("file_changed_while_reading", path, message=message)
        for path, message in messages.items()
    )
    writer.insert("findings", _finding_rows(findings, len(plan.findings) + 1))


def load_build(
    writer: Writer,
    options: BuildOptions,
    plan: CheckResult,
    inventory: bytes | None,
    inventory_error: str | None,
    changed_count: int,
) -> None:
    """Write how and when the database was built.

    ``inventory`` is the output of ``cursus-storage manifest inspect`` for the directory.
    """
    cause = plan.first_cause
    row = {
        "schema_version": SCHEMA_VERSION,
        "tool_version": cursus.__version__,
        "built_at": timestamps.from_datetime(datetime.now(UTC)),
        "log_dir": plan.log_dir,
        "as_of": options.as_of,
        "in_use": plan.in_use,
        "verdict": plan.verdict,
        # The ID of the first finding that causes the verdict, or null.
        "first_cause": next(
            (number for number, item in enumerate(plan.findings, 1) if item is cause), None
        ),
        "records": options.records,
        "payload_bytes": options.payload_bytes,
        "hashed": options.hashes,
        "config": config_text(options),
        "changed_files": changed_count,
        "inventory": inventory,
        "inventory_error": inventory_error,
    }
    writer.insert("build", [row])


def _encode_detail(detail: Mapping[str, object]) -> str:
    return json.dumps(_to_json_value(detail), sort_keys=True)


def _to_json_value(value: object) -> object:
    """Convert a value from the details of a finding to types that JSON can encode."""
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    if isinstance(value, Mapping):
        return {str(key): _to_json_value(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, set, frozenset)):
        return [_to_json_value(item) for item in value]
    if value is None or isinstance(value, (bool, int, str)):
        return value
    return str(value)
