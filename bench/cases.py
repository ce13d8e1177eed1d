"""Reduce six kinds of damage in a directory that the engine wrote with default settings."""

import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.harness import Benchmark, Figures, Goal, Scale, seconds
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.formats.segment import offset_index
from inspect_db import fixtures
from inspect_db.check import judgement

#: Most of the data is in the segment that gets damaged, which is the hardest case.
SHARES: Final = {("orders", 0): 12, ("orders", 1): 2, ("clicks", 0): 3, ("clicks", 3): 3}
LOG: Final = layout.topic_file("orders", layout.segment_log(0, 0))
AS_OF: Final = timestamps.parse_user_time("2030-01-01")

#: A file, a position in it, and the bytes to write there. Without bytes, the file ends there.
Damage = tuple[str, int, bytes]


def write(log_dir: Path, size: int) -> None:
    """About ``size`` bytes of records with random payloads, and groups and transactions."""
    chance = random.Random(1)
    rounds = max(size // (sum(SHARES.values()) * 50 * 320), 4)
    with BlockingRuntime.start(str(log_dir)) as runtime:
        storage = runtime.storage
        assert storage is not None
        for topic in ("orders", "clicks"):
            storage.create_topic(topic, {"partitions": 4})
            storage.register_group(f"{topic}-readers", topic, 4)
        for turn in range(1, rounds + 1):
            for (topic, partition), share in SHARES.items():
                records = [
                    Record(key=b"customer-%05d" % n, payload=chance.randbytes(216))
                    for n in range(share * 50)
                ]
                end = storage.publish(topic, partition, records).stop
                storage.commit_offsets(f"{topic}-readers", topic, {partition: end // 2})
            state = {"id": f"pay-{turn % 50}", "producer": "till", "state": "aborted"}
            times = {"created_at": AS_OF, "updated_at": AS_OF}
            storage.journal_append(state | times | {"revision": turn})


def damages(log_dir: Path) -> dict[str, Damage]:
    """The six kinds of damage."""
    index = offset_index.decode_valid_prefix((log_dir / LOG).with_suffix(".index").read_bytes())
    middle = index.positions[len(index.positions) // 2]
    commits = max((log_dir / layout.INTERNAL_TOPIC).glob("*.log"), key=os.path.getsize)
    data = commits.read_bytes()
    return {
        "torn_tail": (LOG, (log_dir / LOG).stat().st_size - 100, b""),
        "flipped_length": (LOG, middle + 1, b"\x01" if middle < 1 << 24 else b"\x80"),
        "zero_sector": (LOG, middle - middle % 4096, bytes(4096)),
        "wrong_offset": (LOG, middle + 22, b"\x01"),
        "broken_commit": (str(commits.relative_to(log_dir)), data.rindex(b'"offsets"'), b"?"),
        "journal_byte": (layout.JOURNAL, (log_dir / layout.JOURNAL).stat().st_size // 2, b"?"),
    }


@contextmanager
def damaged(log_dir: Path, damage: Damage) -> Iterator[None]:
    """Damage a file, and repair it afterwards."""
    name, position, data = damage
    with (log_dir / name).open("r+b", buffering=0) as file:
        before = os.pread(file.fileno(), len(data) or 1 << 20, position)
        os.pwrite(file.fileno(), data, position) if data else file.truncate(position)
        yield
        os.pwrite(file.fileno(), before, position)


def reduce_damage(scale: Scale) -> Figures:
    """The time of `fixture new --reduce`, and the size of its archive."""
    figures: Figures = {}
    with scale.place() as place:
        log_dir = place / "logs"
        write(log_dir, 0 if scale.quick else 500_000_000)
        figures["log_bytes"] = sum(path.stat().st_size for path in log_dir.glob("*/*.log"))
        figures["verdict_s"] = seconds(lambda: judgement.judge(str(log_dir), as_of=AS_OF))
        kinds = damages(log_dir)
        for name, damage in kinds.items():
            with damaged(log_dir, damage):
                figures[f"{name}_s"] = seconds(_drafting(name, log_dir, place))
            figures[f"{name}_bytes"] = (place / name / fixtures.ARCHIVE).stat().st_size
    for unit in ("s", "bytes"):
        figures[f"worst_{unit}"] = max(figures[f"{name}_{unit}"] for name in kinds)
    return figures


def _drafting(name: str, log_dir: Path, into: Path) -> Callable[[], None]:
    def work() -> None:
        with judgement.open_and_check(str(log_dir), as_of=AS_OF) as (evidence, plan):
            fixtures.draft(name, into, plan, evidence, reduce_seconds=30)

    return work


def benchmarks() -> list[Benchmark]:
    """The benchmarks of this module."""
    goals = [Goal("worst_s", at_most=60), Goal("worst_bytes", at_most=64 << 10)]
    return [Benchmark("cases reduced", reduce_damage, goals)]
