"""Measure whole commands on a long history of offset commits.

The yardstick is a plain loop that reads each frame and calls ``json.loads``. Times are on the
clock, except for figures that begin with ``cpu``: these include all processes of a command, and
change less when other programs share the machine. Memory is the peak of the largest process.
"""

import hashlib
import json
import os
import random
import shutil
import sqlite3
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Final

from bench import index_data
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio
from bench.history_data import History, Shape, write_nights
from bench.times import run_inspector
from cursus import layout
from cursus.formats.recovery.checksum_list import encode_line
from inspect_db.db.database import open_database
from inspect_db.pages.consumers import groups
from inspect_db.sql import catalogue, session

MIB: Final = 1 << 20
_GROUP: Final = "group-00007"
_LOOP: Final = """
import json, sys
for path in sys.argv[1:]:
    with open(path, "rb") as log:
        while length := log.read(4):
            frame = log.read(int.from_bytes(length, "big"))
            json.loads(frame[58 : 58 + int.from_bytes(frame[54:58], "big")])
"""
#: A child inherits the peak memory of its parent, so a small process starts each command.
_LAUNCHER: Final = """
import json, os, subprocess, sys, time
begin = time.perf_counter()
child = subprocess.Popen(sys.argv[1:], stdout=subprocess.DEVNULL)
_, status, used = os.wait4(child.pid, 0)
seconds = time.perf_counter() - begin
print(json.dumps([seconds, used.ru_utime + used.ru_stime, used.ru_maxrss / 1024]))
sys.exit(os.waitstatus_to_exitcode(status))
"""


@dataclass(frozen=True)
class Cost:
    """What one command needed."""

    seconds: float
    cpu: float
    mib: float

    def figures(self, name: str) -> Figures:
        """The three values, as figures about ``name``."""
        return {f"{name}_seconds": self.seconds, f"cpu_{name}": self.cpu, f"{name}_mib": self.mib}


def _python(*arguments: object) -> Cost:
    command = [sys.executable, "-S", "-c", _LAUNCHER, sys.executable, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, check=False, text=True)
    if done.returncode:
        raise RuntimeError(f"{arguments} ended with code {done.returncode}: {done.stderr}")
    return Cost(*json.loads(done.stdout))


def _inspect(*arguments: object) -> Cost:
    return _python("-m", "inspect_db", *arguments)


def _milliseconds(name: str, work: Callable[[], object]) -> Figures:
    clock, cpu = [], []
    for _ in range(3):
        begin, used = time.perf_counter(), time.process_time()
        work()
        clock.append(1000 * (time.perf_counter() - begin))
        cpu.append(1000 * (time.process_time() - used))
    return {f"{name}_ms": statistics.median(clock), f"cpu_{name}_ms": statistics.median(cpu)}


