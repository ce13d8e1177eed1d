"""Load findings, startup steps, startup actions, and the description of the build."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime

import cursus
from cursus.catalogue import FINDINGS
from cursus.findings import Finding, finding
from cursus.formats import timestamps
from cursus.replay.plan import Plan
from cursus.replay.verdict_text import Judged
from inspect_db.check.assessment import Assessment
from inspect_db.db.database import SCHEMA_VERSION
from inspect_db.incident.verdict import assessment_json, finding_row, outcome_json
from inspect_db.load.options import BuildOptions, config_text
from inspect_db.load.writer import Row, Writer


def load_findings(writer: Writer, judged: Judged) -> None:
    """Write the catalogue, the steps and actions of the plan, and every finding."""
    writer.insert(
        "finding_codes",
        (
            asdict(entry) | {"also_named": json.dumps(entry.also_named)}
            for entry in sorted(FINDINGS.values(), key=lambda entry: entry.code)
        ),
    )
    writer.insert(
        "recovery_steps",
        ({"step": item.step, "name": item.name, "outcome": item.outcome} for item in judged.steps),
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
            for number, action in enumerate(judged.actions, 1)
        ),
    )
    writer.insert("findings", _rows(judged.findings, 1))


def load_assessment(writer: Writer, found: Assessment) -> None:
    """Write the incident, the impact and the way out."""
    columns = {"group": "group_name", "without": "without_it"}
    for table, items in assessment_json(found).items():
        order = "step" if table == "way_out" else "number"
        writer.insert(
            table,
            (
                {order: number} | {columns.get(key, key): value for key, value in item.items()}
                for number, item in enumerate(items, 1)
            ),
        )


def _rows(findings: Iterable[Finding], start: int) -> Iterator[Row]:
    for number, item in enumerate(findings, start):
        yield finding_row(item) | {
            "finding_id": number,
            "file_id": item.path,
            "detail": _detail(item.detail),
        }


def load_changes(
    writer: Writer, changed: Sequence[str], appeared: Sequence[str], judged: Plan
) -> None:
    """Mark the files that changed during the build, and report new files."""
    told = {i.path for i in judged.findings if i.code == "file_changed_while_reading"}
    for path in changed:
        writer.connection.execute(
            "update files set changed = 1 where file_id = ?", (writer.ids[path],)
        )
    messages = {
        path: "The file changed, or was removed, during the build. Its rows may mix old "
        "and new content."
        for path in changed
        if path not in told
    }
    for path in appeared:
        messages[path] = "The file appeared during the build. It has no rows in the database."
    found = (
        finding("file_changed_while_reading", path, message=message)
        for path, message in messages.items()
    )
    writer.insert("findings", _rows(found, len(judged.findings) + 1))


def load_build(
    writer: Writer,
    options: BuildOptions,
    judged: Judged,
    inventory: bytes | None,
    refusal: str | None,
    changed: int,
) -> None:
    """Write how and when the database was built."""
    cause = judged.first_cause
    row = {
        "schema_version": SCHEMA_VERSION,
        "tool_version": cursus.__version__,
        "built_at": timestamps.from_datetime(datetime.now(UTC)),
        "log_dir": judged.log_dir,
        "as_of": options.as_of,
        "in_use": judged.in_use,
        "verdict": judged.verdict,
        "first_cause": cause and next(n for n, i in enumerate(judged.findings, 1) if i is cause),
        "records": options.records,
        "payload_bytes": options.payload_bytes,
        "hashed": options.hashes,
        "config": config_text(options),
        "changed_files": changed,
        "inventory": inventory,
        "inventory_error": refusal,
    }
    writer.insert("build", [row])


def _detail(detail: Mapping[str, object]) -> str:
    return json.dumps(_plain(detail), sort_keys=True)


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, set, frozenset)):
        return [_plain(item) for item in value]
    if value is None or isinstance(value, (bool, int, str)):
        return value
    return str(value)
