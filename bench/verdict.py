"""Measure whole commands on many ordinary records, and on a long transaction journal.

    python -m bench verdict                       run all benchmarks at full size
    python -m bench.verdict CHECKOUT              compare `verdict` with another checkout

The times include the startup of Python. Memory is the peak of all processes of a command.
"""

import argparse
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench import yardstick
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio, seconds
from bench.index import Command, built
from bench.scan import TOPIC, write_segment
from cursus import layout
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import FrameEncoder, Record
from cursus.replay.changes.commit import staged_records

RECORDS: Final = 4_000_000
FRAMES: Final = 200_000
PARTITIONS: Final = 4
_ROOT: Final = Path(__file__).resolve().parents[1]
_DAY: Final = 86_400 * timestamps.SECOND


def benchmarks() -> list[Benchmark]:
    """The benchmarks of whole commands."""
    small = (Goal("verdict_mib", at_most=500), Goal("build_mib", at_most=500))
    return [
        Benchmark("verdict records", records, (Goal("verdict_to_yardstick", at_least=5),)),
        Benchmark("verdict journal of few IDs", partial(journal, ids=100), small),
        Benchmark("verdict journal of many IDs", partial(journal, logs=False), small),
        Benchmark("verdict journal of expired IDs", partial(journal, logs=False, days=30), small),
        Benchmark("verdict journal and logs of many IDs", journal),
    ]


# -- ordinary records ----------------------------------------------------------------------


def write_records(log_dir: Path, count: int) -> None:
    """Write a log directory with records of varied length from 16 producers."""
    for partition in range(PARTITIONS):
        write_segment(log_dir, partition, count // PARTITIONS, seed=partition)
    _declare(log_dir)


def _declare(log_dir: Path) -> None:
    topic = topic_manifest.TopicDefinition(TOPIC, 1, 1, PARTITIONS, 1)
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([topic]))


def records(scale: Scale, other: Path | None = None) -> Figures:
    """Compare ``verdict`` with a plain loop that decodes each record, or with another checkout."""
    count = 8000 if scale.quick else RECORDS
    with scale.place() as place:
        write_records(place, count)
        name = "other" if other else "yardstick"
        works = {
            "verdict": partial(_verdict, _ROOT, place),
            name: partial(_verdict, other, place) if other else partial(_decode, place, count),
        }
        peak = Command("verdict", str(place)).peak_kib
        spent = in_turns(scale.runs, **works)
    return {
        "verdict_s": statistics.median(spent["verdict"]),
        f"{name}_s": statistics.median(spent[name]),
        f"verdict_to_{name}": ratio(spent, name, "verdict"),
        "verdict_mib": peak / 1024,
    }


def _verdict(checkout: Path, log_dir: Path) -> None:
    # Python looks for the package in the working directory first.
    command = [sys.executable, "-m", "inspect_db", "verdict", str(log_dir)]
    subprocess.run(command, cwd=checkout, stdout=subprocess.DEVNULL, check=True)


def _decode(log_dir: Path, count: int) -> None:
    assert sum(yardstick.walk(str(path))[0] for path in log_dir.glob("*/*.log")) == count


# -- the journal ---------------------------------------------------------------------------


def write_journal(log_dir: Path, states: Iterable[tj.Transaction], *, logs: bool) -> None:
    """Write a frame for each committed transaction.

    With ``logs``, also write its records and its marker. Otherwise, retention has removed them.
    """
    (log_dir / TOPIC).mkdir(parents=True)
    _declare(log_dir)
    encoders = [FrameEncoder(TOPIC.encode(), partition) for partition in range(PARTITIONS)]
    ends = [0 if logs else RECORDS] * PARTITIONS
    with ExitStack() as files:
        journal = files.enter_context((log_dir / layout.JOURNAL).open("wb"))
        segments = [
            files.enter_context((log_dir / TOPIC / layout.segment_log(partition, end)).open("wb"))
            for partition, end in enumerate(ends)
        ]
        for state in states:
            journal.write(tj.encode_frame(state))
            marker = Record(
                epoch=state.epoch, transactional_id=state.id.encode(), transaction_marker=b"commit"
            )
            for (_, at), staged in staged_records(state).items() if logs else ():
                segments[at].writelines(encoders[at].frames([*staged, marker], ends[at]))
                ends[at] += len(staged) + 1


def transactions(frames: int, ids: int, days: int) -> Iterator[tj.Transaction]:
    """Transactions of two records each, which were committed ``days`` ago."""
    begin = timestamps.from_unix_ns(time.time_ns()) - days * _DAY
    for number in range(frames):
        epoch, owner = divmod(number, ids)
        name, producer = f"payments-{owner}", f"txn-{owner:016x}"
        messages = [
            tj.Message(
                producer_id=producer,
                sequence=sequence,
                payload=json.dumps({"order": number, "line": sequence, "note": "n" * 60}),
                key=f"customer-{number:07d}",
                epoch=epoch,
                transactional_id=name,
                transaction_state="open",
            )
            for sequence in (1, 2)
        ]
        yield tj.Transaction(
            id=name,
            producer=producer,
            epoch=epoch,
            revision=epoch + 1,
            state="committed",
            messages=[tj.StagedRecord(TOPIC, number % PARTITIONS, item) for item in messages],
            created_at=begin + number * 1_000_003,
            updated_at=begin + (number + 1) * 1_000_003,
        )


def journal(scale: Scale, ids: int = FRAMES, days: int = 1, *, logs: bool = True) -> Figures:
    """Measure ``verdict`` and ``build``, and a plain loop that calls ``json.loads`` per frame."""
    frames = 200 if scale.quick else FRAMES
    with scale.place() as place:
        log_dir = place / "logs"
        write_journal(log_dir, transactions(frames, ids, days), logs=logs)
        plain = seconds(lambda: _payloads_as_json(log_dir / layout.JOURNAL, frames))
        verdict, build = Command("verdict", str(log_dir)), built(log_dir, place / "logs.db")
    return {
        "yardstick_s": plain,
        "verdict_s": verdict.seconds,
        "verdict_mib": verdict.peak_kib / 1024,
        "build_s": build.seconds,
        "build_mib": build.peak_kib / 1024,
    }


def _payloads_as_json(path: Path, frames: int) -> None:
    with path.open("rb") as file:
        for _ in range(frames):
            json.loads(file.read(int.from_bytes(file.read(4), "big") + 4)[:-4])
        assert not file.read()


def main() -> None:
    """Compare ``verdict`` with the same command of another checkout."""
    parser = argparse.ArgumentParser(prog="python -m bench.verdict", description=main.__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--runs", type=int, default=9)
    wanted = parser.parse_args()
    if not (wanted.checkout / "inspect_db" / "__main__.py").is_file():
        parser.error(f"{wanted.checkout} is not a checkout of this project")
    print(json.dumps(records(Scale(runs=wanted.runs), wanted.checkout), indent=2))


if __name__ == "__main__":
    main()
