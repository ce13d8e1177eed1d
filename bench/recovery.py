"""Compare salvage and restore with the script that a user would write instead.

    python -m bench recovery                a million records in four partitions
    python -m bench "tenfold recovery"      ten million records, once
    python -m bench "downtime records"      ``recover`` and ``replace`` of what a broker wrote; also
                                            with events, snapshots, partitions or transactions
    python -m bench "tenfold downtime"      ten times the records, events and snapshots, and a mixed
                                            store that checks the estimate of docs/performance.md

The stores of ``downtime`` have lost their manifest, so that they are translated. ``bench.repair``
measures storage that keeps its offsets.

The downtime is wall time. The other times are CPU times of all processes, and the broker that
receives the restore is counted apart. All include the startup of Python.
"""

import json
import os
import random
import shutil
import struct
import subprocess
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import aged_data, written_data
from bench.harness import Benchmark, Figures, Goal, Scale, ratio, seconds
from bench.index import Command
from bench.server import served
from cursus import layout
from cursus.formats.metadata import manifest as topic_manifest

RECORDS: Final = 1_000_000
PARTITIONS: Final = 4
_TOPIC: Final = "events"
#: The number of records in each kind of directory of :mod:`bench.written_data`.
_WRITTEN: Final = {
    "records": 2_000_000,
    "events": 200_000,
    "snapshots": 200_000,
    "partitions": 1_000_000,
    "transactions": 100_000,
}


def benchmarks() -> list[Benchmark]:
    """The benchmarks of a recovery."""
    goals = [Goal("salvage_to_script", at_most=0.6), Goal("restore_to_script", at_most=1.5)]
    return [
        Benchmark("recovery", lambda scale: recovery(scale, RECORDS), goals),
        Benchmark(
            "tenfold recovery", lambda scale: recovery(replace(scale, runs=1), 10 * RECORDS), goals
        ),
        *(
            Benchmark(f"downtime {kind}", partial(downtime, kind, count))
            for kind, count in _WRITTEN.items()
        ),
        *(
            Benchmark(
                f"tenfold downtime {kind}", partial(downtime, kind, 10 * _WRITTEN[kind], runs=1)
            )
            for kind in ("records", "events", "snapshots")
        ),
        Benchmark("tenfold downtime mixed", partial(downtime, "mixed", 8_000_000, runs=1)),
    ]


