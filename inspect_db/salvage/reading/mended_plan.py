"""Repeat the startup check as if the changed records had been replaced by their originals.

A changed field causes further findings: with another epoch, a record makes the journal look too
old. Only a second check tells these from the findings that have a cause of their own.
"""

from collections.abc import Callable
from dataclasses import replace

from cursus.evidence.patched_view import Patch, PatchedLog, PatchedView
from cursus.formats.record import encode_frame
from cursus.replay import startup
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import concerns_salvage
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from inspect_db.salvage.reading.log import Log


def mend_plan(
    evidence: Evidence, plan: Plan, read_log: Callable[[PartitionKey], Log], config: StartupConfig
) -> Plan:
    """Return a plan that still reports the changed records, but has used their originals."""
    logs = {key: it.log for key, it in plan.partitions.items() if it.log.changed_offsets}
    has_other_findings = any(
        it.code != RECORD_CHANGED and concerns_salvage(it) for it in plan.findings
    )
    if not (has_other_findings or any(log.internal for log in logs.values())):
        return plan
    patches: dict[str, list[Patch]] = {}
    for log in map(read_log, logs):
        for offset, (record, _) in log.originals.items():
            extent = log.changed[offset].extent
            path = log.segments[extent.segment].ref.path
            if len(frame := encode_frame(record)) == extent.length:  # or it has no place here
                patches.setdefault(path, []).append(Patch(extent.position, len(frame), frame))
    if not patches:
        return plan
    entries = filter(None, map(evidence.get, patches))
    view = PatchedView(evidence, (PatchedLog(it, sorted(patches[it.path])) for it in entries))
    mended = startup.replan(view, plan, config)
    findings = [it for it in plan.findings if it.code == RECORD_CHANGED]
    findings += (it for it in mended.findings if it.code != RECORD_CHANGED)
    partitions = {
        key: replace(it, log=logs.get(key, it.log)) for key, it in mended.partitions.items()
    }
    return replace(mended, verdict=plan.verdict, findings=tuple(findings), partitions=partitions)
