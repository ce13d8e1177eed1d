"""The fixtures, and ways to examine their directories."""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
import time
import traceback
import tracemalloc
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.evidence.walk import LogDirectory
from cursus.findings import Finding
from cursus.replay import verdict_text
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Entry, RecordBatch
from cursus.replay.plan import Plan
from inspect_db import fixtures
from support.plan_help import plan_with_records

ROOT = Path(__file__).resolve().parents[2] / "fixtures"
FIXTURES = fixtures.find(ROOT)
NOBODY = 65534
INTERNAL = layout.INTERNAL_TOPIC


@dataclass
class Seen:
    """One record that the plan handed to its sink."""

    path: str
    topic: str
    partition: int
    position: int
    offset: int
    reachable: bool
    deleted: bool
    digest: bytes
    transactional: tuple[bytes, int, bytes, bytes]


@dataclass
class Result:
    """Everything that the comparers look at."""

    fixture: fixtures.Fixture
    log_dir: Path
    plan: Plan
    entries: tuple[Entry, ...]
    seen: list[Seen]
    seconds: float
    peak: int

    @property
    def application(self) -> dict[str, CheckedLog]:
        """Partitions of application topics that have a log, as ``topic/partition``."""
        return {
            f"{topic}/{partition}": found.log
            for (topic, partition), found in self.plan.partitions.items()
            if topic != INTERNAL and found.log.segments
        }

    def only(self) -> CheckedLog:
        """The only partition that the case is about: the one with a fault, or the only one."""
        logs = self.application
        for fault in self.fixture.case["fault"]:
            for log in logs.values():
                if any(scan.segment.path == fault["path"] for scan in log.segments):
                    return log
                if str(fault["path"]).replace(".index", ".log") in {
                    scan.segment.path for scan in log.segments
                }:
                    return log
        assert len(logs) == 1, f"which partition does the fact mean? {sorted(logs)}"
        return next(iter(logs.values()))

    @cached_property
    def page(self) -> list[str]:
        return list(verdict_text.page(self.plan))


def judge(fixture: fixtures.Fixture, log_dir: Path) -> Result:
    """Run the plan on a materialised copy and prove that it left no trace."""
    seen: list[Seen] = []

    def sink(batch: RecordBatch) -> None:
        segment = batch.segment
        for item in batch:
            record = item.record
            seen.append(
                Seen(
                    segment.path,
                    segment.topic,
                    segment.partition,
                    item.position,
                    record.offset,
                    batch.reachable,
                    segment.deleted,
                    hashlib.sha256(repr(record).encode()).digest(),
                    (
                        record.transactional_id,
                        record.epoch,
                        record.transaction_state,
                        record.transaction_marker,
                    ),
                )
            )

    before = tree(log_dir)
    small = fixture.case["files"]["bytes"] < 100_000
    if small:
        tracemalloc.start()
    # Of this process: a loaded machine is no slow plan.
    start = time.process_time()
    with LogDirectory.at(str(log_dir)) as evidence:
        found = plan_with_records(evidence, fixture.as_of, sink)
        entries = tuple(evidence.entries)
    seconds = time.process_time() - start
    peak = tracemalloc.get_traced_memory()[1] if small else 0
    tracemalloc.stop()
    assert tree(log_dir) == before, "the plan changed the directory"
    return Result(fixture, log_dir, found, entries, seen, seconds, peak)


def tree(root: Path) -> list[tuple[object, ...]]:
    """Names, types, modes, times and contents below ``root``."""
    found: list[tuple[object, ...]] = []
    for folder, directories, files in os.walk(root):
        for name in sorted([*directories, *files]):
            path = Path(folder, name)
            status = path.lstat()
            content = ""
            if path.is_file() and not path.is_symlink() and os.access(path, os.R_OK):
                content = hashlib.sha256(path.read_bytes()).hexdigest()
            found.append(
                (
                    str(path.relative_to(root)),
                    status.st_mode,
                    status.st_size,
                    status.st_mtime_ns,
                    status.st_ctime_ns,
                    content,
                )
            )
    return sorted(found, key=str)


#: Members that say nothing about the finding itself.
NOT_COMPARED = {"also_named", "case", "note", "optional", "count", "last_path"}


def names_of(code: str) -> set[str]:
    """The code, and other names for it in the specification."""
    return {code, *FINDINGS[code].also_named}


def number(value: object) -> object:
    """Ground truth writes numbers above 2^53 as text."""
    return int(value) if isinstance(value, str) and value.isdecimal() else value


