"""The applications of a broker with 150 partitions, each in a thread of its own."""

import random
import sys
import threading
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

from cursus.client import CursusError
from cursus.client.sync import Client, Consumer, EventStore, Producer

#: Small segments and short intervals, so that rolls, retention and compaction never pause.
SETTINGS = {
    "log_segment_bytes": 16384,
    "log_index_size_bytes": 1 << 20,
    "log_retention_check_interval_ms": 1000,
    "log_compaction_check_interval_ms": 2000,
}
#: The first segments of this topic are made so old that they expire under the load.
AGING = "clicks-4"
TOPICS = {
    **{f"clicks-{number}": {"partitions": 12, "retention_bytes": 40_000} for number in range(4)},
    AGING: {"partitions": 12, "retention_bytes": 80_000, "retention_hours": 1},
    **{f"stock-{number}": {"partitions": 12, "retention_bytes": 40_000} for number in range(3)},
    **{f"prices-{number}": {"partitions": 12, "cleanup_policy": "compact"} for number in range(3)},
    "carts": {"partitions": 6, "event_sourcing": True},
    "orders": {"partitions": 6},
    "bills": {"partitions": 6},
}
assert sum(it["partitions"] for it in TOPICS.values()) == 150


def create_topics(client):
    for topic, settings in TOPICS.items():
        client.create_topic(topic, **settings)


class Aborted(Exception):
    pass


class Application:
    """``counts`` has what all applications have done."""

    def __init__(self, client, name, seed, stop, counts):
        self.client, self.name, self.stop, self.counts = client, name, stop, counts
        self.rng = random.Random(f"{seed} {name}")

    def repeat(self, pause):
        for number in count():
            if self.stop.wait(self.rng.uniform(0, 2 * pause)):
                return
            yield number

    def choose_topic(self, prefix):
        return self.rng.choice([it for it in TOPICS if it.startswith(prefix)])

    def publish(self):
        with Producer(self.client, hold_commits=False) as producer:
            for number in self.repeat(0.04):
                producer.put(self.choose_topic("clicks"), "c" * 3000)
                producer.put(self.choose_topic("prices"), "p" * 1500, key=f"item-{number % 97}")
                if number % 4 == 0:
                    producer.put("orders", f"order {number}".ljust(300, "."))
                producer.flush()
                self.counts["batches"] += 1

    def transfer(self):
        for number in self.repeat(0.06):
            with suppress(Aborted), self.client.transaction(self.name) as transaction:
                for amount in ("-1", "+1"):
                    key = f"shelf-{self.rng.randrange(99)}"
                    transaction.put(self.choose_topic("stock"), amount.ljust(400, "."), key=key)
                if number % 5 == 4:
                    self.counts["aborts"] += 1
                    raise Aborted
            self.counts["transactions"] += 1

    def bill(self):
        """Commit records and offsets together."""
        with Consumer(self.client, "orders", group="billing", commit=None) as orders:
            for _ in self.repeat(0.1):
                with suppress(TimeoutError):
                    if batch := orders.get_many(max_records=20, timeout=0.5):
                        with self.client.transaction(self.name, consumer=orders) as transaction:
                            for order in batch:
                                transaction.put("bills", order.value)
                        self.counts["transactions"] += 1

    def read(self):
        """New groups begin, and old ones stay behind."""
        for number in self.repeat(0.5):
            group = f"report-{number // 20}"
            with Consumer(self.client, "bills", group=group, until="end") as bills:
                bills.get_many(max_records=200)
            self.counts["visits of groups"] += 1

    def append_events(self):
        carts = EventStore(self.client, "carts")
        for number in self.repeat(0.15):
            cart = f"cart-{number % 23}"
            version = carts.version(cart) + 1
            carts.append(cart, "e" * 200, version=version, event_type="Added")
            if version % 3 == 0:
                carts.save_snapshot(cart, f"state {version}", version=version)
            self.counts["events"] += 1

    def run_jobs(self):
        """Each job has a topic and a group. Some of the names return at once, and some never."""
        for number in self.repeat(0.5):
            topic = "job" if number % 3 else f"job-{self.rng.randrange(10**9)}"
            self.client.create_topic(topic, partitions=3)
            with self.client.transaction(self.name) as transaction:
                for _ in range(self.rng.randint(1, 9)):
                    transaction.put(topic, "task")
            with Consumer(self.client, topic, group=f"{topic}-worker", until="end") as tasks:
                list(tasks)
            self.stop.wait(self.rng.random())
            self.client.delete_topic(topic)
            self.counts["short-lived topics"] += 1

    def change_limits(self):
        """An operator lowers a limit or purges a topic, and later raises the limit again."""
        topics = [it for it in TOPICS if it.startswith(("clicks", "stock")) and it != AGING]
        for _ in self.repeat(1):
            topic, limit = self.rng.choice(topics), self.rng.choice([1, 20_000])
            self.client.alter_topic(topic, retention_bytes=limit)
            self.stop.wait(2)
            self.client.alter_topic(topic, retention_bytes=self.rng.choice([40_000, 60_000]))
            self.counts["purges" if limit == 1 else "changed limits"] += 1


APPLICATIONS = (
    *(Application.publish, Application.bill, Application.read, Application.change_limits),
    *(Application.append_events, Application.run_jobs, *[Application.transfer] * 3),
)


@contextmanager
def running_load(address, seed, *, may_fail=False, applications=APPLICATIONS, restarts=False):
    """Yield a function that counts what the load has done, or raises an application's error.

    After damage, an application ``may_fail``. Beside a broker that ``restarts``, it begins again
    after an error of the client.
    """
    stop, counts = threading.Event(), Counter()

    def count_work():
        for future in () if may_fail else filter(Future.done, futures):
            future.result()
        return counts.copy()

    def run(number, work):
        application = Application(None, f"{work.__name__}-{number}", seed, stop, counts)
        while not stop.is_set():
            try:
                with Client(address, timeout=120) as application.client:
                    work(application)
            except CursusError:
                if not restarts:
                    raise
                counts["restarts of applications"] += 1
                stop.wait(0.2)

    pool = ThreadPoolExecutor(len(applications))
    futures = [pool.submit(run, *item) for item in enumerate(applications)]
    try:
        yield count_work
    finally:
        stop.set()
        # Ctrl-C also stops the broker, and the applications would wait for its return.
        pool.shutdown(wait=not isinstance(sys.exception(), KeyboardInterrupt))
    count_work()
