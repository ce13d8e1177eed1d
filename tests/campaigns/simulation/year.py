"""Simulate a year of a small shop for ``test_year.py``, on real files with a virtual clock.

The broker has a retention of a week, and otherwise its default settings.

The broker's own timers do all maintenance. These invariants must hold on every day:

*ledger*   consumers get what was sent, once, and in order
*bound*    no record is older than the roll time, its retention and six minutes together
*early*    no record is gone that is younger than its retention
*verdict*  a verdict with last week's backup is clean, and asks nothing
*witness*  no backup of the year calls a record damaged or a key lost, also after an upheaval

``Year.sizes`` has the numbers that must stop growing.
"""

import asyncio
import gc
import json
import os
import random
import shutil
import subprocess
import sys
import types
from collections import defaultdict
from contextlib import ExitStack, redirect_stdout
from io import StringIO
from itertools import pairwise
from pathlib import Path

from support.upkeep_help import HOUR, MINUTE, ManualMachine, store

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.broker.machine import Machine
from cursus.broker.partition.fetch import fetch
from cursus.broker.settings import Settings
from cursus.formats.record import Record, decode, encode_frame
from cursus.storage.blocking_loop import CallersLoop
from inspect_db.cli.program import run

DAY = 24 * HOUR
#: 2020-01-06. The real times of the files are later, which shows that they are new.
FIRST_DAY = 1_578_268_800 * 10**9
TOPICS = {
    "orders": {"partitions": 1, "idempotent": True},
    "bills": {"partitions": 1},
    "clicks": {"partitions": 2, "retention_hours": 24},
    "prices": {"partitions": 1, "cleanup_policy": "compact"},
    "carts": {"partitions": 1, "event_sourcing": True},
}
SETTINGS = Settings.from_settings({"log_retention_hours": 168})
RETENTION = {("orders", 0): 7 * DAY, ("bills", 0): 7 * DAY, ("clicks", 0): DAY, ("clicks", 1): DAY}


class Calendar(ManualMachine):
    """A machine whose files have the times of its own clock."""

    def __init__(self, monkeypatch) -> None:
        super().__init__()
        self.now = FIRST_DAY
        self.births: dict[str, int] = {}
        self._written: set[str] = set()
        for module in ("cursus.storage.disk.durable", "inspect_db.incident.retention"):
            __import__(module)
            monkeypatch.setattr(sys.modules[module], "read_birth_ns", self.births.get)
        monkeypatch.setattr("time.time_ns", lambda: self.now)
        monkeypatch.setattr(os, "fsync", lambda _: None)

    def observe(self, operation) -> None:
        if operation.kind == "create":
            self.births[operation.path] = self.now
        if operation.kind in {"create", "write", "truncate"} and operation.path.endswith(".log"):
            self._written.add(operation.path)

    def wait(self, seconds: float) -> None:
        self.stamp()
        super().wait(seconds)

    def stamp(self) -> None:
        """Give the logs that were just written the time of the clock."""
        while self._written:
            os.utime(self._written.pop(), ns=(self.now, self.now))

    def jump_to(self, moment: int) -> None:
        self.stamp()
        assert moment >= self.now
        self.now = moment


