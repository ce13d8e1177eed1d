"""Compare a search for a text in the evidence with a build of the same log directory.

The times are for whole commands. The payloads are JSON with escaped letters, which is the slow
case. One record in the last partition has the text, and the database has no payloads.
"""

import json
import random
import statistics
from pathlib import Path
from typing import Final

import inspect_db
from bench.harness import Benchmark, Figures, Goal, Scale
from bench.index import Command, built
from cursus import layout
from cursus.formats import record
from cursus.formats.metadata import manifest as topic_manifest

_PARTITIONS: Final = 4
_CITIES: Final = ("Köln", "München", "Zürich", "Paris", "São Paulo", "Oslo")
_RARE: Final = {"city": "Nürnberg", "invoice": "INV-4711"}
#: Each text, and the number of records that have it. The name of the topic is in every record, but
#: in no payload. A text in quotes has two meanings, so the files are read twice.
_TEXTS: Final = {
    "plain": ("INV-4711", 1),
    "escaped": ("Nürnberg", 1),
    "topic": ("events", 0),
    "quoted": ('"INV-4711"', 1),
}


def make(log_dir: Path, records: int) -> None:
    """Write a log directory with one topic."""
    (log_dir / "events").mkdir(parents=True)
    definitions = [topic_manifest.TopicDefinition("events", 1, 1, _PARTITIONS, 1)]
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode(definitions))
    chance = random.Random(1)
    orders = (
        {"city": chance.choice(_CITIES), "cents": at, "note": chance.randbytes(24).hex()}
        for at in range(1000)
    )
    block = [record.Record(payload=json.dumps(it).encode(), key=b"k") for it in orders]
    for partition in range(_PARTITIONS):
        encoder, each = record.FrameEncoder(b"events", partition), records // _PARTITIONS
        with (log_dir / "events" / layout.segment_log(partition, 0)).open("wb") as file:
            for offset in range(0, each, len(block)):
                file.writelines(encoder.frames(block, offset))
            if partition == _PARTITIONS - 1:
                file.write(encoder.frame(record.Record(payload=json.dumps(_RARE).encode()), each))


def _search(log_dir: Path, index: Path, text: str) -> Command:
    return Command(
        "query", str(index), "payload_search", f"-ptext={text}", "--evidence", str(log_dir)
    )


def measure(scale: Scale) -> Figures:
    """Time builds and searches in turns, and compare the memory with that for a tenth."""
    records = 40_000 if scale.quick else 2_000_000
    with scale.place() as folder:
        log_dir, index = folder / "logs", folder / "index.db"
        make(folder / "few", records // 10)
        built(folder / "few", folder / "few.db")
        few = _search(folder / "few", folder / "few.db", "events")
        make(log_dir, records)
        builds, searches = [], []
        for _ in range(min(scale.runs, 3)):
            builds.append(built(log_dir, index))
            searches.append({it: _search(log_dir, index, _TEXTS[it][0]) for it in _TEXTS})
        with inspect_db.open(index, log_dir) as database:
            right = all(
                len(database.query("payload_search", text=text).rows) == count
                for text, count in _TEXTS.values()
            )
    found = {"build_seconds": statistics.median(run.seconds for run in builds)}
    for kind in _TEXTS:
        pairs = [(run[kind], build) for run, build in zip(searches, builds, strict=True)]
        found[f"{kind}_to_build"] = statistics.median(a.seconds / b.seconds for a, b in pairs)
        found[f"{kind}_cpu_to_build"] = statistics.median(
            a.cpu_seconds / b.cpu_seconds for a, b in pairs
        )
    peak = max(search.peak_rss_kib for run in searches for search in run.values())
    found |= {"peak_mib": peak / 1024, "peak_to_a_tenth": peak / max(few.peak_rss_kib, 1)}
    return found | {"right": float(right)}


def benchmarks() -> list[Benchmark]:
    """The benchmark of the search."""
    goals = [Goal(f"{kind}_to_build", at_most=2) for kind in _TEXTS]
    goals += [Goal("peak_to_a_tenth", at_most=1.5), Goal("right", at_least=1)]
    return [Benchmark("search", measure, goals)]
