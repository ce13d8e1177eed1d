"""Measure two statements in an open database, with little data and with ten times as much.

``tests/inspector/sql/test_growth.py`` counts the steps of all statements on small stores. These
times show that SQLite chooses the same plans for large ones.
"""

from contextlib import closing
from statistics import median

from bench import aged_data
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio
from bench.index import built
from inspect_db.db.database import open_database


def benchmarks() -> list[Benchmark]:
    """The benchmarks of how statements grow."""
    return [
        Benchmark("growth of a lookup", _measure_lookup, [Goal("tenfold_ms", at_most=10)]),
        Benchmark("growth of transactions", _measure_transactions, [Goal("ratio", at_most=13)]),
    ]


def _measure_lookup(scale: Scale) -> Figures:
    sql = "select count(key) from records where (topic, partition, record_offset) = (?, 1, 77)"
    return _measure(scale, "records", 1_000_000, sql)


def _measure_transactions(scale: Scale) -> Figures:
    sql = "select count(key) from committed_records where topic = ?"
    return _measure(scale, "one-id", 100_000, sql)


def _measure(scale: Scale, kind: str, count: int, sql: str) -> Figures:
    """Run a statement that counts something in turns on both sizes."""
    count = 1000 if scale.quick else count
    with scale.place() as place:
        for name, factor in (("small", 1), ("tenfold", 10)):
            aged_data.KINDS[kind](place / name, factor * count)
            built(place / name, place / f"{name}.db")
        size = (place / "tenfold.db").stat().st_size
        with (
            closing(open_database(str(place / "small.db"))) as small,
            closing(open_database(str(place / "tenfold.db"))) as tenfold,
        ):
            works = {
                "small": lambda: small.execute(sql, (aged_data.TOPIC,)).get,
                "tenfold": lambda: tenfold.execute(sql, (aged_data.TOPIC,)).get,
            }
            assert all(work() for work in works.values())
            spent = in_turns(scale.runs, **works)
    return {f"{name}_ms": 1000 * median(times) for name, times in spent.items()} | {
        "ratio": ratio(spent, "tenfold", "small"),
        "tenfold_database_mb": size / 1e6,
    }
