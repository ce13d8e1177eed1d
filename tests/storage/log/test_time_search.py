"""The search for a time, against a ledger of what was written and damaged."""

import asyncio
import random
from dataclasses import replace

import pytest
from support.timed_stores import START, TimedStore, stored_time

import inspect_db
from cursus.formats.record import Record
from cursus.server.context.time_searcher import TimeSearcher
from cursus.storage.log import time_search

FAST_SEEDS = (5, 6)


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(time_search, "_STEP_OFFSETS", 8)
    monkeypatch.setattr(time_search, "_STEP_BYTES", 500)
    monkeypatch.setattr(time_search, "_MIN_RUN_OFFSETS", 2)


def get_log(storage):
    return storage.inner.topics.partition("orders", 0).log


def search(storage, second, searcher):
    found = storage.run(searcher.search(get_log(storage), START + second))
    return found.start, found.untimed


def expect(ledger, since):
    start, untimed, before = 0, 0, 0
    for offset, second in sorted(ledger.items()):
        if second is None:
            untimed += 1
        elif second >= since or (untimed and second < before):
            break
        else:
            start, untimed, before = offset + 1, 0, second
    return start, untimed


def damage_slots(rng, path, offsets):
    """Return the offsets of a closed segment that have lost their time."""
    data, row = bytearray(path.read_bytes()), rng.randrange(len(offsets))
    match rng.choice(["delete", "cut", "garble", "none", "none"]):
        case "delete":
            path.unlink()
            return offsets
        case "cut":
            path.write_bytes(data[: 12 * row + 5])
            return offsets[row:]
        case "garble":
            data[12 * row + 5] ^= 0x10  # in the second
            path.write_bytes(data)
            return [offsets[row]]
    return []


@pytest.mark.parametrize(
    "seed", [*FAST_SEEDS, *(pytest.param(it, marks=pytest.mark.slow) for it in range(7, 16))]
)
def test_the_search_agrees_with_a_ledger(tmp_path, seed):
    rng, store, written, lost = random.Random(seed), TimedStore(tmp_path / "logs"), {}, set()
    compacts, goes_back = seed & 1, seed & 2
    store.second, searcher = 100, TimeSearcher()
    with store.running() as storage:
        storage.create_topic("orders", {"partitions": 1, "cleanup_policy": "compact"})
        log = get_log(storage)
        for _ in range(6):
            base = log.next
            for _ in range(rng.randint(1, 3)):
                store.second += rng.randint(-3 if goes_back else 0, 4)
                keys = [b"%d" % log.next if rng.random() < 0.5 else b"k"] * rng.randint(1, 12)
                records = [Record(key=key, payload=bytes(rng.choice([1, 9, 600]))) for key in keys]
                written |= dict.fromkeys(storage.publish("orders", 0, records), store.second)
            storage.run(log.roll())
            (path,) = store.log_dir.glob(f"orders/*{base:020d}.crc")
            lost.update(damage_slots(rng, path, range(base, log.next)))
        if compacts:
            search(storage, 105, searcher)  # this progress becomes outdated
            log.settings = replace(log.settings, log_min_cleanable_dirty_ratio=0.01)
            assert not storage.compact("orders", 0).skipped_reason
            storage.run(log.remove_empty_segments())
            written = {it.offset: written[it.offset] for it in storage.run(log.read(0))}
        ledger = {offset: None if offset in lost else it for offset, it in written.items()}
        times = sorted({it + step for it in written.values() for step in (0, 1)})
        for since in (105, *rng.sample(times, len(times))):
            start, untimed = search(storage, since, searcher)
            assert (start, untimed) == expect(ledger, since)
            known = ledger if goes_back else written
            assert all((known[offset] or 0) < since for offset in known if offset < start)
    if seed not in FAST_SEEDS:  # the inspector must give the same offsets
        inspect_db.build(store.log_dir, tmp_path / "times.db")
        with inspect_db.open(tmp_path / "times.db") as database:
            for since in times:
                answer = database.query("written_between", topic="orders", since=stored_time(since))
                (row,) = answer.rows
                assert row[answer.columns.index("replay_from")] == expect(ledger, since)[0]


@pytest.mark.parametrize("second", [9, 99], ids=["same length", "other length"])
def test_the_slots_of_earlier_records_at_the_same_offsets_give_no_time(tmp_path, second):
    old, new = TimedStore(tmp_path / "old"), TimedStore(tmp_path / "new")
    for store, later in ((old, 2), (new, second)):
        with store.running():
            store.write(1, 11)
            store.write(later, 20)
    (stale,) = old.log_dir.glob("orders/*.crc")
    stale.replace(new.log_dir / "orders" / stale.name)
    with new.running() as storage:
        new.write(100, 3)
        assert search(storage, 5, TimeSearcher()) == (11, 20)


@pytest.mark.parametrize(("policy", "start"), [("delete", 30), ("compact", 20)])
def test_records_are_removed_during_a_search(tmp_path, policy, start):
    class RemoveBeforeSecondStep(asyncio.Lock):
        steps = 0

        async def __aenter__(self):
            self.steps += 1
            if self.steps == 2:
                result = await (log.retain() if policy == "delete" else log.compact())
                assert not result.skipped_reason
            await self.acquire()

    store = TimedStore(tmp_path)
    with store.running() as storage:
        storage.create_topic("orders", {"cleanup_policy": policy, "retention_bytes": 1})
        log = get_log(storage)
        store.write(1, 20, key=b"a")
        store.write(5, 10, key=b"b")
        storage.run(log.roll())
        store.write(6)
        searcher = TimeSearcher()
        searcher._turns = RemoveBeforeSecondStep()
        assert search(storage, 5, searcher) == (start, 0)
