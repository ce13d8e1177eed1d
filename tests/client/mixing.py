"""A seeded program that mixes calls, time-outs, signals and outages. It prints what it was told.

Usage: ``python -m client.mixing ADDRESS sync|async SEED OUTAGES``. Real signals need a process of
their own. The outages happen in a proxy, so that the broker keeps its log.
"""

import asyncio
import itertools
import json
import logging
import signal
import sys
import time
from contextlib import contextmanager, suppress
from random import Random

from client.help import Proxy, everything, first
from cursus.client import Client, CursusError, OutcomeUnknown, Producer, RecordsLost, sync
from cursus.client.loop_thread import Portal

TOPICS = ("a", "b", "c")
OPTIONS = {"timeout": 0.25, "buffer_bytes": 6000, "batch_records": 5}


class CallLog:
    """The calls in the order in which they began, and what each was told."""

    def __init__(self, seed, outages):
        self.rng = Random(seed)
        self.outages = outages
        self.past = 0
        self.calls = {}
        self.reports = []
        self._numbers = itertools.count()

    def record(self, keys="xyz"):
        """Later topics are first used in an outage."""
        topic = self.rng.choice(TOPICS[: 1 + self.past])
        if self.rng.random() < 0.03:
            topic = "missing"
        value = str(next(self._numbers)).ljust(self.rng.choice([5, 200, 1500]))
        return topic, value, self.rng.choice(keys)

    @contextmanager
    def track_call(self, value):
        call = self.calls[int(value)] = {"told": "nothing"}
        try:
            yield call
        except OutcomeUnknown:
            call["told"] = "unknown"
        except CursusError:
            call["told"] = "refused"

    @contextmanager
    def track_flush(self):
        try:
            yield
        except RecordsLost as lost:
            self.reports.append((lost.refused, lost.unknown, lost.repeated))
        except TimeoutError:
            pass


async def disturb(proxy, call_log, rng, longest=0.5):
    """Every other outage is longer than the time-out."""
    for seconds in itertools.cycle([longest, 0.05]):
        proxy.stalled, proxy.requests, proxy.answers = False, everything, everything
        await asyncio.sleep(rng.uniform(0.05, 0.2))
        call_log.past += 1
        how = rng.choice(["stalled", "requests", "answers"])
        setattr(proxy, how, how == "stalled" or first(rng.choice([0, 100])))
        if how != "stalled":
            proxy.cut_all()
        await asyncio.sleep(seconds)


def without_asyncio(address, call_log):
    rng = call_log.rng
    client = sync.Client(address)
    producer = sync.Producer(client, **OPTIONS)

    def act(keys):
        choice = rng.random()
        if choice < 0.1:
            with call_log.track_flush():
                producer.flush(rng.choice([None, 0.001, 0.05]))
            return
        topic, value, key = call_log.record(keys)
        with call_log.track_call(value) as call:
            if choice < 0.25:
                call.update(told="receipt", receipt=producer.send(topic, value, key=key))
            else:
                producer.put(topic, value, key=key)
                call["told"] = "put"

    def handle(*_):
        # The interrupted call may have its number and not have begun, so the keys are others.
        act("uv")
        signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.0001, 0.01))

    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, 0.001)
    while call_log.past < call_log.outages:
        act("xyz")
        time.sleep(rng.choice([0, 0, 0, 0.005]))
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    with call_log.track_flush():
        producer.close()
    client.close()
    return producer.acknowledged


async def with_asyncio(address, call_log):
    rng, tasks = call_log.rng, []

    async def act():
        choice = rng.random()
        if choice < 0.1:
            with call_log.track_flush():
                await producer.flush(rng.choice([None, 0.001, 0.05]))
            return
        topic, value, key = call_log.record()
        with call_log.track_call(value) as call:
            if choice < 0.25:
                call.update(told="receipt", receipt=await producer.send(topic, value, key=key))
                return
            call["told"] = "cancelled"
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.choice([None, None, 0, 0.002])):
                    await producer.put(topic, value, key=key)
                    call["told"] = "put"

    def handle():
        tasks.append(asyncio.ensure_future(act()))
        signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.0001, 0.02))

    async with Client(address) as client:
        producer = Producer(client, **OPTIONS)
        asyncio.get_running_loop().add_signal_handler(signal.SIGALRM, handle)
        signal.setitimer(signal.ITIMER_REAL, 0.001)
        while call_log.past < call_log.outages:
            await asyncio.gather(*(act() for _ in range(rng.choice([1, 1, 10]))))
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        signal.setitimer(signal.ITIMER_REAL, 0)
        with call_log.track_flush():
            await producer.close()
        await asyncio.gather(*tasks)
    signal.setitimer(signal.ITIMER_REAL, 0)
    return producer.acknowledged


def main(address, kind, seed, outages):
    logging.getLogger("cursus.client").setLevel(logging.ERROR)
    call_log = CallLog(int(seed), int(outages))
    portal, proxy = Portal(), Proxy(int(address.rpartition(":")[2]))
    portal.call(proxy.__aenter__())
    portal.begin(disturb(proxy, call_log, Random(seed)))
    if kind == "sync":
        acknowledged = without_asyncio(proxy.address, call_log)
    else:
        acknowledged = asyncio.run(with_asyncio(proxy.address, call_log))
    portal.call(proxy.__aexit__())
    portal.close()
    print(
        json.dumps(
            {"calls": call_log.calls, "reports": call_log.reports, "acknowledged": acknowledged}
        )
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
