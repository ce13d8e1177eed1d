"""Measure ``inspect-db diff``, ``export`` and ``fleet``. The times are for whole commands.

python -m bench fleet --runs 1              all three
python -m bench "fleet verdict" --runs 3    two workers against one; needs two idle cores
"""

import os
import shutil
import statistics

from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio
from bench.index import Command
from bench.index_data import Shape, make, make_consumers


def diff(scale: Scale) -> Figures:
    """Compare a directory with its copy, and with one in which every record differs."""
    shape = Shape(2000 if scale.quick else 4_000_000)
    peaks = []
    with scale.place() as place:
        first, copy, other = (str(place / name) for name in ("first", "copy", "other"))
        for name, seed in (("first", 1), ("copy", 1), ("other", 2)):
            make(place / name, shape, seed)
        spent = in_turns(
            scale.runs,
            build=lambda: Command("build", first, "-o", str(place / "first.db")),
            equal=lambda: peaks.append(Command("diff", first, copy).peak_kib),
            different=lambda: peaks.append(Command("diff", first, other, code=3).peak_kib),
        )
    return {
        "records": shape.records,
        "build_s": statistics.median(spent["build"]),
        "equal_to_build": ratio(spent, "equal", "build"),
        "different_to_build": ratio(spent, "different", "build"),
        "peak_mib": max(peaks) / 1024,
    }


def export(scale: Scale) -> Figures:
    """Export a directory, and one of a tenth of its size."""
    large = 2000 if scale.quick else 10_000_000
    done = {}
    for records in (large // 10, large):
        with scale.place() as place:
            make(place / "log", Shape(records))
            done[records] = Command("export", str(place / "log"), "-o", str(place / "exports"))
    return {
        "records": large,
        "records_per_s": large / done[large].seconds,
        "peak_mib": done[large].peak_kib / 1024,
        "peak_mib_of_a_tenth": done[large // 10].peak_kib / 1024,
    }


def verdict(scale: Scale) -> Figures:
    """Judge many directories with the same name. One in ten is damaged, and one is missing."""
    count, records = (4, 2000) if scale.quick else (100, 200_000)
    with scale.place() as place:
        make(place / "model", Shape(records))
        make_consumers(place / "model", groups=10, snapshots=20)
        paths = [place / f"node{at}" / "log" for at in range(count)]
        for at, path in enumerate(paths[1:]):
            damaged = at % 10 == 0
            copy = shutil.copy if damaged else os.link  # links save gigabytes
            shutil.copytree(place / "model", path, copy_function=copy)
            if damaged:
                with next(path.glob("events/*.log")).open("r+b") as file:
                    file.seek(-4096, 2)
                    file.write(bytes(512))
        words = ("fleet", "verdict", *map(str, paths), "--jobs")
        spent = in_turns(
            scale.runs,
            one=lambda: Command(*words, "1", code=1),
            two=lambda: Command(*words, "2", code=1),
        )
    return {
        "directories": count,
        "one_worker_s": statistics.median(spent["one"]),
        "one_worker_to_two": ratio(spent, "one", "two"),
    }


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this module."""
    to_build = [Goal(f"{name}_to_build", at_most=3) for name in ("equal", "different")]
    return [
        Benchmark("fleet diff", diff, [*to_build, Goal("peak_mib", at_most=400)]),
        Benchmark("fleet export", export, [Goal("peak_mib", at_most=700)]),
        Benchmark("fleet verdict", verdict, [Goal("one_worker_to_two", at_least=1.6)]),
    ]
