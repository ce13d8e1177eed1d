"""Compare whole commands on the records of older releases with the same on current records.

    python -m bench older                 a million records
    python -m bench "tenfold older"       ten million records, once

The times are CPU times of all processes, and include the startup of Python. The current records
are in one segment. Layouts A and B are in segments of 1 MiB, as their releases wrote them.
"""

import random
import shutil
import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench.harness import Benchmark, Figures, Goal, Scale, ratio
from bench.index import Command
from cursus import layout
from cursus.formats.metadata import manifest as topic_manifest

RECORDS: Final = 1_000_000
#: ``unordered`` has unversioned records in the order 1, 3, 5, 0, 2, 4.
FORMS: Final = ("A", "B", "unversioned", "unordered")
COMMANDS: Final = ("verdict", "build", "salvage")
_TOPIC: Final = "events"
_ROLL_BYTES: Final = 1 << 20


def benchmarks() -> list[Benchmark]:
    """The benchmarks of older storage."""
    goals = [Goal(f"{name}_{form}_to_CDM2", at_most=2) for name in COMMANDS for form in FORMS]
    return [
        Benchmark("older records", lambda scale: commands(scale, RECORDS), goals),
        Benchmark(
            "tenfold older records",
            lambda scale: commands(replace(scale, runs=1), 10 * RECORDS),
            goals,
        ),
    ]


def _frames(form: str, count: int) -> Iterator[bytes]:
    """Records of 16 producers, with values of 48 to 111 bytes."""
    chance = random.Random(1)
    text = chance.randbytes(2048).hex().encode()
    head = b"CDM2" * (form == "CDM2") + struct.pack(">H6sI", 6, _TOPIC.encode(), 0)
    for number in range(count):
        offset = number
        if form == "unordered" and number < count - count % 6:
            offset += (1, 2, 3, -3, -2, -1)[number % 6]
        size, at = 48 + chance.getrandbits(6), chance.getrandbits(11)
        producer, sequence = b"\0\6app-%02d" % (offset % 16), offset // 16 + 1
        value, key = text[at : at + size], b"\0\12key-%06d" % (offset % 50_000)
        if form == "A":
            rest = b"%b%b%b%b%b" % (
                producer,
                struct.pack(">QI", sequence, size),
                value,
                key,
                bytes(8),
            )
            body = head + struct.pack(">QI", 0, len(rest)) + rest
        else:
            body = head + struct.pack(">Q8sQQI", offset, producer, sequence, 0, size) + value
            if form != "B":
                body += bytes(16) + key + bytes(22)
        yield struct.pack(">I", len(body)) + body


def write_log(log_dir: Path, form: str, count: int) -> None:
    """Write a log directory with one partition. ``form`` is ``CDM2`` or one of :data:`FORMS`."""
    topic = log_dir / _TOPIC
    topic.mkdir(parents=True)
    if form == "CDM2":
        declared = topic_manifest.TopicDefinition(_TOPIC, 1, 1, 1, 1)
        (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([declared]))
    if form not in {"A", "B"}:
        with (topic / layout.segment_log(0, 0)).open("wb") as log:
            log.writelines(_frames(form, count))
        return
    segment, number = bytearray(), 0
    for frame in _frames(form, count):
        if len(segment) + len(frame) > _ROLL_BYTES:
            (topic / layout.numbered_log(0, number)).write_bytes(segment)
            segment, number = bytearray(), number + 1
        segment += frame
    (topic / layout.numbered_log(0, number)).write_bytes(segment)


def _run(name: str, log_dir: Path, output: Path) -> tuple[float, int]:
    """Run a command. Return its CPU time and its peak memory in KiB."""
    output.mkdir()
    words = () if name == "verdict" else ("-o", str(output / name))
    code = 0 if log_dir.name == "CDM2" else {"verdict": 5, "build": 0, "salvage": 3}[name]
    done = Command(name, str(log_dir), *words, code=code)
    shutil.rmtree(output)
    return done.cpu_seconds, done.peak_kib


def commands(scale: Scale, count: int) -> Figures:
    """Measure each command on each form, in turns."""
    figures: Figures = {}
    forms = ("CDM2", *FORMS)
    with scale.place() as place:
        for form in forms:
            write_log(place / form, form, 600 if scale.quick else count)
        for name in COMMANDS:
            spent: dict[str, list[float]] = {form: [] for form in forms}
            peaks = dict.fromkeys(forms, 0)
            for form in forms * scale.runs:
                seconds, peak = _run(name, place / form, place / "output")
                spent[form].append(seconds)
                peaks[form] = max(peaks[form], peak)
            figures[f"{name}_CDM2_cpu_s"] = min(spent["CDM2"])
            figures |= {f"{name}_{form}_to_CDM2": ratio(spent, form, "CDM2") for form in FORMS}
            figures[f"{name}_CDM2_mib"] = peaks.pop("CDM2") / 1024
            figures[f"{name}_older_mib"] = max(peaks.values()) / 1024
    return figures
