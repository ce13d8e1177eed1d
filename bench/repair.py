"""Compare ``cursus repair`` with ``cursus backup``, for one zeroed sector in a broker's logs.

python -m bench "repair sector"         2 GB in segments of the default size
python -m bench "repair transactions"   0.2 GB of transactions; also with records or events
python -m bench "repair beside"         a twentieth of that, alone and beside intact logs
"""

import os
import shutil
import subprocess
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import aged_data, written_data
from bench.harness import Benchmark, Figures, Goal, Scale
from bench.index import Command
from bench.server import started

#: This many records make 2 GB, and fill almost two segments of the default size.
_RECORDS: Final = 9_000_000
#: The number of each of these that makes about 0.2 GB in four partitions.
_KINDS: Final = {"records": 1_000_000, "events": 1_000_000, "transactions": 300_000}
_cursus: Final = partial(Command, program="cursus.cli.main")


def benchmarks() -> list[Benchmark]:
    """The benchmarks of a repair."""
    goals = [Goal("rebuild_to_backup", at_most=2), Goal("put_back_mib", at_most=300)]
    return [
        Benchmark("repair sector", measure_sector, goals),
        *(Benchmark(f"repair {kind}", partial(measure_kind, kind)) for kind in _KINDS),
        Benchmark("repair beside", measure_intact_data, [Goal("added_checks", at_most=2)]),
    ]


def _copy(source: Path, target: Path) -> str:
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", str(source), str(target)], check=True)  # keeps the holes
    os.sync()
    return str(target)


def _repair(damaged: Path, work: Path, *options: str) -> Command:
    if (archive := work / "archive").exists():
        subprocess.run(["chmod", "-R", "u+w", str(archive)], check=True)
        shutil.rmtree(archive)
    words = ("--log-dir", _copy(damaged, work / "log"), "--archive", str(archive))
    return _cursus("repair", *words, *options, "--execute")


def measure_sector(scale: Scale) -> Figures:
    """Compare the commands on one partition that a broker has written."""
    with scale.place() as place:
        written_data.write(place / "written", "segment", 800 if scale.quick else _RECORDS)
        return _compare_with_backup(place, min(scale.runs, 3))


def measure_kind(kind: str, scale: Scale) -> Figures:
    """Compare the commands on one of the kinds of :mod:`bench.aged_data`."""
    with scale.place() as place:
        aged_data.KINDS[kind](place / "written", 2000 if scale.quick else _KINDS[kind])
        with started(place / "written"):  # the first start creates files
            pass
        return _compare_with_backup(place, min(scale.runs, 3))


def _compare_with_backup(place: Path, runs: int) -> Figures:
    """Run a backup, a repair from that backup, and a repair without any copy."""
    done: dict[str, list[Command]] = {"backup": [], "put_back": [], "rebuild": []}
    log_dir, backup = place / "written", place / "backup"
    for _ in range(runs):
        shutil.rmtree(backup, ignore_errors=True)
        done["backup"].append(_cursus("backup", "--log-dir", str(log_dir), "-o", str(backup)))
    written_data.zero_a_sector(log_dir)
    found = {"logs_mib": sum(it.stat().st_size for it in log_dir.glob("*/*.log")) / (1 << 20)}
    for _ in range(runs):
        done["put_back"].append(_repair(log_dir, place, "--from", str(backup)))
        done["rebuild"].append(_repair(log_dir, place, "--accept-loss"))
    subprocess.run(["chmod", "-R", "u+w", str(place)], check=True)  # an archive is read-only
    for name, commands in done.items():
        found[f"{name}_s"] = median(item.seconds for item in commands)
        found[f"{name}_cpu_s"] = median(item.cpu_seconds for item in commands)
        found[f"{name}_mib"] = max(item.highest_kib for item in commands) / 1024
    return found | {"rebuild_to_backup": found["rebuild_cpu_s"] / found["backup_cpu_s"]}


def measure_intact_data(scale: Scale) -> Figures:
    """Compare what intact data adds to a repair with what it adds to a startup check."""
    found: dict[str, float] = {}
    with scale.place() as place:
        log_dir, damaged, backup = place / "written", place / "damaged", place / "backup"
        count = 800 if scale.quick else _RECORDS // 20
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
                (Command("verdict", str(log_dir)), _repair(damaged, place, "--from", str(backup)))
                for _ in range(scale.runs)
            ]
            found[f"check_{name}_cpu_s"] = median(check.cpu_seconds for check, _ in runs)
            found[f"repair_{name}_cpu_s"] = median(repair.cpu_seconds for _, repair in runs)
            found[f"repair_{name}_s"] = median(repair.seconds for _, repair in runs)
    check, repair = (
        found[f"{it}_beside_cpu_s"] - found[f"{it}_alone_cpu_s"] for it in ("check", "repair")
    )
    return found | {"added_checks": repair / max(check, 0.01)}
