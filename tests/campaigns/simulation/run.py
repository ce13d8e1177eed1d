"""Simulate clients of the storage engine through injected faults and restarts.

``campaign.py --engine`` and ``test_simulation.py`` call :func:`simulate` for each seed. A *boot* of
the machine lasts from one startup to the next.

A boot of the machine ends in one of three ways. The power goes at some operation of the disk;
the process is killed, and the kernel keeps what it has; or storage is closed in order while
everybody still asks. The project's own start then judges what is left, and the ledger is held
against what it recovers. Besides the four invariants of ``ledger``, these must hold:

*order*     requests are answered in the order of their records in the log
*grown*     when a topic has grown, its groups have the new partitions, and all their offsets
*answer*    every request gets an answer, every refusal has a reason, and every shutdown completes
*starts*    a start is refused only in the cases that the crash harness permits, and the documented
            remedy works
"""

import asyncio
import hashlib
import random
from collections import Counter
from dataclasses import dataclass, field, replace

from campaigns.crash.harness import _without_undeclared_partitions
from campaigns.crash.memory import ROOT, Tree
from campaigns.crash.operations import NO_MANIFEST, OUT_OF_RANGE, UNDECLARED
from campaigns.crash.recording import SETTINGS
from campaigns.crash.tails import cut_tails, list_changed_records, list_refused_tails
from campaigns.simulation.clients import CHURN, PATIENCE, TOPICS, Clients
from campaigns.simulation.host import FaultSchedule, SimulatedHost
from campaigns.simulation.ledger import (
    GroupEpoch,
    InvariantError,
    Ledger,
    TopicEpoch,
    check_invariant,
    check_nothing_is_missing,
)
from cursus.broker.runtime import Runtime
from cursus.broker.settings import UpkeepSettings
from cursus.broker.storage import Storage
from cursus.layout import INTERNAL_TOPIC, MAX_OFFSET

#: Intervals of milliseconds, so that a second of virtual time sees all of them.
BUSY = replace(
    SETTINGS,
    log=replace(
        SETTINGS.log,
        log_segment_bytes=2000,
        log_segment_roll_ms=70,
        log_retention_hours=-1,
    ),
    upkeep=UpkeepSettings(log_retention_check_interval_ms=90, log_compaction_check_interval_ms=70),
)
#: Requests of one seed, at least, and virtual seconds of one boot of the machine, at most.
REQUESTS = 600
LONGEST = 0.6


@dataclass
class Report:
    """What one seed did. ``trace``: a digest of every disk operation and every request."""

    seed: int
    requests: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    history: list[str] = field(default_factory=list)
    trace: str = ""
    operations: list[int] = field(default_factory=list)
    violation: str | None = None


