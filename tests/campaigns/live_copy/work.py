"""The ordinary work of applications, of the broker and of its operator.

Each step returns what it did. The topics have the names that the accidents of ``advice`` look for.
"""

import asyncio
import shutil
from contextlib import suppress
from itertools import count

from campaigns.live_copy.broker import DAY, FAILURES, Broker
from campaigns.live_copy.ledger import Ledger, Place
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.formats.record import Record
from cursus.storage.errors import StoreError

EVENTS = "trips"
TOPICS = {
    "rides": {"partitions": 1},
    "payments": {"partitions": 1, "retention_hours": 100},
    "offers": {"partitions": 1, "cleanup_policy": "compact"},
    EVENTS: {"partitions": 1, "event_sourcing": True},
    "trial": {"partitions": 1, "retention_bytes": 2500},
}
#: The values of the broker's settings that change at a restart.
SETTINGS = {
    "log_retention_hours": [-1, 30, 168, 1000],
    "log_retention_bytes": [-1, -1, 2000, 9000],
    "transactional_id_expiration_ms": [days * DAY // 10**6 for days in (1, 7, 30)],
}
TOPIC_SETTINGS = {
    "retention_hours": [0, 30, 1000],
    "retention_bytes": [0, 2000, 50_000],
    "cleanup_policy": ["delete", "compact", "delete,compact"],
}
#: A kill can interrupt these.
REQUESTS = {
    "send": 14,
    "transact": 5,
    "commit_offset": 3,
    "append_event": 4,
    "checkpoint": 3,
    "roll": 2,
    "retain": 5,
    "compact": 5,
    "expire_transactions": 2,
    "alter_topic": 2,
    "truncate_topic": 1,
    "delete_topic": 1,
    "recreate_topic": 1,
}
WEIGHTS = REQUESTS | {
    "add_partition": 0.5,
    "purge_topic": 2,
    "restart": 2,
    "change_settings": 2,
    "change_settings_and_back": 1,
    "kill_in_request": 2,
    "pause": 2,
}


class NoStartError(Exception):
    """The broker does not start on its directory."""


class Work:
    def __init__(self, rng, broker: Broker, ledger: Ledger):
        self.rng, self.broker, self.ledger, self._numbers = rng, broker, ledger, count()
        #: The topics that were compacted. The campaign clears this.
        self.compacted = set()
        #: The life of transactional IDs in each run, from that of the last update on.
        self.id_periods = []
        #: The arguments of ``_acknowledge`` for a send that has not returned.
        self._in_flight = None

    @property
    def storage(self):
        return self.broker.storage

    def draw(self, weights=WEIGHTS) -> str:
        return self.rng.choices([*weights], [*weights.values()])[0]

    def _choose_partition(self, topic=None):
        """Create the topic if it is missing, as an application does."""
        topic = topic or self.rng.choices([*TOPICS], [3, 2, 4, 0, 1])[0]
        if topic not in self.storage.topics:
            self._remove_leftover(topic)
            self.storage.create_topic(topic, TOPICS[topic])
        return topic, self.rng.randrange(self.storage.topics[topic].partitions)

    def _remove_leftover(self, topic):
        """A kill can leave a directory that the manifest does not declare."""
        if topic in TOPICS and all(
            self.ledger.records[it].topic != topic for it in self.ledger.owed
        ):
            shutil.rmtree(self.broker.log_dir / topic, ignore_errors=True)

    def _make_record(self, **more):
        value = b"<%d %s>" % (next(self._numbers), b"x" * self.rng.choice([20, 200, 600]))
        key = b"key-%d" % self.rng.randrange(self.rng.choice([2, 2, 8]))
        return Record(**{"key": key, "payload": value} | more)

    def _acknowledge(self, where, first, records):
        for offset, record in enumerate(records, first):
            self.ledger.records[record.payload] = Place(*where, offset, record.key)

    def set_up(self):
        """Most seeds begin with a truncated topic and a compacted segment, for their markers."""
        steps = [self.truncate_topic()] if self.rng.random() < 0.7 else []
        steps += [self.send(topic) for topic in (*TOPICS, "offers") if topic != EVENTS]
        return "; ".join([*steps, self.append_event(), self.roll(), self.compact()])

    # -- applications ----------------------------------------------------------------------

    def send(self, topic=None):
        where = self._choose_partition(topic)
        for _ in range(self.rng.randint(1, 4)):
            records = [self._make_record() for _ in range(self.rng.randint(1, 3))]
            self._in_flight = where, self.storage.partition(*where).hwm, records
            offsets = self.storage.publish(*where, records)
            self._in_flight = None
            self._acknowledge(where, offsets.start, records)
        return f"send to {where} up to offset {offsets[-1]}"

    def transact(self):
        name = self.rng.choice(["till", "refund", "audit"])
        ending = self.rng.choice(["commit", "commit", "commit", "abort", "leave open"])
        where, engine = self._choose_partition(), self.storage.inner
        records = [self._make_record() for _ in range(self.rng.randint(1, 2))]
        first = self.storage.partition(*where).hwm

        async def wait_for_journal():
            written = asyncio.get_running_loop().create_future()
            engine.coordinator.pending(name).when_durable(written.set_result)
            if error := await written:
                raise error

        async def request():
            coordinator = engine.coordinator
            state = coordinator.initialise(name)
            await wait_for_journal()
            coordinator.begin(owner := Owner(name, state.producer, state.epoch))
            for number, it in enumerate(records, 1):
                staged = StageRequest(number, *where, it.key.decode(), it.payload.decode())
                coordinator.stage_record(owner, staged, where[1])
            await wait_for_journal()
            if ending == "commit":
                coordinator.decide(owner)
                await engine.transactions.finish(name)
            elif ending == "abort":
                coordinator.abort(owner)
                await wait_for_journal()

        try:
            self.storage.run(request())
        except StoreError as error:
            # The ID has expired, but a checkpoint has its epoch. The next initialisation raises it.
            if error.code != "stale_producer_epoch":
                raise
            ending = "fail to commit"
        if ending == "commit":
            self._acknowledge(where, first, records)
        return f"{ending} the transaction {name} in {where}"

    def commit_offset(self):
        topic, partition = self._choose_partition()
        partitions = self.storage.topics[topic].partitions
        group = f"{topic}-readers"
        end = self.storage.partition(topic, partition).hwm
        self.storage.register_group(group, topic, partitions)
        self.storage.commit_offsets(group, topic, {partition: end})
        self.ledger.positions["commit", topic, partition, group] = end
        return f"commit offset {end} of {topic, partition}"

    def append_event(self):
        where = _, partition = self._choose_partition(EVENTS)
        key = self.rng.choice([b"ann-%d", b"bob-%d"]) % partition  # an aggregate has one partition
        version = self.storage.aggregates(*where).version(key) + 1
        event = self._make_record(key=key, event_type=b"Moved", aggregate_version=version)
        self._acknowledge(where, self.storage.append_event(*where, event), [event])
        if has_snapshot := self.rng.random() < 0.6:
            self.storage.save_aggregate_snapshot(*where, key, version, b"state" * 40)
            self.ledger.positions["snapshot", *where, key] = version
        return f"append version {version} of {key.decode()}" + " with a snapshot" * has_snapshot

    # -- the broker's timers ---------------------------------------------------------------

    def checkpoint(self):
        self.storage.checkpoint()
        return "write the checkpoints"

    def roll(self):
        for log in self.storage.partitions.values():
            if log.active_bytes and self.rng.random() < 0.6:
                log.roll()
        return "roll some segments"

    def retain(self):
        logs = self.storage.partitions
        before = {where: log.log_start for where, log in logs.items()}
        self.storage.run(self.broker.upkeep.retain())
        starts = {at: log.log_start for at, log in logs.items() if log.log_start > before[at]}
        for where, start in starts.items():
            self.ledger.delete_below(*where, start)
        return f"retention moves the starts to {starts}"

    def compact(self):
        before = len(self.ledger.deleted)
        self.storage.run(self.broker.upkeep.compact())
        left = self.ledger.find_records(self.broker.log_dir)
        for name, topic in self.storage.topics.items():
            if "compact" in topic.policy.cleanup_policy:
                self.ledger.delete_superseded(name, left)
                self.compacted.add(name)
        return f"compaction removes {len(self.ledger.deleted) - before} records"

    def expire_transactions(self):
        self.storage.run(self.broker.upkeep.monitor_transactions())
        if rewrites := self.rng.random() < 0.3:
            self.storage.compact_journal()
        return "time out and expire transactions" + ", and rewrite the journal" * rewrites

    def pause(self):
        """The broker works on, and only the copier pauses."""
        days = [self.rng.choice([2, 8, 40]) for _ in range(self.rng.randint(1, 3))]
        for duration in days:
            self.broker.clock.advance(duration * DAY, self.broker.log_dir)
            self.storage.run(self.broker.upkeep.monitor_transactions())
        return f"pause for {days} days; {self.retain()}"

    # -- the operator ----------------------------------------------------------------------

    def alter_topic(self, topic=None, **change):
        topic, _ = self._choose_partition(topic)
        name = self.rng.choice([*TOPIC_SETTINGS])
        change = change or {name: self.rng.choice(TOPIC_SETTINGS[name])}
        self.storage.alter_topic(topic, change)
        return f"alter {topic} to {change}"

    def add_partition(self):
        topic, _ = self._choose_partition()
        return self.alter_topic(topic, partitions=self.storage.topics[topic].partitions + 1)

    def purge_topic(self):
        topic, _ = self._choose_partition()
        usual = self.storage.topics[topic].policy.retention_bytes
        steps = [self.alter_topic(topic, retention_bytes=1), self.retain()]
        return "; ".join([*steps, self.alter_topic(topic, retention_bytes=usual)])

    def _give_up(self, topic):
        """The broker would refuse to remove the records of a topic with an open transaction."""
        engine = self.storage.inner
        if engine.transactions.journal.find_unfinished_ids(topic):
            self.storage.run(engine.coordinator.abort_overdue(-1))
        self.ledger.delete_topic(topic)

    def truncate_topic(self):
        topic, _ = self._choose_partition(self.rng.choice([*TOPICS]))
        self._give_up(topic)
        self.storage.truncate_topic(topic, self.storage.topics[topic].revision)
        return f"truncate {topic}"

    def delete_topic(self, topic=None):
        topic, _ = self._choose_partition(topic or self.rng.choice([*TOPICS, "trial", "trial"]))
        self._give_up(topic)
        self.storage.delete_topic(topic)
        return f"delete {topic}"

    def recreate_topic(self, topic=None):
        topic = topic or self.rng.choice([*TOPICS])
        self.delete_topic(topic)
        self._choose_partition(topic)
        return f"delete {topic} and create it again"

    def start(self):
        if not self.broker.start():
            raise NoStartError(self.broker.refusal)
        self.id_periods.append(self.broker.config["transactional_id_expiration_ms"])
        return "start"

    def restart(self):
        self.broker.stop(kill := self.rng.random() < 0.4)
        return f"{'kill' if kill else 'stop'} and {self.start()}"

    def change_settings(self, **change):
        name = self.rng.choice([*SETTINGS])
        change = change or {name: self.rng.choice(SETTINGS[name])}
        self.broker.config |= change
        return f"{self.restart()} with {change}"

    def change_settings_and_back(self):
        usual = {name: self.broker.config[name] for name in SETTINGS}
        steps = [self.change_settings(), self.retain(), self.expire_transactions()]
        return "; ".join([*steps, self.change_settings(**usual)])

    def kill_in_request(self):
        name, changes = self.draw(REQUESTS), self.rng.randrange(8)
        self.broker.fuse.left, self._in_flight = changes, None
        with suppress(*FAILURES):
            getattr(self, name)()
        self.broker.stop(kill=True)
        self._start_after_kill()
        if self._in_flight:  # its records that have survived count, because they supersede others
            self._acknowledge(*self._in_flight)
            values = {it.payload for it in self._in_flight[2]}
            for value in values - self.ledger.find_records(self.broker.log_dir):
                del self.ledger.records[value]
        return f"kill in {name} after {changes} changes of files, and start"

    def _start_after_kill(self):
        """The operator clears up after a creation or a deletion that was cut short."""
        if not self.broker.start():
            code, _, folder = self.broker.refusal.partition(" in ")
            if code == "undeclared_persisted_topic":
                self._remove_leftover(folder)
            self.start()
        for group in list(self.storage.groups):
            if group.partition("-")[0] not in self.storage.topics:
                self.storage.delete_group(group)
