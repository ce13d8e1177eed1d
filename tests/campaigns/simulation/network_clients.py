"""Simulated network clients for ``broker.py``. They speak the wire protocol, and reconnect.

Half of them behave like the clients that people have: a connection for nearly every request,
a member that joins under its bare name, a fetch without limits. The others keep their
connection, wait for records, and read streams. Their responses go into the ledger.
"""

import asyncio
import json
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from campaigns.simulation.clients import CHURN, Clients, Refused, Unknown
from campaigns.simulation.host import SimulatedHost
from campaigns.simulation.ledger import GroupEpoch, Ledger, TopicEpoch, check_invariant
from campaigns.simulation.network import SimulatedConnection
from cursus.broker.runtime import Runtime
from cursus.broker.storage import Storage
from cursus.server.context.services import Services
from cursus.server.network.connection import Connection
from cursus.server.network.connections import Clients as Server
from cursus.settings.load import load
from cursus.storage.errors import StoreError
from cursus.wire.batch import Batch, BatchHead, decode_batch, encode_batch
from cursus.wire.command import CommandPayload
from cursus.wire.compression import Compression
from cursus.wire.connection import ClientConnection, Negotiated, Reply, Violation
from cursus.wire.error_reply import ErrorReply
from cursus.wire.frame import Command
from cursus.wire.negotiation import Offer
from cursus.wire.record import WireRecord

#: Virtual seconds after which a request counts as forgotten; a stream is silent for 4.
LONG_ENOUGH = 10.0
TEAMS = ("team-0", "team-1")
#: Groups without members. They make the internal topic grow, and end with their topics.
IDLE_GROUPS = ("default-group", *(f"idle-{number}" for number in range(8)))
#: Milliseconds of a session, and between two checks. A session ends before the next restart.
SESSION_MS, CHECK_MS = 30, 5
#: Answers after which it is not known whether the request was carried out.
_UNKNOWN = frozenset(
    {
        "broker_error",
        "coordinator_error",
        "request_cancelled",
        "request_timeout",
        "truncate_topic_failed",
    }
)
#: Times of the broker, so short that a fraction of a second sees them all.
SETTINGS = {
    "consumer_session_timeout_ms": "150",
    "consumer_heartbeat_check_ms": "50",
    "client_request_timeout_ms": "2000",
    "max_inflight_requests": "4",
    "publish_reply_timeout_ms": "0",  # a late answer is a bug here
    "storage_min_free_bytes": "0",
    "storage_min_free_percent": "0",
}


def _parse_field(text: bytes, name: str) -> str:
    """Return one field of a response."""
    return dict(w.split("=", 1) for w in text.decode().split()[1:])[name]


