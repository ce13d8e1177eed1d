"""What record checksums cost: CPU time, latency, memory, and disk space beside a compacted log.

The baseline is this release with ``log_record_checksums`` off. To compare with an earlier release
instead, set ``BASELINE_PYTHON`` to the interpreter of its environment.
"""

import json
import os
import statistics
import subprocess
import sys
from functools import partial
from pathlib import Path

from bench.harness import Benchmark, Figures, Goal, Scale
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record

_WORKLOAD = str(Path(__file__).with_name("checksums_workload.py"))
_LIMITS = {"send": 1.05, "bulk": 1.15, "consume": 1.1, "verdict": 1.25, "start": 1.25}


def _measure_cost(records: int, scale: Scale) -> Figures:
    """Alternate between both sides, and return the medians of the figures and of their ratios."""

    def run(python: str, *options: str) -> Figures:
        with scale.place() as place:
            count = str(1000 if scale.quick else records)
            command = [python, "-P", _WORKLOAD, str(place / "logs"), count, *options]
            return dict(json.loads(subprocess.check_output(command, cwd=place)))

    earlier = os.environ.get("BASELINE_PYTHON")
    baseline = [earlier] if earlier else [sys.executable, "off"]
    rounds = [(run(sys.executable), run(*baseline)) for _ in range(scale.runs)]
    figures = {}
    for name in rounds[0][0]:
        figures[name] = statistics.median(new[name] for new, _ in rounds)
        figures[f"{name}_ratio"] = statistics.median(new[name] / old[name] for new, old in rounds)
    return figures


def _measure_compacted(scale: Scale) -> Figures:
    """Update 900 keys ten million times in ten segments. Each has ten keys that never change."""
    updates = [Record(key=b"hot-%d" % (n % 900), payload=b"x" * 100) for n in range(1000)]
    figures: Figures = {}
    with scale.place() as place, BlockingRuntime.start(str(place)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("table", {"partitions": 1, "cleanup_policy": "compact"})
        for number in range(1, 101):
            for _ in range(0 if scale.quick else 20):
                storage.publish("table", 0, updates * 5)
            storage.publish("table", 0, [Record(key=b"cold-%d" % number, payload=b"x" * 100)])
            if number % 10 == 0:
                storage.partition("table", 0).roll()
                storage.compact("table", 0)
            for kind in ("log", "crc") if number in {10, 100} else ():
                size = sum(path.stat().st_size for path in place.glob(f"table/*.{kind}"))
                figures[f"{kind}_bytes_after_{number // 10}_million"] = size
    return figures


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this module."""
    goals = [Goal(f"{name}_ratio", at_most=limit) for name, limit in _LIMITS.items()]
    return [
        Benchmark("checksums cost", partial(_measure_cost, 1_000_000), goals),
        Benchmark("tenfold checksums cost", partial(_measure_cost, 10_000_000), goals),
        Benchmark("checksums compacted", _measure_compacted),
    ]