def _write_logs(log_dir: Path, count: int) -> None:
    """Keyed records of 168 to 231 bytes."""
    (log_dir / _TOPIC).mkdir(parents=True)
    declared = topic_manifest.TopicDefinition(_TOPIC, 1, 1, PARTITIONS, 1)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([declared]))
    chance = random.Random(1)
    text = chance.randbytes(2048).hex().encode()
    for partition in range(PARTITIONS):
        head = b"CDM2" + struct.pack(">H6sI", 6, _TOPIC.encode(), partition)
        with (log_dir / _TOPIC / layout.segment_log(partition, 0)).open("wb") as log:
            for offset in range(count // PARTITIONS):
                size, at = 72 + chance.getrandbits(6), chance.getrandbits(11)
                body = head + struct.pack(">QH3sQQI", offset, 3, b"app", offset + 1, 0, size)
                body += text[at : at + size] + bytes(16) + b"\0\12key-%06d" % (offset % 50_000)
                log.write(struct.pack(">I", len(body) + 22) + body + bytes(22))


def script(log_dir: Path, output: Path) -> None:
    """The yardstick: slice each frame, and print it with ``json.dumps``."""
    with output.open("w") as out:
        for path in sorted(log_dir.glob("*/*.log")):
            with path.open("rb") as log:
                while head := log.read(4):
                    data = log.read(int.from_bytes(head, "big"))
                    at = 6 + int.from_bytes(data[4:6], "big")
                    topic = data[6:at].decode()
                    partition, offset, size = struct.unpack_from(">IQH", data, at)
                    at += 14 + size + 16
                    end = at + 4 + int.from_bytes(data[at : at + 4], "big")
                    value = data[at + 4 : end].decode()
                    at = end + 2 + int.from_bytes(data[end : end + 2], "big") + 12
                    at += 2 + int.from_bytes(data[at : at + 2], "big")
                    key = data[at + 2 : at + 2 + int.from_bytes(data[at : at + 2], "big")].decode()
                    line = {"topic": topic, "partition": partition, "offset": offset}
                    print(json.dumps(line | {"key": key, "value": value}), file=out)


def recovery(scale: Scale, count: int) -> Figures:
    """Run the script, the salvage and the restore in turns."""
    spent: dict[str, list[float]] = {"script": [], "salvage": [], "restore": [], "broker": []}
    with scale.place() as place:
        _write_logs(place / "old", 800 if scale.quick else count)
        for _ in range(scale.runs):
            work = place / "work"
            work.mkdir()
            before = time.process_time()
            script(place / "old", work / "script.jsonl")
            spent["script"].append(time.process_time() - before)
            (work / "script.jsonl").unlink()
            salvage = Command("salvage", str(place / "old"), "-o", str(work / "saved"))
            with served(work / "new") as server:
                before = server.processor_time
                words = (str(work / "saved"), "--execute", f"--broker=127.0.0.1:{server.port}")
                restore = Command("restore", *words, program="cursus.cli.main")
                spent["broker"].append(server.processor_time - before)
            spent["salvage"].append(salvage.cpu_seconds)
            spent["restore"].append(restore.cpu_seconds)
            shutil.rmtree(work)
    return {
        "script_cpu_s": median(spent["script"]),
        **{f"{name}_to_script": ratio(spent, name, "script") for name in list(spent)[1:]},
        "salvage_s": salvage.seconds,
        "salvage_cores": salvage.cpu_seconds / salvage.seconds,
        "salvage_mib": salvage.peak_kib / 1024,
        "restore_s": restore.seconds,
        "restore_mib": restore.peak_kib / 1024,
    }


def downtime(kind: str, count: int, scale: Scale, runs: int = 3) -> Figures:
    """Compare the wall time of a translation and ``replace`` with that of writing the records."""
    done: dict[str, list[Command]] = {"recover": [], "replace": []}
    with scale.place() as place:
        count = 800 if scale.quick else count
        if kind == "mixed":  # a broker would need too long for its transactions
            writing = seconds(partial(aged_data.write_mixed, place / "damaged", count))
        else:
            writing = written_data.write(place / "damaged", kind, count)
        written_data.zero_a_sector(place / "damaged")
        (place / "damaged" / layout.MANIFEST).unlink()
        size = sum(path.stat().st_size for path in place.glob("damaged/*/*.log"))
        for _ in range(min(scale.runs, runs)):
            work = place / "work"
            old, new = str(work / "old"), str(work / "new")
            work.mkdir()
            subprocess.run(["cp", "-a", str(place / "damaged"), old], check=True)  # keeps the holes
            os.sync()
            done["recover"].append(Command("recover", old, "-o", new, code=3))
            words = ("--log-dir", old, "--with", new, "--archive", str(work / "archive"))
            done["replace"].append(
                Command("replace", *words, "--execute", program="cursus.cli.main")
            )
            shutil.rmtree(work)
    found = {"writing_s": writing, "log_mb": size / 1e6}
    for name, commands in done.items():
        found[f"{name}_s"] = median(item.seconds for item in commands)
        found[f"{name}_cpu_s"] = median(item.cpu_seconds for item in commands)
        found[f"{name}_mib"] = max(item.peak_kib for item in commands) / 1024
        found[f"{name}_to_writing"] = found[f"{name}_s"] / writing
    return found | {"mb_per_s": found["log_mb"] / (found["recover_s"] + found["replace_s"])}
