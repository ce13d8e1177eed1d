"""Measure ``cursus backup`` of a running broker against ``cp -a`` and ``sha256sum``.

The backup also syncs every file, which ``cp`` does not. A client publishes one record after the
other, once beside a cut and once for the same time without one.

``night`` compares one run of a series with the three commands that make the same checks.
``series`` measures the verdict with the configured backups, whose number must not matter.
"""

import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from bench import aged_data
from bench.bad_day import _served
from bench.harness import Benchmark, Figures, Goal, Scale, seconds
from bench.index_data import Shape, make
from cursus.backup.sources import open_source

_PAYLOAD: Final = 4000
#: ``cp`` fails if the broker renames a checkpoint meanwhile, but it copies everything else.
_BY_HAND: Final = 'cp -a "$1" "$2"; find "$2" -type f -exec sha256sum {} + > /dev/null'
_NIGHT: Final = "cursus backup --log-dir logs --series series --keep 1"
_STEPS_OF_A_NIGHT: Final = """
cursus backup --log-dir logs -o copy
inspect-db verdict logs --fill-from series/2*Z
cursus-storage backup validate --log-dir copy
rm -rf copy
"""
#: Runs ``cursus``, and prints its peak memory in KiB. ``ru_maxrss`` would include the parent's.
_MEASURED: Final = """
from cursus.cli.main import run
assert run() == 0
print(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
"""


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this module."""
    goals = (
        Goal("times_cp_and_sha256sum", at_most=1.5),
        Goal("memory_times_tenth", at_most=1.2),
        Goal("cut_delay_ms", at_most=100),
    )
    night_goals = (Goal("cpu_times_steps", at_most=1.1), Goal("tenth_cpu_times_steps", at_most=1.1))
    series_goals = (
        Goal("good_times_one", at_most=1.15),
        Goal("suspect_times_one", at_most=1.15),
        Goal("damaged_times_one", at_most=1.5),  # a trial repair shows that the others are needless
    )
    return [
        Benchmark("backup", backup, goals),
        Benchmark("night", night, night_goals),
        Benchmark("series", series, series_goals),
    ]


def backup(scale: Scale) -> Figures:
    """Back up 2 GB in 1,000 partitions, and a tenth of the data for a comparison of the memory."""
    size, partitions = (2_000_000, 4) if scale.quick else (2_000_000_000, 1000)
    with scale.place() as place:
        tenth, log_dir, copy = place / "tenth", place / "logs", place / "copy"
        make(tenth, Shape(size // 10 // _PAYLOAD, partitions, payload=_PAYLOAD))
        _, tenth_kib = _back_up(tenth, copy)
        make(log_dir, Shape(size // _PAYLOAD, partitions, payload=_PAYLOAD))
        with _served(log_dir, None) as broker, broker.client() as client:
            publish = partial(client.ask, "PUBLISH", topic="events", producerId="p", message="x")
            for partition in range(partitions):
                publish(partition=partition)
            longest = [_beside_a_cut(log_dir, partial(publish, partition=0)) for _ in range(9)]
            runs = [(_by_hand(log_dir, copy), *_back_up(log_dir, copy)) for _ in range(scale.runs)]
    by_hand, ours, kib = map(statistics.median, zip(*runs, strict=True))
    return {
        "cp_and_sha256sum_s": by_hand,
        "backup_s": ours,
        "times_cp_and_sha256sum": statistics.median(run[1] / run[0] for run in runs),
        "memory_mib": kib / 1024,
        "memory_times_tenth": kib / tenth_kib,
        "longest_publish_beside_cut_ms": 1000 * statistics.median(cut for cut, _ in longest),
        "cut_delay_ms": 1000 * statistics.median(cut - calm for cut, calm in longest),
    }


def night(scale: Scale) -> Figures:
    """Measure the CPU time of a good backup run with ten million records, and with a million."""
    records = 1000 if scale.quick else 10_000_000
    figures: dict[str, float] = {}
    for prefix, count in (("tenth_", records // 10), ("", records)):
        with scale.place() as place:
            aged_data.KINDS["records"](place / "logs", count)
            (place / "series").mkdir()
            measure = partial(_measure_cpu_seconds, place)
            measure(_NIGHT)
            runs = [(measure(_NIGHT), measure(_STEPS_OF_A_NIGHT)) for _ in range(scale.runs)]
        figures[f"{prefix}cpu_s"] = statistics.median(ours for ours, _ in runs)
        figures[f"{prefix}cpu_times_steps"] = statistics.median(it[0] / it[1] for it in runs)
    return figures


def series(scale: Scale) -> Figures:
    """Measure the CPU time of a verdict on a million records with 0, 1 and 14 backups."""
    grades = {"none": [], "one": [""], "good": [""] * 14, "suspect": ["", *[".suspect"] * 13]}
    with scale.place() as place:
        aged_data.KINDS["records"](place / "logs", 1000 if scale.quick else 1_000_000)
        _measure_cpu_seconds(place, "cursus backup --log-dir logs -o intact")
        grades["damaged"] = grades["suspect"]
        for name, suffixes in grades.items():
            (place / name).mkdir()
            (place / f"{name}.yaml").write_text(f"log_dir: logs\nbackup_series_dir: {name}\n")
            if name == "damaged":
                intact = _measure_verdicts(place, ["none", "one", "good", "suspect"], scale.runs)
                _corrupt_a_record(place / "logs")
                _measure_cpu_seconds(place, "cursus backup --log-dir logs -o corrupt")
            for day, suffix in enumerate(suffixes, 10):
                source = "corrupt" if suffix and name == "damaged" else "intact"
                member = place / name / f"2020-01-{day}T030000Z{suffix}"
                shutil.copytree(place / source, member, copy_function=os.link)
        damaged = _measure_verdicts(place, ["one", "damaged"], scale.runs, status=4)
    return {
        **{f"{name}_cpu_s": spent for name, spent in intact.items()},
        "damaged_one_cpu_s": damaged["one"],
        "damaged_cpu_s": damaged["damaged"],
        "one_times_none": intact["one"] / intact["none"],
        "good_times_one": intact["good"] / intact["one"],
        "suspect_times_one": intact["suspect"] / intact["one"],
        "damaged_times_one": damaged["damaged"] / damaged["one"],
    }


def _measure_verdicts(
    place: Path, names: list[str], runs: int, status: int = 0
) -> dict[str, float]:
    script = f"inspect-db verdict logs --config {{}}.yaml 2>&1 || [ $? = {status} ]"
    rounds = [[_measure_cpu_seconds(place, script.format(it)) for it in names] for _ in range(runs)]
    return dict(zip(names, map(statistics.median, zip(*rounds, strict=True)), strict=True))


def _corrupt_a_record(log_dir: Path) -> None:
    """Change a byte in the value of the last record of the largest log."""
    path = max(log_dir.glob("*/*.log"), key=lambda it: it.stat().st_size)
    data = bytearray(path.read_bytes())
    data[-100] ^= 1
    path.write_bytes(data)


def _measure_cpu_seconds(place: Path, script: str) -> float:
    env = os.environ | {"PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
    before = os.times()
    subprocess.run(["sh", "-ec", script], cwd=place, env=env, check=True, stdout=subprocess.DEVNULL)
    after = os.times()
    user_seconds = after.children_user - before.children_user
    return user_seconds + after.children_system - before.children_system


def _by_hand(log_dir: Path, copy: Path) -> float:
    os.sync()
    words = ["sh", "-c", _BY_HAND, "sh", str(log_dir), str(copy)]
    spent = seconds(partial(subprocess.run, words, check=True))
    shutil.rmtree(copy)
    return spent


def _back_up(log_dir: Path, copy: Path) -> tuple[float, int]:
    """Return the seconds and the peak memory in KiB."""
    os.sync()
    words = [sys.executable, "-c", _MEASURED, "backup", "--log-dir", str(log_dir), "-o", str(copy)]
    begin = time.perf_counter()
    said = subprocess.run(words, check=True, stdout=subprocess.PIPE).stdout
    spent = time.perf_counter() - begin
    shutil.rmtree(copy)
    return spent, int(said.split()[-1])


def _beside_a_cut(log_dir: Path, publish: Callable[[], float]) -> tuple[float, float]:
    """Return the longest publish while the broker takes and lists a cut, and without a cut."""

    def cut() -> None:
        with open_source(str(log_dir)) as source:
            assert source.broker_is_running

    def longest(work: Callable[[], None]) -> float:
        with ThreadPoolExecutor(1) as pool:
            beside, found = pool.submit(work), publish()
            while not beside.done():
                found = max(found, publish())
            beside.result()
        return found

    begin = time.perf_counter()
    return longest(cut), longest(partial(time.sleep, time.perf_counter() - begin))
