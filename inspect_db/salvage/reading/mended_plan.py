"""Repeat the startup check as if the changed records had been replaced by their originals.

A changed field causes further findings: with another epoch, a record makes the journal look too
old. Only a second check tells these from the findings that have a cause of their own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Self, cast

from cursus.evidence.scan.vectorized import scan_segment
from cursus.formats.record import encode_frame
from cursus.replay import startup
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence, OpenSource, SegmentRef, SegmentScan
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
    frames: dict[str, dict[int, bytes]] = {}
    for log in map(read_log, logs):
        for offset, (record, _) in log.originals.items():
            extent = log.changed[offset].extent
            path = log.segments[extent.segment].ref.path
            if len(frame := encode_frame(record)) == extent.length:  # or it has no place here
                frames.setdefault(path, {})[extent.position] = frame
    if not frames:
        return plan
    mended = startup.plan(cast("Evidence", _MendedView(evidence, frames)), config, plan.as_of)
    findings = [it for it in plan.findings if it.code == RECORD_CHANGED]
    findings += (it for it in mended.findings if it.code != RECORD_CHANGED)
    partitions = {
        key: replace(it, log=logs.get(key, it.log)) for key, it in mended.partitions.items()
    }
    return replace(mended, verdict=plan.verdict, findings=tuple(findings), partitions=partitions)


class _MendedView:
    """An ``Evidence`` that shows other ``frames``, which are given by path and position."""

    def __init__(self, real: Evidence, frames: Mapping[str, Mapping[int, bytes]]) -> None:
        self._real, self._frames = real, frames

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def open(self, path: str) -> OpenSource:
        file = self._real.open(path)
        return _MendedFile(file, self._frames[path]) if path in self._frames else file

    def scan(self, segment: SegmentRef, *arguments: Any, **options: Any) -> SegmentScan:
        if segment.path not in self._frames:
            return self._real.scan(segment, *arguments, **options)
        with self.open(segment.path) as source:
            return scan_segment(source, segment, *arguments, **options)


class _MendedFile:
    def __init__(self, real: OpenSource, frames: Mapping[int, bytes]) -> None:
        self._real, self._frames = real, frames

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._real.__exit__(*exc)

    def pread(self, length: int, position: int) -> bytes:
        buffer = memoryview(bytearray(length))
        return bytes(buffer[: self.pread_into(buffer, position)])

    def pread_into(self, buffer: memoryview, position: int) -> int:
        count = self._real.pread_into(buffer, position)
        for frame_position, frame in self._frames.items():
            shift = frame_position - position
            start, stop = max(shift, 0), min(shift + len(frame), count)
            if start < stop:
                buffer[start:stop] = frame[start - shift : stop - shift]
        return count