class Year:
    """One seed. Raises ``AssertionError`` with the name of a broken invariant."""

    def __init__(self, root: Path, seed: int, monkeypatch) -> None:
        self.root, self.logs = root, root / "logs"
        #: Each backup with the number of events that it has. The last one can await its verdict.
        self.backups: dict[Path, int] = {}
        self._unchecked: Path | None = None
        self.rng = random.Random(seed)
        self.world = Calendar(monkeypatch)
        #: The time and the payload of each record, by partition.
        self.sent = defaultdict(list)
        self.prices: dict[bytes, bytes] = {}
        self.audited: list[bytes] = []
        #: For each measure, the day and its value.
        self.sizes = defaultdict(list)
        self._broker_scope = ExitStack()

    def run(self, days: int, verdict_every: int) -> None:
        """The verdict runs once in ``verdict_every`` weeks."""
        first_daily, crash = self.rng.randrange(30, 120), self.rng.randrange(20, days)
        with self._broker_scope:
            self._start()
            for name, settings in TOPICS.items():
                self.storage.create_topic(name, settings)
            self.storage.register_group("billing", "orders", 1)
            self.storage.register_group("audit", "bills", 1)
            for day in range(days):
                self._wait_for(day)
                self._check_lifetimes()
                if day % 7 < 5 or day == crash or self.rng.random() < 0.2:
                    self._work(f"job-{day}".encode(), crash=day == crash)
                if day % 7 == 6:
                    self._end_week(day, verdict_every)
                elif first_daily <= day < first_daily + 15:
                    self._broker_scope.close()
                    self._start()
            self._check_ledger()

    def _start(self) -> None:
        self.world.stamp()
        self.broker = self._broker_scope.enter_context(store(self.logs, self.world, SETTINGS))
        self.storage = self.broker.storage

    def _wait_for(self, day: int) -> None:
        """After a jump, each timer fires once. A second jump lets retention follow a roll."""
        moment = FIRST_DAY + day * DAY + self.rng.randrange(8 * HOUR, 18 * HOUR)
        rolls = self.broker.upkeep.counts["roll", "rolled"]
        self._jump_to(moment)
        if self.broker.upkeep.counts["roll", "rolled"] > rolls:
            self._jump_to(moment + 6 * MINUTE)

    def _jump_to(self, moment: int) -> None:
        self.world.jump_to(moment)
        self.storage.run(asyncio.sleep(0.3))  # time passes only when all work is done
        assert self.broker.upkeep.failures == {}

    def _end_week(self, day: int, verdict_every: int) -> None:
        self._jump_to(self.world.now + MINUTE)
        self.sizes["memory"].append((day, _measure_memory(self.storage.inner)))
        self._broker_scope.close()
        files = [it for it in self.logs.rglob("*") if it.is_file() and it.parent.name != "carts"]
        self.sizes["files"].append((day, len(files)))
        logs = [it for it in files if it.suffix != ".index" and it.name != layout.JOURNAL]
        self.sizes["bytes"].append((day, sum(it.stat().st_size for it in logs)))
        self.sizes["journal"].append((day, (self.logs / layout.JOURNAL).stat().st_size))
        self.world.stamp()
        if self._unchecked:
            status, document = self._judge(self._unchecked)
            assert (status, document["offers"]) == (0, []), f"verdict: {document}"
            self._unchecked = None
        if day // 7 % verdict_every == 0:
            self._unchecked = self._back_up(f"backup-{day}")
        self._start()

    def _back_up(self, name: str) -> Path:
        back_up(str(self.logs), str(self.root / name))
        self.backups[self.root / name] = len(self.sent["carts", 0])
        return self.root / name

    # -- after the year --------------------------------------------------------------------

    def run_upheavals(self) -> None:
        """Do everything that removes records or reuses offsets, and ask each backup about it."""
        self._back_up("backup-last")
        self._check_witnesses(has_all_events=True)

        with self._broker_scope:
            self._start()
            self.storage.truncate_topic("clicks", self.storage.topics["clicks"].revision)
            self.storage.delete_topic("prices")
            self.storage.create_topic("prices", TOPICS["prices"])
            self._work_for_days("recreated")
        with max((self.logs / "orders").glob("*.log")).open("ab") as active:
            active.write(encode_frame(Record(topic=b"orders", payload=b"torn"))[:-9])
        self._back_up("backup-torn")
        with self._broker_scope:
            self._start()
            self._work_for_days("repaired")
        self._check_witnesses(has_all_events=True)

        restored, events = list(self.backups.items())[-3]
        shutil.rmtree(self.logs)
        subprocess.run(["cp", "-a", restored, self.logs], check=True)
        (self.logs / layout.CHECKSUM_LIST).unlink()
        del self.sent["carts", 0][events:]
        with self._broker_scope:
            self._start()
            self._work_for_days("restored")
        self._back_up("backup-restored")
        self._check_witnesses(has_all_events=False)

        with redirect_stdout(StringIO()):
            assert run(["recover", str(self.logs), "-o", str(self.root / "recovered")]) == 0
        self.logs = self.root / "recovered"
        self._check_witnesses(has_all_events=False)

    def _work_for_days(self, name: str) -> None:
        for day in range(6):
            self._jump_to(self.world.now + HOUR)
            self._work(f"{name}-{day}".encode(), crash=False)
        self.world.stamp()

    # -- the applications ------------------------------------------------------------------

    def _work(self, job: bytes, *, crash: bool) -> None:
        """A job with a producer ID of its own, and then the consumers."""
        rng = self.rng
        orders = [
            Record(payload=b"%s/%d" % (job, number), producer_id=job, sequence=number)
            for number in range(1, rng.randrange(2, 4))
        ]
        self._send("orders", 0, orders)
        if crash:
            self.storage.run(self.storage.inner.abandon())  # before the checkpoints
            self._broker_scope.close()
            self._start()
            assert not self.storage.publish("orders", 0, orders), "ledger: a retry was stored"
        if rng.random() < 0.5:
            self._send("clicks", rng.randrange(2), [Record(payload=job)])
        key = b"item-%d" % rng.randrange(4)
        self.storage.publish(
            "prices", 0, [Record(key=key, payload=job, producer_id=job, sequence=1)]
        )
        self.prices[key] = job
        if rng.random() < 0.2:
            version = len(self.sent["carts", 0]) + 1
            event = Record(key=b"cart", payload=job, event_type=b"E", aggregate_version=version)
            self.storage.append_event("carts", 0, event)
            self.sent["carts", 0].append((self.world.now, job))
        # The worker keeps its transactional ID, but sometimes a job stands in for it.
        self.storage.run(self._bill("worker" if rng.random() < 0.8 else job.decode()))
        bills, end = self.storage.run(self._read("bills", 0, self._position("audit", "bills")))
        self.audited += [it.payload for it in bills]
        self.storage.commit_offsets("audit", "bills", {0: end})

    def _send(self, topic: str, partition: int, records: list[Record]) -> None:
        self.storage.publish(topic, partition, records)
        self.sent[topic, partition] += [(self.world.now, it.payload) for it in records]

    def _position(self, group: str, topic: str) -> int:
        return self.storage.groups[group].offsets.get(topic, {}).get(0, 0)

    async def _bill(self, name: str) -> None:
        """One bill for each new order, in a transaction with the offset."""
        engine = self.storage.inner
        orders, end = await self._read("orders", 0, self._position("billing", "orders"))
        state = engine.coordinator.initialise(name)
        owner = Owner(name, state.producer, state.epoch)
        engine.coordinator.begin(owner)
        for number, order in enumerate(orders, 1):
            request = StageRequest(number, "bills", 0, "", order.payload.decode())
            engine.coordinator.stage_record(owner, request, 0)
        engine.coordinator.stage_offsets(owner, "orders", ("billing", "member", 1), {0: end})
        engine.coordinator.decide(owner)
        await engine.transactions.finish(name)
        self.sent["bills", 0] += [(self.world.now, it.payload) for it in orders]

    async def _read(self, topic: str, partition: int, offset: int | None = None):
        """The committed records from ``offset`` or the log start, and the next offset."""
        engine = self.storage.inner
        log = engine.topics.partition(topic, partition)
        records, at = [], log.log.log_start if offset is None else offset
        while True:
            got = await fetch(
                log, at, engine.decision, committed=True, max_records=10_000, max_bytes=1 << 20
            )
            at = got.next
            if not got.runs:
                return records, at
            for frames in got.runs:
                data, starts = frames.data.tobytes(), frames.start.tolist()
                records += [decode(data, a + 4, b) for a, b in pairwise(starts)]

    # -- the invariants --------------------------------------------------------------------------

    def _check_lifetimes(self) -> None:
        for key, retention in RETENTION.items():
            there = [it.payload for it in self.storage.run(self._read(*key))[0]]
            gone = len(self.sent[key]) - len(there)
            assert there == [payload for _, payload in self.sent[key][gone:]], f"ledger: {key}"
            if there:
                age = self.world.now - self.sent[key][gone][0]
                assert age <= 7 * DAY + retention + 6 * MINUTE, f"bound: {key}, {age / DAY} days"
            if gone:
                assert self.world.now - self.sent[key][gone - 1][0] > retention, f"early: {key}"

    def _check_ledger(self) -> None:
        assert self.audited == [payload for _, payload in self.sent["orders", 0]], "ledger: bills"
        prices, carts = (self.storage.run(self._read(it, 0))[0] for it in ("prices", "carts"))
        assert {it.key: it.payload for it in prices} == self.prices, "ledger: prices"
        assert [it.payload for it in carts] == [it for _, it in self.sent["carts", 0]], "ledger"

    def _check_witnesses(self, *, has_all_events: bool) -> None:
        """Events never expire, so within one history, each backup must have compared its own."""
        _, document = self._judge(*self.backups)
        found = [document[name] for name in ("differences", "lost_keys", "incidents")]
        assert found == [[], [], []], f"witness: {document}"
        counts = {Path(item["copy"]): item["compared"] for item in document["comparisons"]}
        assert counts.keys() == self.backups.keys(), "witness"
        for backup, events in self.backups.items() if has_all_events else ():
            assert counts[backup] >= events, f"witness: {backup}"

    def _judge(self, *backups: Path) -> tuple[int, dict]:
        named = [f"--fill-from={backup}" for backup in backups]
        words = ["verdict", str(self.logs), "--json", *named]
        with redirect_stdout(StringIO()) as printed:
            status = run(words)
        return status, json.loads(printed.getvalue())


def _measure_memory(storage) -> int:
    """The bytes of all objects that the engine keeps, except those about events."""
    outside = (type, types.ModuleType, types.FunctionType, CallersLoop, Machine, ManualMachine)
    seen, waiting, total = set(), [storage], 0
    while waiting:
        item = waiting.pop()
        if id(item) in seen or isinstance(item, outside):
            continue
        seen.add(id(item))
        if getattr(item, "topic", None) != "carts" and getattr(item, "key", None) != ("carts", 0):
            total += sys.getsizeof(item)
            waiting += gc.get_referents(item)
    return total
