"""Compare ``cursus repair`` with a recovery, for one zeroed sector in what a broker has written.

    python -m bench "repair segment"        a segment of 1 GiB
    python -m bench "repair beside"         a tenth of that, alone and beside 1 GiB of intact logs

If ``BASELINE_PYTHON`` is the interpreter of an earlier release, the verdict is compared with its.
"""

import os
import shutil
import subprocess
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import written_data
from bench.harness import Benchmark, Figures, Goal, Scale, ratio
from bench.index import Command

#: This many records nearly fill a segment of the default size.
_RECORDS: Final = 4_500_000
_cursus: Final = partial(Command, program="cursus.cli.main")


def benchmarks() -> list[Benchmark]:
    """The benchmarks of a repair."""
    goals = [Goal("repair_to_recovery", at_most=0.25), Goal("repair_mib", at_most=300)]
    if os.environ.get("BASELINE_PYTHON"):
        goals.append(Goal("verdict_to_baseline", at_most=1.2))
    return [
        Benchmark("repair segment", measure_segment, goals),
        Benchmark("repair beside", measure_intact_data, [Goal("added_checks", at_most=2)]),
    ]


def _copy(source: Path, target: Path) -> str:
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", str(source), str(target)], check=True)  # keeps the holes
    os.sync()
    return str(target)


def _repair(damaged: Path, backup: Path, work: Path) -> Command:
    shutil.rmtree(work / "archive", ignore_errors=True)
    words = ("--log-dir", _copy(damaged, work / "log"), "--archive", str(work / "archive"))
    return _cursus("repair", *words, "--from", str(backup), "--execute")


def measure_segment(scale: Scale) -> Figures:
    """Run the verdict, the repair, and ``recover`` with ``replace``, all with the same backup."""
    done: dict[str, list[Command]] = {"verdict": [], "repair": [], "recover": [], "replace": []}
    baseline = []
    with scale.place() as place:
        damaged, backup, new = place / "damaged", place / "backup", str(place / "work/new")
        written_data.write(damaged, "segment", 800 if scale.quick else _RECORDS)
        _cursus("backup", "--log-dir", str(damaged), "-o", str(backup))
        written_data.zero_a_sector(damaged)
        size = max(path.stat().st_size for path in damaged.glob("*/*.log"))
        fill = ("--fill-from", str(backup))
        for _ in range(min(scale.runs, 3)):
            (work := place / "work").mkdir()
            done["verdict"].append(Command("verdict", str(damaged), *fill, code=5))
            if python := os.environ.get("BASELINE_PYTHON"):
                baseline.append(Command("verdict", str(damaged), *fill, code=5, python=python))
            done["repair"].append(_repair(damaged, backup, work))
            log_dir = _copy(damaged, work / "log")
            done["recover"].append(Command("recover", log_dir, "-o", new, *fill))
            words = ("--log-dir", log_dir, "--with", new, "--archive", str(work / "old"))
            done["replace"].append(_cursus("replace", *words, "--execute"))
            shutil.rmtree(work)
    found = {"segment_mib": size / (1 << 20)}
    for name, commands in done.items():
        found[f"{name}_s"] = median(item.seconds for item in commands)
        found[f"{name}_cpu_s"] = median(item.cpu_seconds for item in commands)
        found[f"{name}_mib"] = max(item.highest_kib for item in commands) / 1024
    recovery_seconds = found["recover_cpu_s"] + found["replace_cpu_s"]
    found["repair_to_recovery"] = found["repair_cpu_s"] / recovery_seconds
    if baseline:
        spent = {"new": done["verdict"], "old": baseline}
        seconds = {name: [it.seconds for it in commands] for name, commands in spent.items()}
        found["verdict_to_baseline"] = ratio(seconds, "new", "old")
    return found


def measure_intact_data(scale: Scale) -> Figures:
    """Compare what intact data adds to a repair with what it adds to a startup check."""
    found: dict[str, float] = {}
    with scale.place() as place:
        log_dir, damaged, backup = place / "written", place / "damaged", place / "backup"
        count = 800 if scale.quick else _RECORDS // 10
        for name, kind, records in (
            ("alone", "segment", count),
            ("beside", "records", 10 * count),
        ):
            written_data.write(log_dir, kind, records)
            shutil.rmtree(backup, ignore_errors=True)
            _cursus("backup", "--log-dir", str(log_dir), "-o", str(backup))
            _copy(log_dir, damaged)
            written_data.zero_a_sector(damaged, "clicks")
            runs = [
                (Command("verdict", str(log_dir)), _repair(damaged, backup, place))
                for _ in range(scale.runs)
            ]
            found[f"check_{name}_cpu_s"] = median(check.cpu_seconds for check, _ in runs)
            found[f"repair_{name}_cpu_s"] = median(repair.cpu_seconds for _, repair in runs)
            found[f"repair_{name}_s"] = median(repair.seconds for _, repair in runs)
    check, repair = (
        found[f"{it}_beside_cpu_s"] - found[f"{it}_alone_cpu_s"] for it in ("check", "repair")
    )
    return found | {"added_checks": repair / max(check, 0.01)}