def questions(database: Path) -> Figures:
    """Milliseconds until all rows of a named query, or the data of the group page, are there."""
    with (
        closing(open_database(str(database))) as connection,
        closing(sqlite3.connect(database)) as served,  # pages use the module of Python
    ):

        def ask(name: str, **values: str) -> object:
            return list(session.run(connection, catalogue.get(name), values)[1])

        sql = "select committed_at from snapshots where group_name = ? order by revision"
        times = [str(at) for (at,) in connection.execute(sql, (_GROUP,))]
        middle = times[len(times) // 2]
        works: dict[str, Callable[[], object]] = {
            "unread": partial(ask, "unread"),
            "offset_history": partial(ask, "offset_history", group=_GROUP),
            "offsets_at": partial(ask, "offsets_at", moment=middle),
            "group_page": partial(groups.describe_group, served, _GROUP),
        }
        found: Figures = {}
        for name, work in works.items():
            found |= _milliseconds(name, work)
        return found


def commands(scale: Scale, revisions: int) -> Figures:
    """Run each command once on the commits of 50 groups with 8 partitions each."""
    return _commands(scale, Shape(revisions=100 if scale.quick else revisions))


@cache  # a quick run has the same data for all sizes
def _commands(scale: Scale, shape: Shape) -> Figures:
    with scale.place() as folder:
        log_dir, database = folder / "log", folder / "history.db"
        history = History(log_dir, shape)
        logs = sorted((log_dir / layout.INTERNAL_TOPIC).glob("*.log"))
        size = sum(log.stat().st_size for log in logs)
        costs = {"loop": _python("-c", _LOOP, *logs), "verdict": _inspect("verdict", log_dir)}
        costs["build"] = _inspect("build", log_dir, "-o", database)
        stored, answers = database.stat().st_size, questions(database)
        costs["update"] = _inspect("build", log_dir, "-o", database, "--update")
        history.commit(shape.revisions // 100)
        costs["grown_update"] = _inspect("build", log_dir, "-o", database, "--update")
    found = {"log_mib": size / MIB, "database_to_log": stored / size}
    for name, cost in costs.items():
        found |= cost.figures(name)
    for name, base in _COMPARED.items():
        found[f"{name}_to_{base}"] = costs[name].seconds / costs[base].seconds
        found[f"cpu_{name}_to_{base}"] = costs[name].cpu / costs[base].cpu
    return found | answers


_COMPARED: Final = {"verdict": "loop", "build": "loop", "update": "build", "grown_update": "build"}
#: Histories that are large in other ways. With 1,600,000 partitions, a snapshot has 60 MB.
_SHAPES: Final = {
    "wide": Shape(groups=1, revisions=2000, partitions=1000),
    "many_groups": Shape(groups=50_000, revisions=10),
    "huge_snapshot": Shape(groups=1, revisions=1, partitions=1_600_000),
}


def shapes(scale: Scale) -> Figures:
    """Measure the memory for many partitions, many groups, and one very large snapshot."""
    found: Figures = {}
    for name, shape in _SHAPES.items():
        verdict, build = _verdict_and_build(scale, Shape(2, 2, 2) if scale.quick else shape)
        found |= verdict.figures(f"{name}_verdict") | build.figures(f"{name}_build")
    return found


@cache
def _verdict_and_build(scale: Scale, shape: Shape) -> tuple[Cost, Cost]:
    with scale.place() as folder:
        log_dir = History(folder / "log", shape).log_dir
        return _inspect("verdict", log_dir), _inspect("build", log_dir, "-o", folder / "history.db")


def rebuilds(scale: Scale, revisions: int) -> Figures:
    """Time what looks for lost commits, and a query, against ``BASELINE_PYTHON`` if that is set."""
    pythons = {"new": sys.executable, "old": os.environ.get("BASELINE_PYTHON")}
    found: Figures = {}
    with scale.place() as folder:
        history = History(folder / "log", Shape(revisions=2 if scale.quick else revisions))

        def measure(name: str, runs: int, *arguments: str | Path) -> None:
            works = {
                side: partial(run_inspector, python, *arguments, folder / f"{side}.db")
                for side, python in pythons.items()
                if python
            }
            spent: dict[str, list[float]] = {side: [] for side in works}
            for run in range(runs):
                # In a fixed order, the ratio of two updates varied by a tenth between runs.
                for side in random.Random(run).sample([*works], len(works)):
                    spent[side] += in_turns(1, work=works[side])["work"]
            found[f"{name}_s"] = statistics.median(spent["new"])
            if "old" in spent:
                found[f"{name}_ratio"] = ratio(spent, "new", "old")

        update = ("build", str(history.log_dir), "--update", "-o")
        measure("build", 1, *update)
        measure("update", scale.runs, *update)
        sql = f'select max("revision") from snapshots where group_name = "{_GROUP}"'
        measure("query", scale.runs, "query", "--sql", sql)
        for log in (history.log_dir / layout.INTERNAL_TOPIC).glob("*.log"):
            os.truncate(log, 0)
        measure("all_lost", 1, *update)
    return found


def backups(scale: Scale, revisions: int, topic_records: int = 0) -> Figures:
    """Compare ``build --history`` with the build of one directory that has the same commits.

    The figures are CPU seconds, or their ratios within a round. The *allowance* is
    1.5 times that build, plus half a second for each backup. With ``topic_records``, another build
    has backups with a topic of that size.
    """
    shape = Shape(revisions=66 if scale.quick else revisions)
    with scale.place() as folder:
        log_dir, series, uncompacted = folder / "log", folder / "series", folder / "uncompacted"
        write_nights(log_dir, series, uncompacted, shape)
        builds: dict[str, tuple[object, ...]] = {
            "uncompacted": (uncompacted,),
            "history": (log_dir, "--history", series),
            "alone": (log_dir,),
        }
        if topic_records:
            _add_large_topic(series, folder / "large", 1000 if scale.quick else topic_records)
            builds["large_topics"] = (log_dir, "--history", folder / "large")
        costs: dict[str, list[Cost]] = defaultdict(list)
        for _ in range(scale.runs):
            for name, arguments in builds.items():
                database = folder / f"{name}.db"
                database.unlink(missing_ok=True)
                costs[name].append(_inspect("build", *arguments, "-o", database))
                if name != "large_topics":
                    update = _inspect("build", *arguments, "-o", database, "--update")
                    costs[f"{name}_update"].append(update)
        commits = {name: _count_commits(folder / f"{name}.db") for name in builds}
        # A build that leaves backups out would be fast too.
        if len({count for name, count in commits.items() if name != "alone"}) > 1:
            raise RuntimeError(f"the databases have different commits: {commits}")
        found: Figures = {
            "commits": commits["history"],
            "commits_alone": commits["alone"],
            "backups_mib": sum(it.stat().st_size for it in series.rglob("*.log")) / MIB,
            "history_mib": max(cost.mib for cost in costs["history"]),
            "uncompacted_mib": max(cost.mib for cost in costs["uncompacted"]),
        }
        nights = len(os.listdir(series))
    cpu = {name: [cost.cpu for cost in each] for name, each in costs.items()}
    cpu["allowance"] = [1.5 * seconds + 0.5 * nights for seconds in cpu["uncompacted"]]
    found |= {f"cpu_{name}": statistics.median(each) for name, each in cpu.items()}
    pairs = (pair for pair in _WITH_BACKUPS if pair[0] in cpu)
    return found | {f"cpu_{name}_to_{base}": ratio(cpu, name, base) for name, base in pairs}


_WITH_BACKUPS: Final = (
    ("history", "allowance"),
    ("history", "uncompacted"),
    ("large_topics", "history"),
    ("history_update", "alone_update"),
    ("history_update", "uncompacted_update"),
)


def _add_large_topic(series: Path, target: Path, records: int) -> None:
    """Copy a series, and add a topic of 100 partitions to each backup. Links save the space."""
    donor = target.with_name("donor")
    index_data.make(donor, index_data.Shape(records, partitions=100))
    lines = [
        encode_line(f"events/{path.name}", hashlib.sha256(path.read_bytes()).digest())
        for path in sorted((donor / "events").iterdir())
    ]
    shutil.copytree(series, target, copy_function=os.link)
    for backup in target.iterdir():
        shutil.copytree(donor / "events", backup / "events", copy_function=os.link)
        checksums = backup / layout.CHECKSUM_LIST
        listed = checksums.read_bytes()
        checksums.unlink()  # the other series has the same file
        checksums.write_bytes(listed + b"".join(lines))


def _count_commits(database: Path) -> int:
    with closing(sqlite3.connect(database)) as connection:
        return int(connection.execute("select sum(commits) from group_lives").fetchone()[0])


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this group."""
    ratios = [
        Goal("verdict_to_loop", at_most=1),
        Goal("build_to_loop", at_most=3),
        Goal("update_to_build", at_most=0.1),
        Goal("grown_update_to_build", at_most=0.1),
        Goal("database_to_log", at_most=0.6),
    ]
    asked = ("unread", "offset_history", "offsets_at", "group_page")
    full = [
        *ratios,
        Goal("verdict_mib", at_most=200),
        Goal("build_mib", at_most=400),
        *(Goal(f"{name}_ms", at_most=300) for name in asked),
    ]
    tenfold = [*ratios, Goal("verdict_mib", at_most=600), Goal("build_mib", at_most=600)]
    memory = [
        Goal(f"{name}_{command}_mib", at_most=500)
        for name in _SHAPES
        for command in ("verdict", "build")
    ]
    compared = ("update", "query") if os.environ.get("BASELINE_PYTHON") else ()
    unchanged = [Goal(f"{name}_ratio", at_most=1.1) for name in compared]
    allowance = Goal("cpu_history_to_allowance", at_most=1)
    large_topics = Goal("cpu_large_topics_to_history", at_most=1.2)
    return [
        Benchmark(
            "history backups",
            partial(backups, revisions=3003, topic_records=5_000_000),
            [allowance, large_topics],
        ),
        Benchmark("tenfold history backups", partial(backups, revisions=30_030), [allowance]),
        Benchmark("history rebuilds", partial(rebuilds, revisions=1000), unchanged),
        Benchmark("tenfold history rebuilds", partial(rebuilds, revisions=10_000), unchanged),
        Benchmark("history tenth", partial(commands, revisions=1000)),
        Benchmark("history full", partial(commands, revisions=10_000), full),
        Benchmark("history ten times", partial(commands, revisions=100_000), tenfold),
        Benchmark("history shapes", shapes, memory),
    ]
