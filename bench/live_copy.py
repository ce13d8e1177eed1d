"""Measure the updates of a live copy: their writes, their CPU time, and their effect on a broker.

This process is the copier, except while a client measures the time of its acknowledgements.
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple

from bench.bad_day import _served
from bench.harness import Benchmark, Figures, Goal, Scale
from bench.index_data import Shape, make
from cursus.backup.live.update import LiveCopy

_PAYLOAD: Final = 4000
_BYTES_PER_PARTITION: Final = 64 << 10


class _Usage(NamedTuple):
    """What a process has used so far. ``written`` counts the pages that it has made dirty."""

    cpu_s: float
    written: int
    memory_kib: int
    descriptors: int


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this module."""
    goals = (
        Goal("written_times_allowed", at_most=1),
        Goal("idle_cpu_s", at_most=0.5),
        Goal("memory_growth", at_most=1.1),
        Goal("more_descriptors", at_most=0),
    )
    return [Benchmark("live copy", live_copy, goals)]


def live_copy(scale: Scale) -> Figures:
    """Follow 2 GB in 1,000 partitions, and a tenth of that in 100."""
    size, partitions = (4_000_000, 10) if scale.quick else (2_000_000_000, 1000)
    tenth = _measure_store(scale, size // 10, partitions // 10)
    figures = _measure_store(scale, size, partitions)
    return {**{f"tenth_{name}": value for name, value in tenth.items()}, **figures}


def _measure_store(scale: Scale, size: int, partitions: int) -> Figures:
    updates, seconds = (10, 0.2) if scale.quick else (1000, 20.0)
    with scale.place() as place:
        log_dir, folder = place / "logs", place / "copy"
        make(log_dir, Shape(size // _PAYLOAD, partitions, payload=_PAYLOAD))
        folder.mkdir()
        with _served(log_dir, None) as broker, broker.client() as client:
            copy, turns = LiveCopy(str(log_dir), str(folder)), cycle(range(partitions))

            def publish() -> float:
                fields = {"topic": "events", "producerId": "p", "message": "x" * _PAYLOAD}
                return client.ask("PUBLISH", partition=next(turns), **fields)

            def grow_and_update(records: int) -> Figures:
                for _ in range(records):
                    publish()
                return _measure_update(copy, broker.process.pid)

            first, records = grow_and_update(partitions), size // 100 // _PAYLOAD
            grow_and_update(records)
            # Each of these also brings the spare side the growth before it, as in a steady state.
            grown = [grow_and_update(records) for _ in range(scale.runs)]
            idle = [grow_and_update(0) for _ in range(9)]
            usages = []
            for _ in range(updates):
                grow_and_update(3)
                usages.append((_read_usage(os.getpid()), _read_usage(broker.process.pid)))
            alone = _find_slowest(publish, seconds)
            words = ["backup", "--log-dir", log_dir, "--update", folder, "--every", "5"]
            with subprocess.Popen([Path(sys.executable).with_name("cursus"), *words]) as copier:
                beside = _find_slowest(publish, seconds)
                copier.terminate()
    (early, broker_early), (late, broker_late) = usages[updates // 10], usages[-1]
    allowed = 3 * records * _PAYLOAD + _BYTES_PER_PARTITION * min(records, partitions)
    return {
        "first_s": first["s"],
        **{f"grown_{name}": statistics.median(it[name] for it in grown) for name in first},
        "written_times_allowed": max(it["written_mb"] for it in grown) * 1e6 / allowed,
        **{f"idle_{name}": statistics.median(it[name] for it in idle) for name in first},
        "memory_growth": late.memory_kib / early.memory_kib,
        "more_descriptors": late.descriptors - early.descriptors,
        "broker_memory_growth": broker_late.memory_kib / broker_early.memory_kib,
        "broker_more_descriptors": broker_late.descriptors - broker_early.descriptors,
        "slowest_ack_alone_ms": 1000 * alone,
        "slowest_ack_beside_copier_ms": 1000 * beside,
    }


def _measure_update(copy: LiveCopy, broker: int) -> Figures:
    own, other, began = _read_usage(os.getpid()), _read_usage(broker), time.perf_counter()
    copy.update()
    spent, own_after = time.perf_counter() - began, _read_usage(os.getpid())
    return {
        "s": spent,
        "cpu_s": own_after.cpu_s - own.cpu_s,
        "broker_cpu_s": _read_usage(broker).cpu_s - other.cpu_s,
        "written_mb": (own_after.written - own.written) / 1e6,
    }


def _read_usage(pid: int) -> _Usage:
    process = Path("/proc", str(pid))

    def read_field(file: str, name: str) -> int:
        return int((process / file).read_text().partition(f"\n{name}:")[2].split()[0])

    user_ticks, system_ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    return _Usage(
        (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK"),
        read_field("io", "write_bytes"),
        read_field("status", "VmRSS"),
        len(os.listdir(process / "fd")),
    )


def _find_slowest(publish: Callable[[], float], seconds: float) -> float:
    end, slowest = time.monotonic() + seconds, 0.0
    while time.monotonic() < end:
        slowest = max(slowest, publish())
    return slowest
