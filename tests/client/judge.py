"""Programs that Hypothesis writes for the client, and the invariants that they must not break.

*order*      within a partition, the program gets each record in order, without a gap
*unfinished* no commit passes a record whose processing did not finish
*receipt*    a receipt means that this record is at this offset
*close*      after an orderly close, the member has left, and all processed records are committed;
             only if the client cannot know that the last ones are finished may it leave these out,
             and log one warning or raise ``no_progress``
*once*       transactions have copied exactly the records below the committed offsets

The judge keeps its own account, and reads the logs without a consumer. ``python -m client.judge``
runs many programs. Those of ``campaigns.programs`` have fewer steps, but are real processes.
"""

import argparse
import logging
import sys
import traceback
from collections import Counter
from contextlib import contextmanager, suppress
from functools import partial, wraps
from unittest.mock import patch

from campaigns.commands import format_failure
from campaigns.simulation.ledger import check_invariant
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from client.runners import Simulated, call
from cursus import client as core
from cursus.client import CursusError, InvalidRequest, RecordsLost, TransactionAborted
from cursus.client.consumer import fetcher
from cursus.wire.batch import decode_batch
from cursus.wire.frame import Command

PARTITIONS = (0, 1)
#: Seconds between automatic commits, and for a read that is expected to find nothing.
COMMIT_SECONDS, EMPTY_READ_SECONDS = 0.05, 0.01
READ_METHODS = ("get", "wait_for", "get_many", "max_records", "loop")
cancel_points = st.none() | st.integers(0, 11)
#: Selects one of the runner's detours.
detours = st.integers(0, 10)
#: How often a close has left finished records out, for each reason.
REPEATED = Counter()


class Warnings(logging.Handler):
    """Counts the warnings about records that a close has not committed."""

    count = 0

    def emit(self, record):
        self.count += "commit()" in record.getMessage()


class WorkError(Exception):
    """The program's own work has failed."""


def step(method):
    @wraps(method)
    def run(self, **arguments):
        try:
            self.runner.run(method(self, **arguments))
        except BaseException:
            self.broken = True
            raise

    return run