def fits(result: Result, item: Finding, expected: Mapping[str, Any]) -> bool:
    """Is this the finding that is expected?"""
    codes = {expected["code"]}
    variants = result.fixture.case.get("accepted_variants", {})
    place = f"{expected['path']}@{expected.get('position')}"
    codes |= set(variants.get("finding_codes", {}).get(place, ()))
    if not codes & names_of(item.code) or item.path != expected["path"]:
        return False
    return all(
        FINDING_MEMBERS[name](result, item, value)
        if name in FINDING_MEMBERS
        else same_detail(item, name, value)
        for name, value in expected.items()
        if name not in NOT_COMPARED | {"code", "path"}
    )


def same_detail(item: Finding, name: str, value: object) -> bool:
    found = item.detail.get(name)
    return name in item.detail and texts(found) == texts(number(value))


def same_position(result: Result, item: Finding, value: object) -> bool:
    anywhere = result.fixture.case.get("accepted_variants", {}).get("position_any")
    return bool(anywhere) or item.position == value


def same_lost(result: Result, item: Finding, value: Mapping[str, int]) -> bool:
    return item.lost is not None and all(
        getattr(item.lost, name) == wanted for name, wanted in value.items()
    )


def same_topic(result: Result, item: Finding, value: str) -> bool:
    return item.detail.get("topic", item.path) == value


def records_before(result: Result, item: Finding, value: int) -> bool:
    scans = [scan for log in result.application.values() for scan in log.segments]
    return any(scan.segment.path == item.path and scan.record_count == value for scan in scans)


FINDING_MEMBERS: dict[str, Callable[[Result, Finding, Any], bool]] = {
    "position": same_position,
    "severity": lambda result, item, value: item.severity == value,
    "effect": lambda result, item, value: item.effect == value,
    "step": lambda result, item, value: item.step == value,
    # The length that was found in a prefix, or the bytes that the finding covers.
    "length": lambda result, item, value: value in {item.length, item.detail.get("found_length")},
    "lost": same_lost,
    "topic": same_topic,
    "lifecycle_epoch": lambda result, item, value: item.detail["epoch"] == value,
    "version": lambda result, item, value: result.plan.manifest.version == value,
    "readable_records_before": records_before,
}


def is_of_kind(item: Finding, expected: Mapping[str, Any]) -> bool:
    """Does an entry with a count mean this finding too? It is the first of one file.

    With ``last_path`` it is the first of all files up to that one.
    """
    if expected["code"] not in names_of(item.code):
        return False
    if "last_path" in expected:
        return expected["path"] <= item.path <= expected["last_path"]
    kind = (item.path, item.severity, item.effect)
    return kind == (expected["path"], expected["severity"], expected["effect"])


def compare_findings(result: Result) -> list[str]:
    """Every expected finding is there once, and nothing else of weight."""
    wrong = []
    left = list(result.plan.findings)
    for expected in result.fixture.case["inspector"]["findings"]:
        matching = [item for item in left if fits(result, item, expected)]
        if "count" in expected:
            counted = [item for item in left if is_of_kind(item, expected)]
            if len(counted) != expected["count"] or counted[:1] != matching[:1]:
                wrong.append(f"expected {expected}, got {len(counted)} of them")
            left = [item for item in left if not is_of_kind(item, expected)]
        elif matching:
            left.remove(matching[0])
        elif not expected.get("optional"):
            near = [item for item in result.plan.findings if item.path == expected["path"]]
            wrong.append(f"missing {expected}; at that path: {near}")
    wrong += [f"not expected: {item}" for item in left if item.severity != "info"]
    return wrong


def texts(value: Any) -> Any:
    """JSON has text keys, and text for large numbers."""
    if isinstance(value, Mapping):
        return {str(name): texts(item) for name, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [texts(item) for item in value]
    if isinstance(value, int) and not isinstance(value, bool) and value > 2**53:
        return str(value)
    return value


def as_ordinary_user(check: Callable[[], list[str]]) -> list[str]:
    """Run ``check`` in a child as nobody where we are root: root reads files of mode 000."""
    if os.geteuid() != 0:
        return check()
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setgroups([])
            os.setgid(NOBODY)
            os.setuid(NOBODY)
            text = "\n".join(check())
        except BaseException:
            text = traceback.format_exc()
        os.write(writing, text.encode())
        os._exit(0)
    os.close(writing)
    with open(reading, encoding="utf-8") as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    return text.splitlines()


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A temporary directory that other accounts may enter (``tmp_path`` is closed to them)."""
    path = Path(tempfile.mkdtemp())
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)
