"""Simulated clients that call the storage engine directly, as the server would.

``run.py`` starts them. Each is a coroutine that sends one kind of request, waits for the result and
records it in the ledger (``ledger.py``). After an error the outcome may be unknown; a refused
request has changed nothing.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from campaigns.crash.workloads import state_of
from campaigns.simulation.ledger import (
    GroupEpoch,
    Ledger,
    TopicEpoch,
    TrackedTransaction,
    check_invariant,
)
from cursus.broker.runtime import Runtime
from cursus.broker.storage import Storage
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record
from cursus.storage.errors import StoreError, UnwritableError, WriteRefusedError

#: Virtual seconds after which a request counts as forgotten.
PATIENCE = 60.0
TOPICS: dict[str, dict[str, Any]] = {
    "plain": {"partitions": 2},
    "once": {"partitions": 2, "idempotent": True},
    "keyed": {"partitions": 1, "cleanup_policy": "compact"},
    "short": {"partitions": 1, "retention_bytes": 3000},
    "carts": {"partitions": 1, "event_sourcing": True},
}
CHURN = ("churn-0", "churn-1")
GROUPS = ("g", "h", "i")
#: The topic "plain" grows to this many partitions, and its groups with it.
MOST_PARTITIONS = 6
#: What is refused without having changed anything, whoever asks.
REFUSALS = frozenset(
    {
        "topic_not_found",
        "topic_lifecycle_in_progress",
        "topic_lifecycle_pending",
        "topic_lifecycle_cleanup_pending",
        "topic_referenced",
        "group_referenced",
        "group_not_found",
        "offset_regression",
        "storage_closed",
        "topic_revision_conflict",
        "group_partition_count_mismatch",
        "group_incarnation_mismatch",
        "topic_mismatch",
        "version_conflict",
        "offset_out_of_range",  # retention was faster than the reader
    }
)


class Refused(Exception):
    """The engine has refused a request: nothing has changed."""


class Unknown(Exception):
    """A request failed, and its outcome is unknown until the next restart."""


class Clients:
    """All clients between one startup and the next. ``broken`` is set if the disk has failed."""

    def __init__(
        self,
        storage: Storage,
        ledger: Ledger,
        rng: random.Random,
        counts: Counter[str],
        history: list[str],
        broken: Callable[[], bool],
    ) -> None:
        self.storage = storage
        self.ledger = ledger
        self.rng = rng
        self.counts = counts
        self.history = history
        self.broken = broken
        #: Storage is being closed; and everybody goes home.
        self.closing = self.over = False

    async def end(self, runtime: Runtime) -> None:
        """Shut the storage down cleanly."""
        await runtime.close()

    async def ask[T](self, name: str, work: Coroutine[Any, Any, T]) -> T:
        """Return the result of one request, or raise :class:`Refused` or :class:`Unknown`."""
        self.counts[name] += 1
        self.history.append(name)
        task = asyncio.get_running_loop().create_task(work)
        done, _ = await asyncio.wait([task], timeout=PATIENCE)
        check_invariant("answer", bool(done), f"{name} has no answer after {PATIENCE} s")
        try:
            return task.result()
        except (UnwritableError, WriteRefusedError) as error:
            check_invariant("answer", self.broken() or self.closing, f"{name} was refused: {error}")
            raise Refused(error.code) from error
        except (StoreError, FormatError) as error:
            self.history.append(f"{name}: {error.code}")
            if error.code in REFUSALS:
                raise Refused(error.code) from error
            check_invariant(
                "answer", self.broken() or self.closing, f"{name} failed: {error.code}: {error}"
            )
            raise Unknown(error.code) from error

    async def keep(self, act: Callable[[], Awaitable[None]], pause: float) -> None:
        """Repeat one kind of work until the engine stops."""
        while not self.over:
            await asyncio.sleep(self.rng.expovariate(1 / pause))
            if self.over:
                return
            try:
                await act()
            except Refused, Unknown:
                self.counts["refused or failed"] += 1
            except StoreError as error:
                check_invariant("answer", error.code == "storage_closed", f"{error.code}: {error}")

    def _topic(self, *names: str, ending: bool = False) -> TopicEpoch | None:
        known = [self.ledger.topics[name] for name in names if name in self.ledger.topics]
        usable = [tracked for tracked in known if ending or not tracked.ending]
        return self.rng.choice(usable) if usable else None

    # -- records ---------------------------------------------------------------------------

    async def produce(self, sender: str) -> None:
        """Ordinary records, in batches."""
        tracked = self._topic("plain", "keyed", "short", *CHURN, ending=True)
        if tracked is None:
            return
        partition = self.rng.randrange(tracked.partitions)
        numbers = [self.ledger.next() for _ in range(self.rng.choice([1, 1, 2, 5]))]
        key = self.rng.choice([b"k1", b"k2"]) if tracked.name == "keyed" else b""
        records = [Record(key=key, payload=self._payload(number)) for number in numbers]
        tracked.sent.update(dict.fromkeys(numbers, (partition, sender)))
        if tracked.ending:  # they may reach the next epoch, if that has begun
            tracked.late.update(dict.fromkeys(numbers, (partition, sender)))

        async def published() -> range:
            return await self.storage.publish(tracked.name, partition, records).durable()

        offsets = await self.ask("publish", published())
        if not tracked.ending:
            tracked.acknowledge(partition, offsets.start, numbers)
            tracked.in_order(partition, offsets)

    def _payload(self, number: int) -> bytes:
        return b"%d" % number + b"." * self.rng.choice([0, 5, 60, 200])

    async def produce_once(self, sender: str, known: dict[int, int]) -> None:
        """Run an idempotent producer that sometimes retries a batch immediately."""
        tracked = self.ledger.topics["once"]
        partition = self.rng.randrange(tracked.partitions)
        state = known.setdefault(partition, 0)
        number = self.ledger.next()
        tracked.sent[number] = (partition, sender)
        record = Record(
            payload=self._payload(number), producer_id=sender.encode(), sequence=state + 1
        )

        async def published() -> range:
            return await self.storage.publish("once", partition, [record]).durable()

        async def again() -> range:
            found = await self.ask("publish again", published())
            self.there_now(tracked, partition, number)
            return found

        known[partition] = -1  # of unknown outcome until there is an answer
        asked = [self.ask("publish once", published())]
        if self.rng.random() < 0.3:
            asked.append(again())
        first, *more = await asyncio.gather(*asked, return_exceptions=True)
        for answer in (first, *more):
            if isinstance(answer, BaseException) and not isinstance(answer, Refused | Unknown):
                raise answer
        if isinstance(first, range):
            tracked.acknowledge(partition, first.start, [number])
        if any(isinstance(answer, range) for answer in (first, *more)):
            known[partition] = state + 1

    def there_now(self, tracked: TopicEpoch, partition: int, number: int) -> None:
        """Note a response of "duplicate", which guarantees that the record is stored."""
        tracked.promised.add((partition, number))

    async def read(self) -> None:
        """Read a partition from its start. Records that were read must never disappear."""
        tracked = self._topic(*TOPICS, *CHURN)
        if tracked is None or tracked.name == "carts":
            return
        partition = self.rng.randrange(tracked.partitions)
        held, found = await self.ask("read", self.look(tracked.name, partition, tail=40))
        if self.ledger.topics.get(tracked.name) is tracked and not tracked.ending:
            tracked.look(partition, found, held)

    async def look(self, topic: str, partition: int, tail: int = 0) -> tuple[range, dict[int, int]]:
        """Read a partition as a consumer would: its offsets, and the payload number at each."""
        log = self.storage.topics.partition(topic, partition).log
        await log.sync_existing_records()
        start, end, found = log.log_start, log.hwm, dict[int, int]()
        at = start = max(start, end - tail) if tail else start
        while at < end:
            page = await log.read(at, end=end)
            if not page:
                break
            for record in page:
                if not record.control_type:
                    found[record.offset] = int(record.payload.rstrip(b"."))
            at = page[-1].offset + 1
        return range(start, end), found

    # -- groups ----------------------------------------------------------------------------

    async def commit(self) -> None:
        """Commit the next number in some partitions of a group."""
        group = self.ledger.groups.get(self.rng.choice(GROUPS))
        if group is None or group.ending:
            return
        partitions = range(self.ledger.topics["plain"].partitions)
        chosen = self.rng.sample(partitions, self.rng.randint(1, 2))
        offsets = {partition: self.ledger.next() for partition in chosen}
        for partition, offset in offsets.items():
            group.ask(partition, offset)

        async def committed() -> range:
            return await self.storage.commit_offsets(group.name, "plain", offsets).durable()

        await self.ask("commit", committed())
        if not group.ending:
            for partition, offset in offsets.items():
                group.acknowledge(partition, offset)

    async def fetch_offsets(self) -> None:
        """Fetch the committed offsets, and check them against the ledger."""
        group = self.ledger.groups.get(self.rng.choice(GROUPS))
        if group is None or group.ending:
            return
        state = self.storage.groups.get(group.name)
        self.counts["fetch offsets"] += 1
        check_invariant("there", state is not None, f"group {group.name} is gone")
        assert state is not None
        group.look(state.offsets.get("plain", {}))

    async def churn_groups(self) -> None:
        """Register groups, and delete them now and then."""
        name, lifecycle = self.rng.choice(GROUPS), self.storage.lifecycle
        group = self.ledger.groups.get(name)
        if group is None and name not in self.ledger.registering:
            self.ledger.registering.add(name)
            try:
                await self.ask("register", lifecycle.register_group(name, "plain"))
            except Refused:
                self.ledger.registering.discard(name)
                raise
            epoch = self.storage.groups.epoch(name)
            text = f"group {name} begins at epoch {epoch}, which it had"
            check_invariant("back", epoch > self.ledger.epochs.get(name, 0), text)
            self.ledger.epochs[name] = epoch
            self.ledger.groups[name] = GroupEpoch(name, epoch)
            self.ledger.registering.discard(name)
        elif group is not None and not group.ending and self.rng.random() < 0.3:
            group.ending = True
            try:
                await self.ask("unregister", lifecycle.delete_group(name))
            except Refused:
                group.ending = False
                raise
            del self.ledger.groups[name]

    async def grow_groups(self) -> None:
        """Add a partition to the topic of the groups, while they commit."""
        tracked = self.ledger.topics["plain"]
        count = tracked.partitions + 1
        if count <= MOST_PARTITIONS:
            step = self.storage.lifecycle.alter_topic("plain", {"partitions": count})
            await self.ask("grow groups", step)
            tracked.partitions = count
            for name, state in self.storage.groups.states.items():
                is_small = state.topic == "plain" and state.partition_count < count
                check_invariant("grown", not is_small or self.broken(), f"{name} has not grown")

    # -- topics ----------------------------------------------------------------------------

    async def churn_topics(self) -> None:
        """Create, grow, truncate and delete topics that others write to."""
        name, lifecycle = self.rng.choice(CHURN), self.storage.lifecycle
        tracked = self.ledger.topics.get(name)
        if tracked is None:
            if name in self.ledger.creating:
                return
            self.ledger.creating.add(name)
            try:
                await self.ask("create", lifecycle.create_topic(name, {"partitions": 1}))
            except Refused:
                self.ledger.creating.discard(name)
                raise
            self.ledger.topics[name] = TopicEpoch(name, 1)
            self.ledger.creating.discard(name)
        elif tracked.ending:
            return
        elif tracked.partitions < 3 and self.rng.random() < 0.4:
            given = {"partitions": tracked.partitions + 1}
            await self.ask("grow", lifecycle.alter_topic(name, given))
            tracked.partitions += 1
        else:
            await self._end(tracked, self.rng.choice(["delete", "truncate"]))

    async def _end(self, tracked: TopicEpoch, how: str) -> None:
        lifecycle, name = self.storage.lifecycle, tracked.name
        tracked.ending = how
        try:
            if how == "delete":
                gone = await self.ask(how, lifecycle.delete_topic(name))
                check_invariant(
                    "answer", gone or self.broken(), f"the directory of {name} is still there"
                )
                self.ledger.deleted(name, gone=gone)
            else:
                revision = self.storage.topics.definitions[name].revision
                await self.ask(how, lifecycle.truncate_topic(name, revision))
                self.ledger.topics[name] = tracked.next()
        except Refused as error:
            if str(error) != "topic_lifecycle_pending":
                tracked.ending = ""
            raise

    # -- transactions ----------------------------------------------------------------------

    async def deal(self, name: str) -> None:
        """Stage records for two partitions and an offset, and then commit or abort."""
        transactions = self.storage.transactions
        known = transactions.journal.latest(name)
        epoch = known.epoch + 1 if known is not None else 0
        revision = known.revision if known is not None else 0
        if known is not None and known.state == "committing":
            await self.ask("finish", transactions.finish(name))
            return
        deal = TrackedTransaction(name, epoch)
        places = [("plain", 0), (self.rng.choice(["plain", "plain", *CHURN]), 1)]
        for topic, partition in places:
            tracked = self.ledger.topics.get(topic)
            if tracked is None or tracked.ending or tracked.partitions <= partition:
                return
            number = self.ledger.next()
            tracked.sent[number] = (partition, f"{name} {epoch}")
            deal.staged[topic, partition] = (number, tracked)
        self.ledger.deals.append(deal)
        group = self.ledger.groups.get(self.rng.choice(GROUPS))
        offsets = self._staged_offset(group) if group is not None and not group.ending else []
        messages = [
            tj.StagedRecord(
                topic,
                partition,
                tj.Message(
                    producer_id=f"txn-{name}",
                    sequence=1,
                    epoch=epoch,
                    payload=str(number),
                    transactional_id=name,
                    transaction_state="open",
                ),
            )
            for (topic, partition), (number, _) in deal.staged.items()
        ]

        async def say(state: str, **more: Any) -> None:
            nonlocal revision
            revision += 1
            values = state_of(name, state, epoch, revision, **more)
            await transactions.journal.until_durable(transactions.add(values))

        await self.ask("begin", say("open"))
        await self.ask("stage", say("open", messages=messages, offsets=offsets))
        if self.rng.random() < 0.2:
            await self.ask("abort", say("aborted"))
            return
        deal.asked = True
        await self.ask("decide", say("committing", messages=messages, offsets=offsets))
        deal.decided = True
        await self.ask("finish", transactions.finish(name))
        if group is not None and offsets and not group.ending:
            group.acknowledge(0, offsets[0].offset)

    def _staged_offset(self, group: GroupEpoch) -> list[tj.StagedOffset]:
        offset = self.ledger.next()
        group.ask(0, offset)
        return [
            tj.StagedOffset(
                topic="plain",
                group=group.name,
                member="m",
                generation=1,
                partition=0,
                offset=offset,
                registration_epoch=self.storage.groups.epoch(group.name),
            )
        ]

    # -- aggregates ------------------------------------------------------------------------

    async def events(self, key: bytes) -> None:
        """The next event of an aggregate, and a snapshot now and then."""
        partition = self.storage.topics.partition("carts", 0)
        aggregates = partition.events
        await self.ask("aggregates", aggregates.ensure_loaded())
        version = aggregates.version(key)
        check_invariant(
            "there", version >= self.ledger.versions.get(key, 0), f"{key!r} is at {version}"
        )
        self.ledger.versions[key] = version
        record = Record(key=key, payload=b"%d" % (version + 1), aggregate_version=version + 1)

        async def appended() -> range:
            return await (await partition.append_event(record)).durable()

        await self.ask("event", appended())
        self.ledger.versions[key] = version + 1
        if self.rng.random() < 0.3:
            payload = b"%d" % (version + 1)
            await self.ask("snapshot", aggregates.save_snapshot(key, version + 1, payload))
            self.ledger.snapshots[key] = version + 1

    # -- upkeep ----------------------------------------------------------------------------

    async def housekeeping(self) -> None:
        """Request maintenance as an administrator would, in addition to the timers."""
        journal = self.storage.transactions.journal
        if self.rng.random() < 0.5:
            await self.ask("compact journal", journal.compact())
            return
        partition = self.storage.topics.partition("plain", 0)
        await self.ask("roll", partition.log.roll())

    def all(self) -> list[Coroutine[Any, Any, None]]:
        """Twenty-seven clients."""
        once: list[dict[int, int]] = [self._sequences(f"once-{n}") for n in range(3)]
        return [
            *(self.keep(lambda n=n: self.produce(f"p{n}"), 0.02) for n in range(8)),
            *(self.keep(lambda n=n: self._once(f"once-{n}", once[n]), 0.03) for n in range(3)),
            *(self.keep(self.read, 0.05) for _ in range(2)),
            *(self.keep(self.commit, 0.02) for _ in range(4)),
            self.keep(self.fetch_offsets, 0.01),
            self.keep(self.churn_groups, 0.05),
            self.keep(self.churn_topics, 0.04),
            self.keep(self.grow_groups, 0.2),
            *(self.keep(lambda n=n: self.deal(f"pay-{n}"), 0.04) for n in range(3)),
            *(self.keep(lambda k=k: self.events(k), 0.04) for k in (b"cart-1", b"cart-2")),
            self.keep(self.housekeeping, 0.2),
        ]

    def _sequences(self, sender: str) -> dict[int, int]:
        """Return the sequence numbers at which a producer continues after a restart."""
        found = {}
        for partition in range(2):
            state = self.storage.topics.partition("once", partition).producers.state
            found[partition] = state[sender].sequence if sender in state else 0
        return found

    async def _once(self, sender: str, known: dict[int, int]) -> None:
        if -1 not in known.values():
            await self.produce_once(sender, known)
