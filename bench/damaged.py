"""Compare whole commands on a damaged log directory with the same commands on the intact one.

    python -m bench damaged               two million records, or fewer of the slower kinds
    python -m bench "tenfold damaged"     twenty million records, once

The times are CPU times of all processes, and include the startup of Python. A command that fills a
missing segment from a copy is compared with the command on the intact directory plus a verdict, so
that both read two directories. ``build`` takes no copy, and only lacks the segment.
"""

import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import damaged_data
from bench.harness import Benchmark, Figures, Goal, Scale, ratio
from bench.index import Command

RECORDS: Final = 2_000_000
#: The number of zeroed sectors. ``None`` stands for a missing segment.
DAMAGE: Final = {"one_sector": 1, "100_sectors": 100, "filled": None}
#: How many times as long each command may take for ordinary records. Other kinds may take 5.
LIMITS: Final = {"verdict": 3, "build": 1.5, "salvage": 1.5}


def benchmarks() -> list[Benchmark]:
    """The benchmarks of damaged storage."""
    found = [
        Benchmark(f"damaged {kind}", partial(commands, kind=kind, count=RECORDS), _goals(kind))
        for kind in damaged_data.KINDS
    ]
    tenfold = Benchmark(
        "tenfold damaged ordinary",
        lambda scale: commands(replace(scale, runs=1), "ordinary", 10 * RECORDS),
        _goals("ordinary"),
    )
    return [*found, tenfold]


def _goals(kind: str) -> list[Goal]:
    return [
        Goal(f"{name}_{case}_to_intact", at_most=limit if kind == "ordinary" else 5)
        for name, limit in LIMITS.items()
        for case in DAMAGE
    ]


def _run(name: str, place: Path, case: str, kind: str) -> Command:
    output = place / "output"
    output.mkdir()
    words = [] if name == "verdict" else ["-o", str(output / name)]
    words += ["--fill-from", str(place / "intact")] * (case == "filled" and name != "build")
    done = Command(name, str(place / case), *words, code=_exit_code(name, case, kind))
    shutil.rmtree(output)
    return done


def _exit_code(name: str, case: str, kind: str) -> int:
    if name == "build" or (case == "intact" and kind != "older"):
        return 0
    if name == "verdict":
        return 4 if case == "filled" and kind in {"ordinary", "transactions"} else 5
    return 0 if kind == "offsets" or (case == "filled" and kind != "older") else 3


def commands(scale: Scale, kind: str, count: int) -> Figures:
    """Measure each command on the intact directory and on each damaged one, in turns."""
    with scale.place() as place:
        victim = damaged_data.write(place / "intact", kind, 8000 if scale.quick else count)
        for case, sectors in DAMAGE.items():
            few = min(sectors, 3) if scale.quick and sectors else sectors
            damaged_data.damage(place / "intact", place / case, victim, sectors=few)
        return measured(place, kind, scale.runs)


def measured(place: Path, kind: str, runs: int) -> Figures:
    """``place`` has a directory for each case."""
    figures: Figures = {}
    cases = ("intact", *DAMAGE)
    for name in LIMITS:
        spent: dict[str, list[float]] = {case: [] for case in cases}
        peaks = dict.fromkeys(cases, 0)
        for case in cases * runs:
            done = _run(name, place, case, kind)
            spent[case].append(done.cpu_seconds)
            peaks[case] = max(peaks[case], done.peak_kib)
        figures |= {f"{name}_{case}_cpu_s": median(spent[case]) for case in cases}
        spent["both"] = [it + figures["verdict_intact_cpu_s"] for it in spent["intact"]]
        for case in DAMAGE:
            against = "both" if case == "filled" and name != "build" else "intact"
            figures[f"{name}_{case}_to_intact"] = ratio(spent, case, against)
        figures[f"{name}_intact_mib"] = peaks.pop("intact") / 1024
        figures[f"{name}_damaged_mib"] = max(peaks.values()) / 1024
    return figures
