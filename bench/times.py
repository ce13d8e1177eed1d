"""What the times of records cost in the database, and how fast an hour of them is found.

For ratios, set ``BASELINE_PYTHON`` to the interpreter of an earlier release's environment.
"""

import asyncio
import os
import statistics
import subprocess
import sys
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import inspect_db
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from cursus.formats.segment.record_checksums import encode
from inspect_db.datasette.server import instance

_START = 1_788_854_400
#: These read neither of the two columns.
_QUERIES = (
    "select count(*) from records where key = 'key-0007'; "
    "select partition, sum(payload_bytes) from committed_records group by 1"
)


def _write_store(log_dir: Path, records: int, per_second: int) -> None:
    """Write in bulk, and then set the times, because an fsync for each second would take hours."""
    partitions = min(4, per_second)
    batch = [Record(key=b"key-%04d" % n, payload=b'{"n": "%091d"}' % n) for n in range(500)]
    with BlockingRuntime.start(str(log_dir)) as runtime:
        assert runtime.storage is not None
        runtime.storage.create_topic("orders", {"partitions": partitions})
        for number in range(records // len(batch)):
            runtime.storage.publish("orders", number % partitions, batch)
    step = per_second // partitions
    for path in log_dir.glob("orders/*.log"):
        (checksums := path.with_suffix(".crc")).unlink()
        offset, crc = int(path.stem[-20:]), 0
        with path.open("rb") as log, checksums.open("wb") as file:
            length = 4 + int.from_bytes(log.peek(4)[:4])  # all frames have the same
            while frames := [*filter(None, map(log.read, [length] * step))]:
                slots, crc = encode(frames, offset, crc, _START + offset // step)
                file.write(slots)
                offset += len(frames)


def run_inspector(python: str, *arguments: str | Path) -> None:
    """Run the ``inspect-db`` of an interpreter's environment."""
    subprocess.run([python, "-P", "-m", "inspect_db", *arguments], check=True, capture_output=True)


def _measure_hour(path: Path, second: int, runs: int) -> Figures:
    since, until = (f"{datetime.fromtimestamp(second + it, UTC):%FT%TZ}" for it in (0, 3599))
    url = f"/-/cursus/{path.stem}/topic/orders/records?since={since}&until={until}"
    with inspect_db.open(path) as database, asyncio.Runner() as runner:
        datasette = instance(str(path), None)
        runner.run(datasette.invoke_startup())
        spent = in_turns(
            runs,
            named_query=lambda: database.query("written_between", since=since, until=until).rows[0],
            list=lambda: runner.run(datasette.client.get(url)).raise_for_status(),
        )
    return {f"hour_{name}_s": statistics.median(times) for name, times in spent.items()}


def _measure(records: int, per_second: int, scale: Scale) -> Figures:
    records = 2000 if scale.quick else records
    pythons = {"new": sys.executable, "old": os.environ.get("BASELINE_PYTHON")}
    figures: Figures = {}
    with scale.place() as place:
        _write_store(place / "logs", records, per_second)
        for name, *arguments in (("build", f"{place}/logs", "-o"), ("query", "--sql", _QUERIES)):
            works = {
                side: partial(run_inspector, python, name, *arguments, place / f"{side}.db")
                for side, python in pythons.items()
                if python
            }
            spent = in_turns(scale.runs, **works)
            figures[f"{name}_s"] = statistics.median(spent["new"])
            if "old" in spent:
                figures[f"{name}_ratio"] = ratio(spent, "new", "old")
        figures |= {f"{it.stem}_mb": it.stat().st_size / 1e6 for it in place.glob("*.db")}
        middle = _START + records // per_second // 2
        return figures | _measure_hour(place / "new.db", middle, scale.runs)


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this module."""
    goals = [Goal(f"hour_{name}_s", at_most=0.5) for name in ("named_query", "list")]
    if os.environ.get("BASELINE_PYTHON"):
        goals += [Goal(f"{name}_ratio", at_most=1.1) for name in ("build", "query")]
    return [
        Benchmark("times busy", partial(_measure, 1_000_000, 100), goals),
        Benchmark("times quiet", partial(_measure, 1_000_000, 1)),
        Benchmark("tenfold times busy", partial(_measure, 10_000_000, 100), goals),
        Benchmark("tenfold times quiet", partial(_measure, 10_000_000, 1)),
    ]