class Programs(RuleBasedStateMachine):
    """``received`` and ``processed`` count the records of ``log`` in each partition.

    ``earlier`` counts those before the last read, of which the client is never in doubt.
    """

    def __init__(self, runner):
        super().__init__()
        self.runner = runner
        self.topic, self.output_topic, self.group = (
            runner.prefix + name for name in ("in", "out", "g")
        )
        self.log = {partition: [] for partition in PARTITIONS}
        self.ends, self.received, self.processed = (dict.fromkeys(PARTITIONS, 0) for _ in range(3))
        self.receipts = {}
        self.sent = 0
        self.broken = self.damaged = self.closed = False
        self.consumer = self.connection_patch = None
        self.warnings = Warnings()
        logging.getLogger("cursus.client").addHandler(self.warnings)
        #: Why the client cannot know whether the last records are finished, or ``None``.
        self.doubt = None
        #: Has another task or thread read the last records, finished them, and ended?
        self.has_worker_ended = False
        self.client, self.observer = runner.client(), runner.client()

    # -- the account -----------------------------------------------------------------------

    def count_unreceived(self):
        return sum(len(self.log[n]) - self.received[n] for n in PARTITIONS)

    def mark_processed(self):
        self.processed = dict(self.received)

    def ask_for_more(self):
        self.mark_processed()
        self.earlier, self.doubt, self.has_worker_ended = dict(self.received), None, False

    def receive(self, record):
        partition, got = record.partition, (record.offset, record.value)
        expected = self.log[partition][self.received[partition] :][:1]
        check_invariant(
            "order", [got] == expected, f"got {got} in partition {partition}, not {expected}"
        )
        self.received[partition] += 1

    def receive_in_loop(self, record):
        self.ask_for_more()
        self.receive(record)
        self.doubt = "a loop has not got past its record"

    async def check_committed_counts(self):
        """Return the number of records below each committed offset, and check it."""
        counts, self.offsets = {}, {}
        for n in PARTITIONS:
            self.offsets[n] = await call(self.observer.committed(self.group, self.topic, n))
            counts[n] = sum(offset < self.offsets[n] for offset, _ in self.log[n])
            is_valid = counts[n] <= self.processed[n] and self.offsets[n] <= self.ends[n]
            check_invariant(
                "unfinished", is_valid, f"committed {self.offsets}, but processed {self.processed}"
            )
        return counts

    async def check_commit(self, name):
        counts = await self.check_committed_counts()
        check_invariant(
            name, counts == self.processed, f"committed {counts} of {self.processed} records"
        )
        for n in PARTITIONS:
            if counts[n] == len(self.log[n]) > self.committed_at_start[n]:
                check_invariant(
                    name, self.offsets[n] == self.ends[n], f"a lag remains at {self.offsets}"
                )

    @contextmanager
    def allow_no_progress(self):
        try:
            yield
        except InvalidRequest as error:
            is_at_first_read = self.earlier == self.committed_at_start
            if not (error.code == "no_progress" and self.doubt and is_at_first_read):
                raise

    async def check_close(self):
        warnings = self.warnings.count
        check_invariant("close", warnings <= bool(self.doubt), f"{warnings} warnings: {self.doubt}")
        if self.mode == "automatic" and self.doubt is None:
            await self.check_commit("close")
        else:
            counts = await self.check_committed_counts()
            if self.mode == "automatic":
                has_earlier = all(counts[n] >= self.earlier[n] for n in PARTITIONS)
                check_invariant("close", has_earlier, f"committed {counts} of {self.earlier}")
                REPEATED[self.doubt] += counts != self.processed
        members = (await call(self.observer.group(self.group))).member_count
        check_invariant("close", not members, "the member has not left")

    async def read_output(self, partition):
        inner, values = getattr(self.observer, "inner", self.observer), {}
        while True:
            fields = {
                "topic": self.output_topic,
                "partition": partition,
                "member": "judge",
                "generation": 0,
            }
            request = inner.ask(Command.CONSUME, fields | {"offset": max(values, default=-1) + 1})
            response = (
                await request if inner is self.observer else self.observer.portal.call(request)
            )
            if not (records := decode_batch(response).records):
                return values
            values |= {record.offset: record.payload for record in records}

    # -- the beginning and the end ---------------------------------------------------------

    @initialize(
        mode=st.sampled_from(["automatic", "automatic", "manual", "transactions"]),
        push=st.booleans(),
        connections=st.sampled_from([16, 1, 0]),
        backlog=st.integers(0, 20),
        bystander=st.booleans(),
    )
    @step
    async def begin(self, mode, push, connections, backlog, bystander):
        if bystander:
            self.runner.add_idle_task()
        self.mode, self.push = mode, push
        self.connection_patch = patch.object(fetcher, "_MAX_CONNECTIONS", connections, create=True)
        self.connection_patch.start()
        for topic in (self.topic, self.output_topic):
            await call(self.observer.create_topic(topic, len(PARTITIONS)))
        await call(self.observer.register_group(self.group, self.topic))
        self.source = self.runner.api.Producer(self.observer)
        # Its records are no results, and ``cancel_all_tasks`` loses some.
        self.producer = self.runner.api.Producer(self.client, hold_commits=False)
        await self.write(0, backlog, transactional=False)
        await self.open()

    async def open(self):
        if self.doubt is not None:  # or the client's close would raise no_progress for it
            self.consumer.abandon()
        self.warnings.count, self.doubt, self.has_worker_ended = 0, None, False
        self.committed_at_start = await self.check_committed_counts()
        self.received, self.processed = dict(self.committed_at_start), dict(self.committed_at_start)
        self.earlier, self.uncopied = dict(self.committed_at_start), []
        self.closed = self.damaged = False
        every = COMMIT_SECONDS if self.mode == "automatic" else None
        self.consumer = self.runner.api.Consumer(
            self.client, self.topic, group=self.group, commit=every, push=self.push
        )
        await call(self.consumer.start())

    def teardown(self):
        try:
            if self.consumer is not None and not self.broken:
                self.runner.run(self.conclude())
        finally:
            with suppress(Exception):
                self.runner.run(self.disconnect())
            logging.getLogger("cursus.client").removeHandler(self.warnings)
            if self.connection_patch is not None:
                self.connection_patch.stop()
            errors = self.runner.end()
        check_invariant("answer", self.broken or not errors, str(errors))

    async def disconnect(self):
        for client in (self.client, self.observer):
            with suppress(RecordsLost):
                await call(client.close())

    async def conclude(self):
        self.mark_processed()
        if self.closed:  # an exception may have passed since then
            self.doubt = self.doubt or "only the client is closed after another's close"
        with suppress(RecordsLost), self.allow_no_progress():
            await call(self.client.close())
        await self.check_close()
        stored = await self.read_output(0)
        for value, offset in self.receipts.items():
            check_invariant(
                "receipt", stored.get(offset) == value, f"{value} is not at {offset}: {stored}"
            )
        if self.mode == "transactions":
            counts = await self.check_committed_counts()
            expected = sorted(value for n in PARTITIONS for _, value in self.log[n][: counts[n]])
            copies = sorted((await self.read_output(1)).values())
            check_invariant("once", copies == expected, f"{copies} are not {expected}")

    # -- the world -------------------------------------------------------------------------

    async def write(self, partition, count, transactional):
        first = self.ends[partition]
        records = [(n, b"%d-%d" % (partition, n)) for n in range(first, first + count)]
        target = self.observer.transaction(self.topic) if transactional else self.source

        async def put():
            for _, value in records:
                await call(target.put(self.topic, value, partition=partition))

        if transactional:
            await self.runner.run_in_with_block(target, put)
        else:
            await put()
            await call(target.flush())
        self.log[partition] += records
        self.ends[partition] += count + transactional  # the marker

    @rule(
        partition=st.sampled_from(PARTITIONS), count=st.integers(1, 4), transactional=st.booleans()
    )
    @step
    async def records_arrive(self, partition, count, transactional):
        await self.write(partition, count, transactional)

    @rule(cut=st.booleans())
    @step
    async def time_passes(self, cut):
        if cut:
            self.runner.cut()
        await self.runner.sleep(1.5 * COMMIT_SECONDS)
        await self.check_committed_counts()

    # -- reading ---------------------------------------------------------------------------

    async def take(self, way, count):
        runner, consumer, pending = self.runner, self.consumer, self.count_unreceived()
        seconds = runner.patience if pending else EMPTY_READ_SECONDS
        before = dict(self.received)
        self.ask_for_more()
        try:
            if way == "get":
                self.receive(await call(consumer.get(seconds)))
            elif way == "wait_for":
                self.receive(await runner.get_with_limit(consumer, seconds))
            elif way in ("get_many", "max_records"):
                limit = {"max_records": count} if way == "max_records" else {}
                records = await call(consumer.get_many(seconds, **limit))
                check_invariant(
                    "order", records and (not limit or len(records) <= count), str(records)
                )
                for record in records:
                    self.receive(record)
            elif pending:
                count = min(count, pending)
                try:
                    loop = runner.loop_over(consumer, count, self.receive_in_loop)
                    await runner.run_with_timeout(loop, seconds)
                    if pending - self.count_unreceived() < count:
                        self.ask_for_more()  # the loop has asked for more, and has ended
                except BaseException:
                    self.ask_for_more()  # the loop was waiting for the next record
                    raise
            else:
                await call(consumer.get(seconds))
        except TimeoutError:
            check_invariant(
                "order", not pending, f"{self.count_unreceived()} records do not arrive"
            )
        finally:
            for n in PARTITIONS:
                self.uncopied += self.log[n][before[n] : self.received[n]]

    @rule(way=st.sampled_from(READ_METHODS), count=st.integers(1, 5), cancel=cancel_points)
    @step
    async def read(self, way, count, cancel):
        await self.replace_unusable_consumer()
        await self.run_cancellable(self.take(way, count), cancel)

    @rule(
        ways=st.lists(st.sampled_from(READ_METHODS), min_size=2, max_size=3),
        count=st.integers(1, 3),
    )
    @step
    async def read_in_several_ways(self, ways, count):
        await self.replace_unusable_consumer()
        for way in ways:
            await self.take(way, count)

    @rule(
        detour=detours,
        body=st.sampled_from(["call", "work", "failure"]),
        closer=detours,
        closes=st.booleans(),
    )
    @step
    async def read_through(self, detour, body, closer, closes):
        """Another task or thread only makes the call, or also works on the records."""
        await self.replace_unusable_consumer()
        if not self.count_unreceived():
            await self.write(0, 3, transactional=False)
        ways = self.runner.detours + self.runner.hidden
        detour = ways[detour % len(ways)]
        ask = partial(self.consumer.get_many, self.runner.patience, max_records=2)

        def receive(records):
            for record in records:
                self.receive(record)
                self.uncopied.append((record.offset, record.value))

        async def work():
            receive(await call(ask()))
            if body == "failure":
                raise WorkError

        self.ask_for_more()
        with suppress(WorkError):
            if body == "call":
                receive(await self.runner.call_indirectly(detour, ask))
            else:
                await self.runner.call_indirectly(detour, work)
        if body == "failure":
            if detour == "wait_for":
                self.mark_processed()  # the reader itself has caught the exception
            else:
                self.doubt = "the reader failed"
        elif detour == "thread" and body == "work":
            self.doubt = "a plain thread has read"
        self.has_worker_ended = body == "work"
        if closes and body != "failure":
            self.mark_processed()
        if closes or body == "failure":
            await self.close_through(closer)
            await self.check_close()
            await self.open()

    @rule(rival=st.booleans(), closer=detours)
    @step
    async def leave_a_result(self, rival, closer):
        await self.replace_unusable_consumer()
        if not self.count_unreceived():
            await self.write(1, 1, transactional=False)
        self.ask_for_more()
        await self.runner.ignore_result(partial(self.consumer.get, self.runner.patience), rival)
        self.doubt = "a result was not collected"
        await self.close_through(closer)
        await self.check_close()
        await self.open()

    async def close_through(self, detour):
        if detour >= len(self.runner.detours):
            return await call(self.consumer.close())
        if self.runner.detours[detour] not in self.runner.in_place:
            self.doubt = self.doubt or "another task or thread has closed"
        await self.runner.call_indirectly(self.runner.detours[detour], self.consumer.close)

    async def run_cancellable(self, work, cancel):
        if cancel is None:
            return await work
        return await self.runner.run_and_cancel(work, cancel)

    async def replace_unusable_consumer(self):
        """Close a consumer that cannot read any more, and start the next one."""
        if self.closed or self.damaged:
            self.mark_processed()
            await call(self.consumer.close())
            await self.check_close()
            await self.open()

    # -- commits ---------------------------------------------------------------------------

    @rule(cancel=cancel_points, fails=st.booleans())
    @step
    async def commit(self, cancel, fails):
        await self.replace_unusable_consumer()
        if self.mode == "transactions":
            return await self.transact(cancel, fails)
        self.ask_for_more()

        async def commit():
            await call(self.consumer.commit())

        if not await self.run_cancellable(commit(), cancel):
            await self.check_commit("close")

    async def transact(self, cancel, fails):
        transaction = self.client.transaction(self.output_topic, consumer=self.consumer)
        before = await self.check_committed_counts()

        async def copy():
            for _, value in self.uncopied:
                await call(transaction.put(self.output_topic, value, partition=1))
            if fails:
                raise WorkError

        with suppress(WorkError, TransactionAborted):
            await self.run_cancellable(self.runner.run_in_with_block(transaction, copy), cancel)
        state, self.uncopied = getattr(transaction, "inner", transaction).state, []
        if state == "committed":
            self.mark_processed()
            await self.check_commit("once")
        elif state == "aborted":
            self.received, self.processed = dict(before), dict(before)
        else:
            await call(self.observer.fence(self.output_topic))  # waits for the result
            self.damaged = True
            self.mark_processed()

    # -- closing ---------------------------------------------------------------------------

    @rule(how=st.sampled_from(["close", "twice", "with", "finally", "raise"]), cancel=cancel_points)
    @step
    async def close(self, how, cancel):
        consumer = self.consumer

        async def work():
            if how in ("finally", "raise"):
                raise WorkError
            self.mark_processed()

        async def close():
            if how in ("with", "raise"):
                return await self.runner.run_in_with_block(consumer, work)
            try:
                await work()
            finally:
                await call(consumer.close())

        again = how == "twice"
        with suppress(WorkError), self.allow_no_progress():
            again |= bool(await self.run_cancellable(close(), cancel))
        if again:
            await call(consumer.close())
        await self.check_close()
        await self.open()

    @rule(detour=detours, fails=st.booleans())
    @step
    async def ask_for_a_close(self, detour, fails):
        with suppress(WorkError):
            try:
                if fails:
                    self.doubt = self.doubt or "the reader failed"
                    raise WorkError
                self.mark_processed()
            finally:
                await self.close_through(detour)
        await self.check_close()
        await self.open()

    @rule(handler=st.booleans())
    @step
    async def close_elsewhere(self, handler):
        """The reader goes on in the next step: it asks again, closes, or fails."""
        if self.has_worker_ended:
            self.mark_processed()
            self.doubt = self.doubt or "another task or thread has closed"
        await self.runner.close_from_elsewhere(self.consumer.close, handler=handler)
        self.closed = True
        await self.check_close()

    @rule(asks=st.booleans())
    @step
    async def close_elsewhere_and_here(self, asks):
        """As after SIGTERM: the program ends without waiting for the other close."""
        await self.replace_unusable_consumer()
        self.mark_processed()
        await self.runner.close_from_elsewhere(self.consumer.close, wait=False)
        if asks and self.runner.api is core:
            self.ask_for_more()
            await self.runner.loop_over(self.consumer, 1, self.receive)
        else:
            await call(self.consumer.close())
        await self.check_close()
        await self.open()

    # -- publishing ------------------------------------------------------------------------

    async def send(self):
        value = b"sent-%d" % self.sent
        self.sent += 1
        with suppress(CursusError):
            receipt = await call(self.producer.send(self.output_topic, value, partition=0))
            self.receipts[value] = receipt.offset

    @rule(cancel=cancel_points)
    @step
    async def publish(self, cancel):
        await self.run_cancellable(self.send(), cancel)

    @rule(after=st.integers(0, 8), then_sends=st.booleans())
    @step
    async def cancel_all_tasks(self, after, then_sends):
        await call(self.producer.put(self.output_topic, b"in flight", partition=0))
        await self.runner.sleep(after / 2000)
        self.damaged |= await self.runner.cancel_all_tasks()
        if then_sends:
            await self.send()


