"""Compare ``inspect-db build`` with a plain loop that inserts one row for each record.

    python -m bench build              a million records or events, or 100,000 transactions
    python -m bench "tenfold build"    ten times as many, once

The times are CPU times of all processes, and include the startup of Python.
"""

import sqlite3
from collections import defaultdict
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import aged_data
from bench.harness import Benchmark, Figures, Scale, ratio
from bench.index import Command, built

_COUNTS: Final = {"records": 1_000_000, "transactions": 100_000, "events": 1_000_000}
#: A build also finds each transaction by its ID and by its producer, so the loop must too.
_INDEXES: Final = {"transactions": ("transactional_id, epoch", "producer, epoch")}


def benchmarks() -> list[Benchmark]:
    """The benchmarks of a build."""
    return [
        Benchmark(f"{prefix}build {kind}", partial(_compare, kind, size * count, runs))
        for prefix, size, runs in (("", 1, 5), ("tenfold ", 10, 1))
        for kind, count in _COUNTS.items()
    ]


def _compare(kind: str, count: int, runs: int, scale: Scale) -> Figures:
    """Run the build and the loop in turns."""
    spent: dict[str, list[float]] = defaultdict(list)
    with scale.place() as place:
        log_dir, ours, plain = place / "logs", place / "build.db", place / "loop.db"
        aged_data.KINDS[kind](log_dir, 1000 if scale.quick else count)
        words = (str(log_dir), str(plain), *_INDEXES.get(kind, ()))
        for _ in range(min(scale.runs, runs)):
            ours.unlink(missing_ok=True)
            plain.unlink(missing_ok=True)
            build = built(log_dir, ours)
            spent["build"].append(build.cpu_seconds)
            spent["loop"].append(Command(*words, program="bench.plain_loop").cpu_seconds)
        # A side that skips some of its work would look fast.
        records = _summarise_records(plain, "true")
        if _summarise_records(ours, "checksum_state = 'intact'") != records:
            raise RuntimeError("the build and the loop have loaded different records")
        return {
            "build_cpu_s": median(spent["build"]),
            "loop_cpu_s": median(spent["loop"]),
            "build_to_loop": ratio(spent, "build", "loop"),
            "build_mib": build.highest_kib / 1024,
            "database_bytes_per_record": ours.stat().st_size / records[0],
        }


def _summarise_records(database: Path, condition: str) -> tuple[int, ...]:
    totals = "count(*), sum(record_offset), sum(payload_bytes), total(length(key))"
    with closing(sqlite3.connect(database)) as connection:
        sql = f"select {totals} from records where {condition}"
        return tuple(connection.execute(sql).fetchone())
