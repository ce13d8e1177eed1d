"""Compare salvage and restore with the script that a user would write instead.

    python -m bench recovery                a million records in four partitions
    python -m bench "tenfold recovery"      ten million records, once
    python -m bench "damaged recovery"      ``recover`` of two million records with a zeroed sector
    python -m bench "large damaged recovery"    the same with ten million, once

The times are CPU times of all processes, and include the startup of Python. The time of the broker
that receives the restore is counted apart, but that of ``recover`` includes its private broker.
"""

from __future__ import annotations

import json
import random
import shutil
import struct
import time
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final

from bench import damaged_data
from bench.harness import Benchmark, Figures, Goal, Scale, ratio
from bench.index import Command
from bench.server import served
from cursus import layout
from cursus.formats import topic_manifest

RECORDS: Final = 1_000_000
PARTITIONS: Final = 4
_TOPIC: Final = "events"


def benchmarks() -> list[Benchmark]:
    """The benchmarks of a recovery."""
    goals = [Goal("salvage_to_script", at_most=0.6), Goal("restore_to_script", at_most=1.5)]
    whole = [Goal("recover_to_script", at_most=2.5)]
    return [
        Benchmark("recovery", lambda scale: recovery(scale, RECORDS), goals),
        Benchmark(
            "tenfold recovery", lambda scale: recovery(replace(scale, runs=1), 10 * RECORDS), goals
        ),
        Benchmark("damaged recovery", lambda scale: damaged(scale, 2 * RECORDS), whole),
        Benchmark(
            "large damaged recovery",
            lambda scale: damaged(replace(scale, runs=1), 10 * RECORDS),
            whole,
        ),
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


def damaged(scale: Scale, count: int) -> Figures:
    """Run ``recover`` and the script in turns. The script can read only the intact directory."""
    spent: dict[str, list[float]] = {"script": [], "recover": []}
    with scale.place() as place:
        victim = damaged_data.write(place / "intact", "ordinary", 800 if scale.quick else count)
        damaged_data.damage(place / "intact", place / "damaged", victim, sectors=1)
        for _ in range(scale.runs):
            work = place / "work"
            work.mkdir()
            before = time.process_time()
            script(place / "intact", work / "script.jsonl")
            spent["script"].append(time.process_time() - before)
            (work / "script.jsonl").unlink()
            recover = Command("recover", str(place / "damaged"), "-o", str(work / "new"), code=3)
            spent["recover"].append(recover.cpu_seconds)
            shutil.rmtree(work)
    return {
        "script_cpu_s": median(spent["script"]),
        "recover_to_script": ratio(spent, "recover", "script"),
        "recover_s": recover.seconds,
        "recover_mib": recover.peak_kib / 1024,
    }