STEPS = (
    *("records_arrive", "time_passes", "read", "read_in_several_ways", "commit"),
    *("close", "close_elsewhere", "close_elsewhere_and_here", "publish", "cancel_all_tasks"),
    *("read_through", "leave_a_result", "ask_for_a_close"),
)


def judge(programs, runner=Simulated, *, number=0, shrink=True, only=None):
    """Run so many programs. Raises the error of the first one that breaks an invariant.

    ``only`` names the steps of which the programs consist.
    """
    others = [name for name in STEPS if only is not None and name not in only]
    machine = type("Programs", (Programs,), dict.fromkeys(others))
    phases = [Phase.generate, Phase.shrink] if shrink else [Phase.generate]
    chosen = settings(
        max_examples=programs,
        stateful_step_count=10,
        phases=phases,
        database=None,
        deadline=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(number)(lambda: machine(runner())), settings=chosen)


def main(argv=None):
    parser = argparse.ArgumentParser(description="Run programs against the simulated broker.")
    parser.add_argument("--programs", type=int, default=20_000)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first 250 programs")
    options = parser.parse_args(argv)
    logging.getLogger("cursus").addHandler(logging.NullHandler())
    failures = []
    for number, done in enumerate(range(0, options.programs, 250), options.seed):
        count = min(250, options.programs - done)
        try:
            judge(count, number=number)
        except Exception:
            traceback.print_exc()  # Hypothesis has added the shortest program as a note
            arguments = f"client.judge --programs {count} --seed {number}"
            failures.append(format_failure(number, arguments))
        else:
            print(f"seed {number}: {count} programs have broken no invariant", flush=True)
    for doubt, count in REPEATED.most_common():
        print(f"{count} closes have left finished records out: {doubt}")
    print(f"{options.programs} programs, failed seeds: {len(failures)}", *failures, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