class Caller:
    """One connection of a client: a request, and its answer or the end of the connection."""

    def __init__(self, clients: NetworkClients) -> None:
        self.clients = clients
        compression = clients.rng.choice([Compression.NONE, Compression.NONE, Compression.GZIP])
        self._wire = ClientConnection(Offer(compressions=(compression,)))
        self._events: deque[Any] = deque()
        self._waiting: asyncio.Future[None] | None = None
        self._link = SimulatedConnection(
            clients.host.loop,
            clients.rng,
            Connection(clients.server),
            self._receive,
        )
        self._link.send(self._wire.open())

    def _put(self, event: Any) -> None:
        self._events.append(event)
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)

    def _receive(self, data: bytes) -> None:
        if not data:
            self._put(None)
        while data:
            room = self._wire.get_buffer()
            count = min(len(room), len(data))
            room[:count], data = data[:count], data[count:]
            self._wire.buffer_updated(count)
            while (event := self._wire.next_event()) is not None:
                check_invariant(
                    "answer", not isinstance(event, Violation), f"the broker sent {event}"
                )
                self._put(event)

    async def event(self, what: str) -> Any:
        """The next event; raises :class:`Unknown` when the connection has ended."""
        if not self._events:
            self._waiting = self.clients.host.loop.create_future()
            self.clients.waiting += 1
            done, _ = await asyncio.wait([self._waiting], timeout=LONG_ENOUGH)
            self.clients.waiting -= 1
            check_invariant("answer", bool(done), f"{what} has no answer after {LONG_ENOUGH} s")
        if self._events[0] is None:
            raise Unknown("cut off")
        return self._events.popleft()

    async def begin(self) -> None:
        """Perform the handshake, which fails if the broker is shutting down."""
        if self.clients.closing:
            raise Unknown("nobody listens")
        assert isinstance(await self.event("negotiation"), Negotiated)

    def send(self, command: Command, payload: CommandPayload | bytes) -> None:
        """Send a request; now and then the connection breaks at some time after it."""
        rng = self.clients.rng
        self.clients.counts[command.name] += 1
        self.clients.history.append(command.name)
        self._link.send(b"".join(self._wire.request(command, payload)[1]))
        if rng.random() < 0.03:
            self.clients.host.loop.call_later(rng.expovariate(300), self._link.cut)

    async def reply(self, what: str) -> bytes:
        """The payload of the next reply; raises :class:`Refused` or :class:`Unknown`."""
        reply = await self.event(what)
        assert isinstance(reply, Reply)
        if not isinstance(reply.payload, ErrorReply):
            return reply.payload
        error, clients = reply.payload, self.clients
        clients.history.append(f"{what}: {error.code}")
        clients.counts[f"refused: {error.code}"] += 1
        text = f"{what}: {error.code} {dict(error.fields)}"
        check_invariant("answer", "internal error" not in text, text)
        if error.code in _UNKNOWN and error.retryable | (error.code != "broker_error"):
            check_invariant("answer", clients.broken() or clients.closing, text)
            raise Unknown(error.code)
        raise Refused(error.code)

    def close(self) -> None:
        """Close the connection."""
        self._link.cut()


