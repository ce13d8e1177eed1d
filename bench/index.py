"""Measure how fast a database is built, updated and queried.

    python -m bench index                             run all benchmarks, in five minutes
    python -m bench.index build   --records 1000000   run one benchmark at any size
    python -m bench.index growth  --records 1000000 20000000

Each measured time is compared with another one from the same run. A build is compared with the raw
insertion of the same rows, an update with a full build, and a build of 4 million records with a
build of 400,000. The times are for whole commands and include the startup of Python.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, machine, ratio, seconds
from bench.index_data import Shape, append, make, make_consumers
from cursus.evidence.directory import LogDirectory
from cursus.replay.startup import plan
from cursus.replay.survey.survey import survey
from inspect_db.db.database import open_database, read_connection
from inspect_db.db.digest import digest
from inspect_db.load.writer import open_for_writing
from inspect_db.sql import catalogue, session

Result = dict[str, Any]
#: Values for the required parameters of the queries.
_GIVEN: Final = {
    **{"topic": "events", "key": "customer-0007919", "group": "group-7"},
    "moment": "2026-10-01T00:00:00Z",
}


# -- measuring -----------------------------------------------------------------------------


class Command:
    """Runs a command, and measures the times and the peak memory of all its processes."""

    def __init__(
        self, *words: str, code: int = 0, program: str = "inspect_db", python: str = sys.executable
    ) -> None:
        start, before = time.perf_counter(), sum(os.times()[2:4])
        self.child = subprocess.Popen(
            # An earlier release must not import this one from the working directory.
            [python, *(["-P"] if python != sys.executable else []), "-m", program, *words],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.peak_kib = self.peak_rss_kib = self.highest_kib = 0
        watcher = threading.Thread(target=self._watch, daemon=True)
        watcher.start()
        _, self.said = self.child.communicate()
        self.seconds = time.perf_counter() - start
        watcher.join()
        self.cpu_seconds = sum(os.times()[2:4]) - before
        if self.child.returncode != code:
            raise SystemExit(f"{' '.join(words)} failed: {self.said}")

    def _watch(self) -> None:
        while self.child.poll() is None:
            own, shared, highest = family_memory(self.child.pid)
            self.highest_kib = max(self.highest_kib, highest)
            self.peak_kib = max(self.peak_kib, shared)
            self.peak_rss_kib = max(self.peak_rss_kib, own)
            time.sleep(0.05)


def family_memory(process: int) -> tuple[int, int, int]:
    """The resident and the proportional memory of a process and its descendants, in KiB.

    The third number is the proportional memory, or the resident peak of the process if it is
    higher. That peak also shows what happened between two calls.
    """
    own, shared = map(sum, zip(*map(_memory, _family(process)), strict=True))
    try:
        status = Path(f"/proc/{process}/status").read_text("utf-8", "replace")
    except OSError:
        status = ""
    peak = status.partition("VmHWM:")[2].split()
    return own, shared, max(shared, int(peak[0]) if peak else 0)


def _family(process: int) -> list[int]:
    found, waiting = [], [process]
    while waiting:
        at = waiting.pop()
        found.append(at)
        try:
            children = Path(f"/proc/{at}/task/{at}/children").read_text("ascii").split()
        except OSError:
            continue
        waiting += map(int, children)
    return found


def memory_kib(process: int) -> int:
    """The resident memory of a process in KiB."""
    return _memory(process)[0]


def _memory(process: int) -> tuple[int, int]:
    """The resident and the proportional memory of a process in KiB.

    If several processes share a memory page, the sum of their proportional memory counts the page
    only once.
    """
    try:
        lines = Path(f"/proc/{process}/smaps_rollup").read_text("ascii").splitlines()
    except OSError:
        return 0, 0
    sizes = {line.split(":")[0]: line.split()[1] for line in lines[1:]}
    return int(sizes.get("Rss", 0)), int(sizes.get("Pss", 0))


def place(where: str | None) -> AbstractContextManager[Path]:
    """Create a directory that is deleted at the end of the ``with`` block."""
    return Scale(where=where).place()


def built(log_dir: Path, index: Path, *options: str) -> Command:
    """Build a database, and measure the build."""
    return Command("build", str(log_dir), "-o", str(index), *options)


# -- builds -----------------------------------------------------------------------------


def raw_insertion(index: Path, folder: Path, at_a_time: int = 200_000) -> float:
    """Insert the records of a database into an empty table, and measure only the insertion."""
    source = open_database(str(index))
    ((statement,),) = source.execute("select sql from sqlite_schema where name = '_record_rows'")
    other = folder / "raw.db"
    other.unlink(missing_ok=True)
    target = open_for_writing(str(other))
    target.execute(str(statement))
    target.execute("begin")
    cursor = source.execute("select * from _record_rows order by file_id, position")
    spent = 0.0
    insert = f"insert into _record_rows values ({', '.join('?' * 11)})"
    while rows := [row for _, row in zip(range(at_a_time), cursor, strict=False)]:
        spent += seconds(lambda rows=rows: target.executemany(insert, rows))  # type: ignore[misc]
    spent += seconds(lambda: target.execute("commit"))
    target.close()
    source.close()
    other.unlink()
    return spent


def build_against_insertion(records: int, runs: int, where: str | None) -> Result:
    """Compare a build with the raw insertion of the same rows. Also compare a verdict with a scan.

    The time of a build with two jobs includes two startups of Python, which take half a second.
    """
    with place(where) as folder:
        log_dir, index = folder / "logs", folder / "index.db"
        make(log_dir, Shape(records))
        made: dict[str, list[Command]] = {"1": [], "2": []}
        raw: list[float] = []
        for _ in range(runs):  # alternate, so that other load affects all variants
            for jobs, builds in made.items():
                builds.append(built(log_dir, index, "--jobs", jobs))
            raw.append(raw_insertion(index, folder))
        found: Result = {"records": records}
        for jobs, builds in made.items():
            found[f"build_{jobs}_seconds"] = statistics.median(run.seconds for run in builds)
            found[f"build_{jobs}_best"] = min(run.seconds for run in builds)
            found[f"build_{jobs}_peak_mib"] = max(run.peak_kib for run in builds) // 1024
        found["raw_seconds"] = statistics.median(raw)
        found["two_jobs_to_one"] = found["build_1_best"] / found["build_2_best"]
        found["build_to_raw"] = statistics.median(
            plain / run.seconds for plain, run in zip(raw, made["2"], strict=True)
        )
        found["bytes_per_record"] = index.stat().st_size / records
        # Measure only the scan, with all checks and digests, but do not create a row per record.
        scans: dict[str, list[float]] = {"1": [], "2": []}
        for _ in range(runs):
            for jobs, taken in scans.items():
                run = built(log_dir, index, "--records", "none", "--jobs", jobs)
                taken.append(run.seconds)
        found["scan_two_jobs_to_one"] = min(scans["1"]) / min(scans["2"])
        spent = in_turns(runs, scan=lambda: _scan(log_dir), verdict=lambda: _verdict(log_dir))
        found["scan_seconds"] = statistics.median(spent["scan"])
        found["verdict_seconds"] = statistics.median(spent["verdict"])
        found["verdict_to_scan"] = ratio(spent, "verdict", "scan")
        return found


def _scan(log_dir: Path) -> None:
    """Scan all segments with all checks, but do not process the records."""
    with LogDirectory.at(str(log_dir)) as evidence:
        for files in survey(evidence).segments:
            evidence.scan(files.ref)


def _verdict(log_dir: Path) -> None:
    with LogDirectory.at(str(log_dir)) as evidence:
        plan(evidence)


# -- updating ---------------------------------------------------------------------------


def update_against_build(records: int, runs: int, where: str | None) -> Result:
    """Compare a full build with an update after one of many segments has grown."""
    with place(where) as folder:
        log_dir, index, full = folder / "logs", folder / "index.db", folder / "full.db"
        # Each partition has nine segments. The last one is nearly full and has 2.4 % of all bytes.
        each = records // Shape(records).partitions
        shape = Shape(records, segment_records=each // 9 + each // 500 + runs * 1000 // 8)
        make(log_dir, shape)
        first = built(log_dir, index)
        spent, share = [], 0.0
        for at in range(runs):
            start = each + at * 1000
            append(log_dir, 0, start, 1000, shape)
            grown = sorted((log_dir / "events").glob("partition_0_segment_*.log"))[-1]
            whole = sum(path.stat().st_size for path in log_dir.rglob("*.log"))
            share = max(share, grown.stat().st_size / whole)
            spent.append(built(log_dir, index, "--update").seconds)
        again = built(log_dir, full)
        same = _digest(index) == _digest(full)
        fastest = min(first.seconds, again.seconds)
        return {
            "records": records,
            "full_seconds": fastest,
            "update_seconds": statistics.median(spent),
            "update_to_full": statistics.median(spent) / fastest,
            "share_of_bytes_that_grew": share,
            "same_digest": same,
        }


def _digest(index: Path) -> str:
    with read_connection(str(index)) as rows:
        return digest(rows)


# -- growth -----------------------------------------------------------------------------


def growth(sizes: Sequence[int], where: str | None) -> Result:
    """Compare the time, size and memory of builds with different numbers of records."""
    found: list[Result] = []
    for records in sizes:
        with place(where) as folder:
            log_dir, index = folder / "logs", folder / "index.db"
            make(log_dir, Shape(records))
            run = built(log_dir, index)
            found.append(
                {
                    "records": records,
                    "seconds": run.seconds,
                    "bytes": index.stat().st_size,
                    "peak_mib": run.peak_kib // 1024,
                    "peak_rss_mib": run.peak_rss_kib // 1024,
                }
            )
    first, last = found[0], found[-1]
    return {
        "sizes": found,
        "time_ratio": last["seconds"] / first["seconds"],
        "size_ratio": last["bytes"] / first["bytes"],
        "peak_mib": last["peak_mib"],
    }


def one_segment(size: int, where: str | None) -> Result:
    """Measure the memory that a build needs for one very large segment."""
    with place(where) as folder:
        log_dir, index = folder / "logs", folder / "index.db"
        records = size // 213
        make(log_dir, Shape(records, partitions=1, segment_records=records))
        run = built(log_dir, index)
        log = next((log_dir / "events").glob("*.log"))
        return {
            "bytes": log.stat().st_size,
            "records": records,
            "seconds": run.seconds,
            "peak_mib": run.peak_kib // 1024,
            "peak_rss_mib": run.peak_rss_kib // 1024,
        }


# -- asking -----------------------------------------------------------------------------


def queries(records: int, runs: int, where: str | None) -> Result:
    """Measure the median time of each named query in milliseconds.

    The database has 1,000 records in each partition, and many groups. Queries that read the
    table ``records`` are compared with a query that scans this table and counts the matching
    records.
    """
    with place(where) as folder:
        log_dir, index = folder / "logs", folder / "index.db"
        make(log_dir, Shape(records, partitions=max(records // 1000, 4)))
        make_consumers(log_dir, groups=records // 200, snapshots=2)
        built(log_dir, index)
        connection = open_database(str(index))
        spent: dict[str, float] = {}
        asked = {
            name: query
            for name, query in catalogue.named_queries().items()
            if not query.databases and "payloads" not in query.needs
        }
        for name, query in asked.items():
            given = {p.name: _GIVEN[p.name] for p in query.parameters if p.required}

            def ask(query: Any = query, given: dict[str, str] = given) -> float:
                return seconds(lambda: list(session.run(connection, query, given)[1]))

            spent[name] = 1000 * statistics.median(ask() for _ in range(runs))
        count = "select count(*) from records where key = 'nobody'"
        counted = 1000 * statistics.median(
            seconds(lambda: connection.execute(count).fetchall()) for _ in range(runs)
        )
        connection.close()
        scanning = {name for name, query in asked.items() if query.needs}
        return {
            "records": records,
            "milliseconds": spent,
            "slowest": max(value for name, value in spent.items() if name not in scanning),
            "slowest_scan_to_count": max(spent[name] for name in scanning) / counted,
        }


# -- benchmarks ----------------------------------------------------------------------------


def benchmarks() -> list[Benchmark]:
    """The benchmarks of databases."""
    return [
        Benchmark(
            "index build",
            lambda scale: _figures(build_against_insertion(_size(scale, 2_000_000), *_runs(scale))),
            (
                Goal("build_to_raw", at_least=0.7),
                Goal("scan_two_jobs_to_one", at_least=1.4),
                Goal("verdict_to_scan", at_most=1.3),
                Goal("bytes_per_record", at_most=90),
            ),
        ),
        Benchmark(
            "index update",
            lambda scale: _figures(update_against_build(_size(scale, 4_000_000), *_runs(scale))),
            (Goal("update_to_full", at_most=0.07), Goal("same_digest", at_least=1)),
        ),
        Benchmark(
            "index growth",
            lambda scale: _figures(
                growth([_size(scale, 400_000), _size(scale, 4_000_000)], scale.where)
            ),
            (
                Goal("time_ratio", at_most=12.5),
                Goal("size_ratio", at_most=10.25),
                Goal("peak_mib", at_most=700),
            ),
        ),
        Benchmark(
            "index one segment",
            lambda scale: _figures(one_segment(_size(scale, 1 << 30), scale.where)),
            (Goal("peak_mib", at_most=700),),
        ),
        Benchmark(
            "index queries",
            lambda scale: _figures(queries(_size(scale, 1_000_000), *_runs(scale))),
            (Goal("slowest", at_most=300), Goal("slowest_scan_to_count", at_most=5)),
        ),
    ]


def _size(scale: Scale, full: int) -> int:
    return max(full // 1000, 8000) if scale.quick else full


def _runs(scale: Scale) -> tuple[int, str | None]:
    return min(scale.runs, 3), scale.where


def _figures(found: Result) -> Figures:
    return {name: float(value) for name, value in found.items() if isinstance(value, (int, float))}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark that is given on the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument(
        "what", choices=["build", "update", "growth", "one-segment", "queries", "all"]
    )
    parser.add_argument("--records", type=int, nargs="+", default=[10_000_000])
    parser.add_argument("--bytes", type=int, default=4 << 30, help="of one segment")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--in", dest="where", help="where the data is made")
    given = parser.parse_args(arguments)
    most, runs, where = max(given.records), given.runs, given.where
    steps: dict[str, Callable[[], Result]] = {
        "build": lambda: build_against_insertion(most, runs, where),
        "update": lambda: update_against_build(most, runs, where),
        "growth": lambda: growth(sorted(given.records), where),
        "one-segment": lambda: one_segment(given.bytes, where),
        "queries": lambda: queries(most, runs, where),
    }
    chosen = steps if given.what == "all" else {given.what: steps[given.what]}
    found = {"machine": machine()} | {name: step() for name, step in chosen.items()}
    print(json.dumps(found, indent=2))


if __name__ == "__main__":
    main()