class Simulation:
    """One seeded run, in which the engine is repeatedly started, loaded and stopped."""

    requests, longest = REQUESTS, LONGEST

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.report = Report(seed)
        self.ledger = Ledger()
        self.time = 0.0
        self._digest = hashlib.blake2b(digest_size=16)

    def run(self) -> Report:
        """Restart the machine until there have been enough requests and one power loss."""
        report = self.report
        tree: Tree = {}
        try:
            while report.requests < self.requests or not report.counts["power lost"]:
                tree = self._run_until_stopped(tree)
        except InvariantError as error:
            report.violation = str(error)
        except Exception as error:  # whatever an engine raises here is a violation
            report.violation = f"answer: {type(error).__name__}: {error}"
        report.trace = self._digest.hexdigest()
        return report

    def _run_until_stopped(self, tree: Tree) -> Tree:
        """Run one boot on a disk state, and return a state that it may leave."""
        host = SimulatedHost(self.rng, tree, self.time, self._accidents())
        host.counts, host.history = self.report.counts, self.report.history
        try:
            refused = host.loop.run(self._live(host))
        except RuntimeError:
            if not host.dead_by_accident:
                raise
            refused = None  # the loop has stopped: the power is gone
        host.end()
        self.time = host.time
        self.report.operations.append(host.operations)
        self._digest.update(repr((host.disk.trace, host.history[-50:])).encode())
        check_invariant("answer", not host.errors, "; ".join(host.errors))
        if refused is not None:
            return self._apply_remedy(tree, refused)
        return next(host.left_by_power_loss()) if host.dead_by_accident else host.disk.tree()

    def _accidents(self) -> FaultSchedule:
        rng = self.rng
        power = rng.randrange(1, 1500) if rng.random() < 0.75 else None
        failures = frozenset(rng.randrange(1, 900) for _ in range(rng.choice([0, 1, 2])))
        return FaultSchedule(power, failures)

    # -- one boot --------------------------------------------------------------------------

    def _clients(self, host: SimulatedHost, storage: Storage) -> Clients:
        """Create the clients of the storage."""
        report = self.report
        return Clients(
            storage, self.ledger, self.rng, report.counts, report.history, lambda: host.failed
        )

    async def _live(self, host: SimulatedHost) -> Runtime | None:
        """Run one boot. Returns the runtime if it has refused to start."""
        machine = host.machine()
        runtime = await Runtime.start(ROOT, BUSY, machine, door=host.executor)
        changed = list_changed_records(runtime.plan)
        check_invariant("starts", not changed, f"a false alarm: {changed}")
        if runtime.storage is None:
            assert runtime.diagnostics is not None
            if not host.failed:
                return runtime
            await runtime.close()
            return None
        storage = runtime.storage
        clients = self._clients(host, storage)
        check_nothing_is_missing(runtime.plan, host.tree)
        await self._check(storage, clients)
        await self._create(storage, clients)
        await storage.lifecycle.grow_groups(storage.groups.states)  # as the server does
        host.armed = True
        tasks = [asyncio.ensure_future(work) for work in clients.all()]
        requests = sum(self.report.counts.values())
        seconds = self.rng.uniform(self.longest / 4, self.longest)
        await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
        self.report.requests += sum(self.report.counts.values()) - requests
        if self.rng.random() < 0.3:
            self.report.counts["killed"] += 1
            for task in tasks:
                if task.done():
                    task.result()
            return None
        await self._close(runtime, clients, tasks)
        return None

    async def _close(
        self, runtime: Runtime, clients: Clients, tasks: list[asyncio.Future[None]]
    ) -> None:
        """Shut down with requests in flight, and check that each gets a response."""
        self.report.counts["closed"] += 1
        clients.closing = True
        closing = asyncio.ensure_future(clients.end(runtime))
        await asyncio.wait([closing], timeout=PATIENCE)
        check_invariant("answer", closing.done(), "closing has no end")
        clients.over = True
        done, _ = await asyncio.wait([closing, *tasks], timeout=2 * PATIENCE)
        check_invariant("answer", len(done) == len(tasks) + 1, "a client waits behind the close")
        for task in done:
            if task is not closing or not clients.broken():
                task.result()
            else:
                task.exception()  # it was looked at

    async def _create(self, storage: Storage, clients: Clients) -> None:
        for name, given in TOPICS.items():
            if name not in self.ledger.topics:
                self.ledger.creating.add(name)
                if name not in storage.topics.definitions:
                    await clients.ask("create", storage.lifecycle.create_topic(name, given))
                thins = name in {"keyed", "short"}
                self.ledger.topics[name] = TopicEpoch(name, given["partitions"], thins)
                self.ledger.creating.discard(name)

    # -- after a start ---------------------------------------------------------------------

    async def _check(self, storage: Storage, clients: Clients) -> None:
        """Check the recovered data against the responses that the clients have received."""
        self._resolve_uncertain_topics(storage)
        for name, tracked in self.ledger.topics.items():
            check_invariant("there", name in storage.topics.definitions, f"topic {name} is gone")
            tracked.partitions = storage.topics.definitions[name].partitions
            if name == "carts":
                continue
            for partition in range(tracked.partitions):
                held, found = await clients.look(name, partition)
                tracked.look(partition, found, range(held.start, MAX_OFFSET))
        self._check_deals(storage)
        self._settle_groups(storage)
        await self._check_events(storage)

    def _resolve_uncertain_topics(self, storage: Storage) -> None:
        """Update the ledger for topics whose creation or deletion had an unknown outcome."""
        ledger, declared = self.ledger, storage.topics.definitions
        for name, tracked in ledger.leftover.items():
            if name in declared and name not in ledger.topics:
                new = TopicEpoch(name, tracked.partitions, sent=tracked.sent)
                ledger.topics[name] = new if name in ledger.creating else tracked
        for name in CHURN:
            tracked, epoch = ledger.topics.get(name), 1
            if name in declared:
                epoch = declared[name].lifecycle_epoch
            if tracked is None:
                text = f"topic {name} was deleted, and is there"
                check_invariant("dead", name not in declared or name in ledger.creating, text)
                if name in declared:
                    ledger.topics[name] = TopicEpoch(
                        name, declared[name].partitions, sent=ledger.late[name]
                    )
            elif tracked.ending == "delete" and name not in declared:
                del ledger.topics[name]
            elif tracked.ending == "truncate" and epoch > tracked.epoch:
                ledger.topics[name] = tracked.next()
                ledger.topics[name].sent.update(ledger.late[name])
            tracked = ledger.topics.get(name)
            if tracked is not None:
                tracked.ending, tracked.epoch = "", epoch
            ledger.creating.discard(name)
        ledger.late.clear()
        ledger.leftover.clear()  # a start refuses as long as there is one

    def _settle_groups(self, storage: Storage) -> None:
        ledger, found = self.ledger, storage.groups.states
        for name, group in list(ledger.groups.items()):
            state = found.get(name)
            if state is None:
                check_invariant(
                    "there", group.ending, f"group {name} of epoch {group.epoch} is gone"
                )
                del ledger.groups[name]
            else:
                text = f"group {name} is at epoch {state.epoch}, and was at {group.epoch}"
                check_invariant("back", state.epoch >= group.epoch, text)
                group.ending, group.epoch = False, state.epoch
                group.look(state.offsets.get("plain", {}))
        for name, state in found.items():
            if name not in ledger.groups:
                text = f"group {name} was deleted, and is there at epoch {state.epoch}"
                check_invariant("dead", name in ledger.registering, text)
                check_invariant("back", state.epoch > ledger.epochs.get(name, 0), text)
                ledger.groups[name] = GroupEpoch(name, state.epoch)
            ledger.epochs[name] = state.epoch
        ledger.registering.clear()

    def _check_deals(self, storage: Storage) -> None:
        for deal in self.ledger.deals:
            deal.look(self.ledger.topics)
        for name, state in storage.transactions.journal.states.items():
            check_invariant(
                "whole", state.state != "committing", f"transaction {name} was not finished"
            )

    async def _check_events(self, storage: Storage) -> None:
        if "carts" not in storage.topics.definitions:
            return
        aggregates = storage.topics.partition("carts", 0).events
        await aggregates.ensure_loaded()
        for key, version in self.ledger.versions.items():
            held = aggregates.version(key)
            check_invariant("there", held >= version, f"{key!r} is at {held}, not {version}")
        for key, version in self.ledger.snapshots.items():
            saved = await aggregates.snapshot(key)
            text = f"the snapshot of {key!r} is {saved}, not of {version}"
            check_invariant("there", saved is not None and saved[0] >= version, text)
            assert saved is not None
            check_invariant("there", saved[1] == b"%d" % saved[0], text)

    def _apply_remedy(self, tree: Tree, runtime: Runtime) -> Tree:
        """Apply the documented remedy for a refusal, or remove the tails that it must refuse."""
        if tails := list(list_refused_tails(tree, runtime.plan)):
            self.report.counts[f"refused start: {tails[0].reason}"] += 1
            return cut_tails(tree, tails)
        refused = runtime.diagnostics
        code, path = refused.code, refused.path.split("/")[0]
        self.report.counts[f"refused start: {code}"] += 1
        ledger = self.ledger
        tracked = ledger.topics.get(path)
        moving = (
            tracked.ending != "" if tracked else path in ledger.creating or path in ledger.leftover
        )
        if code == OUT_OF_RANGE:
            return _without_undeclared_partitions(tree)
        allowed = code == NO_MANIFEST or (code == UNDECLARED and (moving or path == INTERNAL_TOPIC))
        check_invariant("starts", allowed, f"refuses {code} at {refused.path}: {refused.reason}")
        gone = INTERNAL_TOPIC if code == NO_MANIFEST else path
        return {p: leaf for p, leaf in tree.items() if p.split("/")[0] != gone}


def simulate(seed: int) -> Report:
    """Run one seed."""
    return Simulation(seed).run()