class NetworkClients(Clients):
    """All network clients between one startup and the next, plus some direct engine clients."""

    def __init__(
        self,
        host: SimulatedHost,
        storage: Storage,
        ledger: Ledger,
        rng: random.Random,
        counts: Counter[str],
        history: list[str],
    ) -> None:
        super().__init__(storage, ledger, rng, counts, history, lambda: host.failed)
        self.host = host
        self.grows_groups = False
        sessions = {
            "consumer_session_timeout_ms": str(SESSION_MS),
            "consumer_heartbeat_check_ms": str(CHECK_MS),
        }
        config = load(SETTINGS | sessions).config
        self.services = Services(config, storage, host.loop, host.executor, rng)
        self.server = Server(self.services)
        #: Clients that are waiting for an answer.
        self.waiting = 0
        #: Who owns a partition of a group, by generation.
        self.owners: dict[tuple[str, int, int], str] = {}
        ledger.registering.update(TEAMS, IDLE_GROUPS)
        for name in IDLE_GROUPS:
            ledger.groups.pop(name, None)
            ledger.epochs.pop(name, None)
        self._left_by_a_crash = set(filter(storage.lifecycle.is_partly_deleted, CHURN))

    async def end(self, runtime: Runtime) -> None:
        """Shut down the connections and then the storage, as the broker process does.

        Sometimes wait for all responses first, to check that no request is left unanswered.
        """
        if self.rng.random() < 0.5 and not self.broken():
            self.over = True
            while self.waiting:
                await asyncio.sleep(0.01)
        await self.server.close()
        await runtime.close()
        await asyncio.sleep(0.001)
        held = (
            len(self.services.streams),
            self.server.admission.bytes,
            self.services.response_budget.bytes,
        )
        check_invariant(
            "free", not any(held), f"streams, bytes of requests and of answers at the end: {held}"
        )

    # -- asking ----------------------------------------------------------------------------

    async def request_on_new_connection(self, command: str, **fields: object) -> bytes:
        """Send one request on a new connection, as existing clients do."""
        caller = Caller(self)
        try:
            await caller.begin()
            return await self.asked(caller, command, **fields)
        finally:
            caller.close()

    async def asked(self, caller: Caller, command: str, **fields: object) -> bytes:
        """Send one request on a persistent connection."""
        texts = {name: str(value) for name, value in fields.items()}
        caller.send(Command[command], CommandPayload(texts))
        return await caller.reply(command)

    async def run_with_reconnect(
        self, work: Callable[[Caller], Awaitable[None]], pause: float
    ) -> None:
        """Do some work on one connection, and connect again whenever it breaks."""
        while not self.over:
            caller = Caller(self)
            try:
                await caller.begin()
                while not self.over:
                    await asyncio.sleep(self.rng.expovariate(1 / pause))
                    try:
                        await work(caller)
                    except Refused:
                        self.counts["refused or failed"] += 1
            except Unknown:
                self.counts["refused or failed"] += 1
                await asyncio.sleep(self.rng.expovariate(1 / pause))
            finally:
                caller.close()

    # -- records ---------------------------------------------------------------------------

    async def publish(self, caller: Caller, sender: str) -> None:
        """Some batches, one after the other, without waiting for each answer."""
        sent = [self._send_batch(caller, sender) for _ in range(self.rng.choice([1, 1, 2, 4]))]
        for tracked, partition, numbers in filter(None, sent):
            try:
                found = json.loads(await caller.reply("PUBLISH"))
            except Refused:
                continue  # the others have answers of their own
            if not tracked.ending and self.ledger.topics.get(tracked.name) is tracked:
                tracked.acknowledge(partition, found["last_offset"] - len(numbers) + 1, numbers)
                for number in numbers:
                    del tracked.late[number], self.ledger.late[tracked.name][number]

    def _send_batch(self, caller: Caller, sender: str) -> tuple[TopicEpoch, int, list[int]] | None:
        tracked = self._topic("plain", "keyed", "short", *CHURN, ending=True)
        if tracked is None:
            return None
        partition = self.rng.randrange(tracked.partitions)
        numbers = [self.ledger.next() for _ in range(self.rng.choice([1, 1, 2, 5, 40]))]
        key = self.rng.choice([b"k1", b"k2"]) if tracked.name == "keyed" else b""
        records = [WireRecord(key=key, payload=self._payload(number)) for number in numbers]
        on_its_way = dict.fromkeys(numbers, (partition, sender))
        tracked.sent.update(on_its_way)
        tracked.late.update(on_its_way)  # it may arrive in the next epoch of the topic
        self.ledger.late[tracked.name].update(on_its_way)
        head = BatchHead(tracked.name.encode(), partition, "1")
        caller.send(Command.PUBLISH, encode_batch(Batch(head, records)))
        return tracked, partition, numbers

    async def publish_once(self, sender: str) -> None:
        """Run an idempotent producer, which retries each record until it is acknowledged."""
        tracked, sequences = self.ledger.topics["once"], self._sequences(sender)
        while not self.over:
            partition = self.rng.randrange(tracked.partitions)
            number = self.ledger.next()
            tracked.sent[number] = (partition, sender)
            record = WireRecord(
                payload=self._payload(number),
                producer_id=sender.encode(),
                sequence=sequences[partition] + 1,
            )
            head = BatchHead(b"once", partition, "all", True)
            batch = encode_batch(Batch(head, [record]))
            if not await self._until_there(batch, tracked, partition, number):
                return
            sequences[partition] += 1

    async def _until_there(self, batch: bytes, tracked: TopicEpoch, partition: int, n: int) -> bool:
        while not self.over:
            await asyncio.sleep(self.rng.expovariate(50))
            caller = Caller(self)
            try:
                await caller.begin()
                for _ in range(self.rng.choice([1, 1, 2])):  # twice: the second is a repetition
                    caller.send(Command.PUBLISH, batch)
                offset = json.loads(await caller.reply("PUBLISH"))["last_offset"]
            except Refused, Unknown:
                continue
            finally:
                caller.close()
            tracked.acknowledge(partition, offset, [n])
            self.there_now(tracked, partition, n)
            return True
        return False

    def _check_fetched(
        self, tracked: TopicEpoch, partition: int, start: int, payload: bytes
    ) -> int:
        """Check fetched records against the ledger, and return the next offset to fetch."""
        records = decode_batch(payload).records
        if not records:
            return start
        if self.ledger.topics.get(tracked.name) is tracked and not tracked.ending:
            for record in records:
                if not record.control_type:
                    self._hold(tracked, partition, record.offset, int(record.payload.rstrip(b".")))
        return records[-1].offset + 1

    @staticmethod
    def _hold(tracked: TopicEpoch, partition: int, offset: int, number: int) -> None:
        where = f"{tracked.name} {partition} at {offset}"
        check_invariant(
            "dead", number in tracked.sent, f"{where} has {number}, which nobody sent to it"
        )
        check_invariant(
            "there", tracked.sent[number][0] == partition, f"{where} has {number} of another one"
        )
        for known in (tracked.acknowledged, tracked.seen):
            held = known.get((partition, offset), number)
            check_invariant("there", held == number, f"{where} has {number}, it was {held}")
        tracked.seen[partition, offset] = number
        tracked.shown.add(number)

    async def consume(self, caller: Caller) -> None:
        """Read a partition from somewhere on, and wait for more at its end."""
        tracked = self._topic("plain", "once", "keyed", "short", *CHURN)
        if tracked is None:
            return
        partition, at = self.rng.randrange(tracked.partitions), 0
        reader = f"r{self.ledger.next()}"
        for _ in range(4):
            if self.over or self.ledger.topics.get(tracked.name) is not tracked or tracked.ending:
                return
            payload = await self.asked(
                caller,
                "CONSUME",
                topic=tracked.name,
                partition=partition,
                offset=at,
                member=reader,
                group=reader,
                batch=self.rng.choice([3, 50, 8192]),
                wait_ms=self.rng.choice([1, 20]),
                isolation=self.rng.choice(["read_committed", "read_uncommitted"]),
            )
            at = self._check_fetched(tracked, partition, at, payload)

    async def stream(self, caller: Caller) -> None:
        """Read a stream for a while; then the connection is gone."""
        tracked = self._topic("plain", "once")
        if tracked is None:
            return
        partition, at = self.rng.randrange(tracked.partitions), 0
        fields = {"topic": tracked.name, "partition": str(partition), "group": "readers"}
        if self.rng.random() < 0.2:
            fields["unused"] = "x" * 5000  # a large request needs memory from the broker's budget
        caller.send(Command.STREAM, CommandPayload(fields | {"offset": "0"}))
        for _ in range(self.rng.randrange(1, 6)):
            payload = await caller.reply("STREAM")
            if payload.startswith(b"CBV2"):
                batch = decode_batch(payload)
                check_invariant("order", batch.records[0].offset >= at, "a stream goes back")
                skipped = set(range(at, batch.records[-1].offset))
                skipped -= {record.offset for record in batch.records}
                lost = [offset for offset in skipped if (partition, offset) in tracked.acknowledged]
                check_invariant(
                    "there", not lost, f"a stream of {tracked.name} {partition} skips {lost}"
                )
                at = self._check_fetched(tracked, partition, at, payload)
            elif payload:
                break
        raise Unknown("the connection belonged to the stream")

    # -- groups ----------------------------------------------------------------------------

    def _record_assignment(self, group: str, words: dict[str, str]) -> tuple[str, int, list[int]]:
        """Record an assignment, and check that no partition has two owners in one generation."""
        member, generation = words["member"], int(words["generation"])
        partitions = [int(n) for n in words["assignments"].strip("[]").split()]
        for partition in partitions:
            held = self.owners.setdefault((group, generation, partition), member)
            text = f"{group} gives partition {partition} of generation {generation} to {held}"
            check_invariant("owner", held == member, f"{text} and {member}")
        return member, generation, partitions

    async def _ask_group(self, command: str, group: str, **fields: object) -> dict[str, str]:
        text = (
            await self.request_on_new_connection(command, topic="plain", group=group, **fields)
        ).decode()
        before, _, rest = text.partition("assignments=[")
        inside, _, after = rest.partition("]")
        words = dict(word.split("=", 1) for word in (before + after).split() if "=" in word)
        return words | {"assignments": inside}

    async def member(self, group: str, name: str) -> None:
        """Run a typical group member: join, fetch, commit, and rejoin when fenced."""
        known = name
        while not self.over:
            try:
                joined = await self._ask_group("JOIN_GROUP", group, member=known)
                if group not in self.ledger.groups:
                    state = self.storage.groups.get(group)
                    epoch = state.epoch if state is not None else 0
                    self.ledger.groups[group] = GroupEpoch(group, epoch)
                    self.ledger.epochs[group] = epoch
                known, generation, partitions = self._record_assignment(group, joined)
                await self._read_as_member(group, known, generation, partitions)
            except Refused as error:
                if str(error) == "member_not_found":
                    known = name
            except Unknown:
                pass
            await asyncio.sleep(self.rng.expovariate(100))

    async def _read_as_member(
        self, group: str, member: str, generation: int, partitions: Sequence[int]
    ) -> None:
        tracked = self.ledger.groups[group]
        positions = {}
        me = {"member": member, "generation": generation}
        for partition in partitions:
            text = await self.request_on_new_connection(
                "FETCH_OFFSET", topic="plain", partition=partition, group=group
            )
            positions[partition] = int(text.split(b"=")[1])
        heard = None
        while not self.over:
            heard = await self._heartbeat(group, me, heard)
            for partition, at in positions.items():
                payload = await self.request_on_new_connection(
                    "CONSUME",
                    topic="plain",
                    partition=partition,
                    offset=at,
                    group=group,
                    member=member,
                    generation=generation,
                )
                topic = self.ledger.topics["plain"]
                positions[partition] = self._check_fetched(topic, partition, at, payload)
                if positions[partition] > at or self.rng.random() < 0.5:  # clients repeat commits
                    tracked.ask(partition, positions[partition])
                    offset = positions[partition]
                    await self._ask_group(
                        "COMMIT_OFFSET", group, **me, partition=partition, offset=offset
                    )
                    owner = self.owners.get((group, generation, partition))
                    check_invariant("owner", owner == member, f"{member} commits for {owner}")
                    tracked.acknowledge(partition, offset)
            await asyncio.sleep(self.rng.expovariate(100))
            chance = self.rng.random()
            if chance < 0.05:
                await self._ask_group("LEAVE_GROUP", group, **me)
                return
            if chance < 0.2:
                await self._commit_without_ownership(group, member, generation, partitions)
            elif chance < 0.3:
                await asyncio.sleep((SESSION_MS + 2 * CHECK_MS) / 1000)
                await self._ask_group("HEARTBEAT", group, **me)
                check_invariant(
                    "session", False, f"{member} is still a member after its session has ended"
                )

    async def _heartbeat(self, group: str, me: dict[str, Any], heard: float | None) -> float:
        """Send a heartbeat, and return when it was sent. ``heard`` is the time of the last one."""
        now = self.host.loop.time
        sent = now()
        try:
            await self._ask_group("HEARTBEAT", group, **me)
        except Refused as error:
            early = heard is not None and now() - heard < SESSION_MS / 1000
            check_invariant(
                "session", not early or str(error) != "member_not_found", f"{me} expired early"
            )
            raise
        return sent

    async def register(self) -> None:
        """Register a group, perhaps for a topic that is being deleted."""
        ending = [name for name, tracked in self.ledger.topics.items() if tracked.ending]
        topic = self.rng.choice(ending or CHURN)
        with suppress(Refused):
            await self.request_on_new_connection(
                "REGISTER_GROUP", topic=topic, group=self.rng.choice(IDLE_GROUPS)
            )
        with suppress(StoreError):
            self.storage.topics.refuse_if_marked(topic)  # the deletion may still be running
            left = self.storage.lifecycle.is_partly_deleted(topic)
            excused = self.broken() or topic in self._left_by_a_crash
            check_invariant("dead", not left or excused, f"a group has outlived the topic {topic}")

    async def _commit_without_ownership(
        self, group: str, member: str, generation: int, partitions: Sequence[int]
    ) -> None:
        """Check that a commit for another member's partition or an old generation is refused."""
        others = [partition for partition in range(2) if partition not in partitions]
        partition = self.rng.choice(others or [0])
        fields = {"member": member, "generation": generation if others else generation - 1}
        try:
            await self._ask_group(
                "COMMIT_OFFSET", group, **fields, partition=partition, offset=1 << 40
            )
        except Refused as error:
            if str(error) in {"GEN_MISMATCH", "member_not_found"}:
                raise
        else:
            check_invariant(
                "owner", False, f"{member} commits for partition {partition} of {group}"
            )

    async def watch_offsets(self, caller: Caller) -> None:
        """Look at what groups have committed."""
        group = self.ledger.groups.get(self.rng.choice(TEAMS))
        if group is None:
            return
        for partition in range(self.ledger.topics["plain"].partitions):
            least = max(group.acknowledged.get(partition, 0), group.seen.get(partition, 0))
            text = await self.asked(
                caller, "FETCH_OFFSET", topic="plain", partition=partition, group=group.name
            )
            offset = int(text.split(b"=")[1])
            where = f"group {group.name} partition {partition}"
            check_invariant("back", offset >= least, f"{where} is at {offset}, and was at {least}")
            known = not offset or offset in group.asked.get(partition, set())
            check_invariant("dead", known, f"{where} is at {offset}, which nobody committed")
            group.seen[partition] = max(offset, group.seen.get(partition, 0))

    # -- topics ----------------------------------------------------------------------------

    async def administer(self) -> None:
        """Create, grow, truncate and delete topics that others use."""
        name = self.rng.choice(CHURN)
        tracked = self.ledger.topics.get(name)
        if tracked is None:
            if name not in self.ledger.creating:
                self.ledger.creating.add(name)
                try:
                    if self.storage.groups.find_groups_using(
                        name
                    ):  # a crash interrupted the deletion
                        await self.request_on_new_connection("DELETE", topic=name, if_exists="true")
                    await self.request_on_new_connection("CREATE", topic=name, partitions=1)
                except Refused:
                    self.ledger.creating.discard(name)
                    raise
                self.ledger.topics[name] = TopicEpoch(name, 1, sent=dict(self.ledger.late[name]))
                self.ledger.creating.discard(name)
        elif not tracked.ending:
            tracked.ending = self.rng.choice(["delete", "truncate"])
            try:
                if tracked.ending == "delete":
                    gone = b"cleanup_pending=true" not in await self.request_on_new_connection(
                        "DELETE", topic=name
                    )
                    check_invariant(
                        "answer", gone or self.broken(), f"the directory of {name} is still there"
                    )
                    self.ledger.deleted(name, gone=gone)
                else:
                    revision = self.storage.topics.definitions[name].revision
                    text = await self.request_on_new_connection(
                        "TRUNCATE", topic=name, expected_revision=revision
                    )
                    emptied = self.ledger.topics[name] = tracked.next()
                    emptied.sent.update(self.ledger.late[name])
                    emptied.epoch = int(_parse_field(text, "lifecycle_epoch"))
            except Refused:
                tracked.ending = ""
                raise

    def all(self) -> list[Coroutine[Any, Any, None]]:
        """Thirty clients on the network, and transactions of the engine beside them."""
        return [
            *(
                self.run_with_reconnect(lambda c, n=n: self.publish(c, f"p{n}"), 0.02)
                for n in range(6)
            ),
            *(self.publish_once(f"once-{n}") for n in range(4)),
            *(self.run_with_reconnect(self.consume, 0.02) for _ in range(4)),
            *(self.run_with_reconnect(self.stream, 0.03) for _ in range(3)),
            *(self.member(TEAMS[n % 2], f"m{n % 3}") for n in range(6)),
            *(self.run_with_reconnect(self.watch_offsets, 0.02) for _ in range(2)),
            *(self.keep(self.administer, 0.05) for _ in range(2)),
            *(self.keep(lambda n=n: self.deal(f"pay-{n}"), 0.05) for n in range(2)),
            *(self.keep(self.register, 0.01) for _ in range(2)),
            *([self.keep(self.grow_groups, 0.1)] if self.grows_groups else []),
            self.keep(self.housekeeping, 0.2),
        ]
