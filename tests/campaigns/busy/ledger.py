"""Applications that note what they send, and the audit that compares a restored broker with that.

They join the others of ``load``. Only the topic of the transfers is new, because retention would
take money from a balance.
"""

import math
import time
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count

from campaigns.busy import load
from campaigns.busy.readers import require
from cursus.client import NotFound
from cursus.client.sync import Consumer, EventStore, Producer

TRANSFERS = "transfers"
CARTS = tuple(f"basket-{number}" for number in range(7))
KINDS = {"transfer", "order", "bill", "click", "price", "event", "snapshot"}


@dataclass
class Entry:
    """One request. Its outcome is unknown until it is acknowledged. The times are Unix times."""

    kind: str
    facts: tuple
    sent_at: float
    acknowledged_at: float = math.inf


class Ledger:
    def __init__(self):
        self.entries = []
        self._numbers = count(1)

    def list_applications(self):
        others = [it for it in load.APPLICATIONS if it is not load.Application.bill]
        return [*others, self.pay, self.pay, self.sell, self.bill, self.fill_carts]

    @contextmanager
    def _noting(self, kind, *facts):
        self.entries.append(entry := Entry(kind, facts, time.time()))
        yield entry
        entry.acknowledged_at = time.time()

    def pay(self, app):
        """Move money between two accounts. An aborted transfer gets no entry."""
        for turn in app.repeat(0.2):
            number, amount = next(self._numbers), app.rng.randint(1, 999)
            payer, payee = (f"account-{it}" for it in app.rng.sample(range(20), 2))
            with suppress(load.Aborted), app.client.transaction(app.name) as transaction:
                transaction.put(TRANSFERS, _pad(number, -amount), key=payer)
                transaction.put(TRANSFERS, _pad(number, amount), key=payee)
                if turn % 5 == 4:
                    transaction.flush()
                    raise load.Aborted
                with self._noting("transfer", number, payer, payee, amount):
                    transaction.commit()

    def sell(self, app):
        with Producer(app.client, hold_commits=False) as producer:
            for _ in app.repeat(0.2):
                number = next(self._numbers)
                with self._noting("order", order := f"sale {number}".encode()):
                    producer.send("orders", order, partition=app.rng.randrange(6))
                topic, key = app.choose_topic("prices"), f"offer-{app.rng.randrange(9)}"
                with self._noting("price", topic, key, number):
                    producer.send(topic, _pad(number), key=key)
                topic, partition = app.choose_topic("clicks"), app.rng.randrange(12)
                with self._noting("click", topic, partition, math.inf) as entry:
                    receipt = producer.send(topic, "click", partition=partition)
                    entry.facts = topic, partition, receipt.offset

    def bill(self, app):
        """Commit records and offsets together."""
        with Consumer(app.client, "orders", group="billing", commit=None) as orders:
            for _ in app.repeat(0.1):
                with suppress(TimeoutError):
                    batch = orders.get_many(max_records=20, timeout=0.5)
                    with (
                        self._noting("bill", batch[-1].partition, batch[-1].offset),
                        app.client.transaction(app.name, consumer=orders) as transaction,
                    ):
                        for order in batch:
                            transaction.put("bills", order.value)

    def fill_carts(self, app):
        """The value of a snapshot is the sum of the events up to it."""
        store = EventStore(app.client, "carts")
        for _ in app.repeat(0.2):
            cart, number = app.rng.choice(CARTS), next(self._numbers)
            history = store.read(cart)
            version = history.version + 1
            with self._noting("event", cart, version, number):
                store.append(cart, _pad(number), version=version, event_type="Added", unique=True)
            if version % 3 == 0:
                total = _add_up(history) + number
                with self._noting("snapshot", cart, version):
                    store.save_snapshot(cart, _pad(total), version=version)

    def audit(self, client, began):
        """Raise ``Alarm`` unless the broker has one moment of the ledger, not before ``began``.

        Return the number of entries that it had to have.
        """
        entries, sent = list(self.entries), defaultdict(set)
        for entry in entries:
            sent[entry.kind].add(entry.facts)
        orders = _read(client, "orders")
        found = {
            "transfer": _audit_transfers(client, sent["transfer"]),
            "order": _audit_orders(orders, sent["order"]),
            "bill": _audit_bills(client, orders, sent["bill"]),
            "click": _audit_clicks(client, sent["click"]),
            "price": _audit_prices(client, sent["price"]),
            **_audit_carts(client, sent["event"], sent["snapshot"]),
        }
        # A copy that has a request also has all that were acknowledged before that was sent.
        moment = max([began, *(it.sent_at for it in entries if it.facts in found[it.kind])])
        due = [it for it in entries if it.acknowledged_at < moment]
        lost = [it for it in due if it.facts not in found[it.kind]]
        kinds = dict(Counter(it.kind for it in lost))
        require(not lost, f"the update began at {began}, but it lacks {kinds}: {lost[:5]}")
        return len(due)


def _pad(*numbers):
    return " ".join(map(str, numbers)).ljust(200, ".")


def _unpad(value):
    return [int(it) for it in value.rstrip(b".").split()]


def _add_up(history):
    parts = [history.snapshot, *history.events] if history.snapshot else history.events
    return sum(_unpad(it.value)[0] for it in parts)


def _read(client, topic):
    with Consumer(client, topic, until="end") as records:
        return list(records)


# Each of these checks one kind of data, and returns the facts of the entries that the broker has.


def _audit_transfers(client, sent):
    balances, legs = Counter(), defaultdict(list)
    for record in _read(client, TRANSFERS):
        number, amount = _unpad(record.value)
        balances[record.key.decode()] += amount
        legs[number].append((amount, record.key.decode()))
    found, expected = {it for it in sent if it[0] in legs}, Counter()
    for number, payer, payee, amount in found:
        own = sorted(legs.pop(number))
        require(own == [(-amount, payer), (amount, payee)], f"transfer {number} has {own}")
        expected.update({payer: -amount, payee: amount})
    require(not legs, f"nobody has committed the transfers {dict(legs)}")
    require(balances == expected and not balances.total(), f"{balances} is not {expected}")
    return found


def _audit_orders(orders, sent):
    sales = Counter((it.value,) for it in orders if it.value.startswith(b"sale "))
    require(not (extra := sales - Counter(sent)), f"orders that were not sent so often: {extra}")
    return set(sales)


def _audit_bills(client, orders, sent):
    committed = Counter()
    for log in client.offsets("orders"):
        with suppress(NotFound):  # the group has not begun
            committed[log.partition] = client.committed("billing", "orders", log.partition)
        offsets = [it.offset for it in orders if it.partition == log.partition]
        require(offsets == list(range(log.latest)), f"the orders of {log} have a gap")
        require(committed[log.partition] <= log.latest, f"billing has {committed}, beyond {log}")
    billed = Counter(it.value for it in orders if it.offset < committed[it.partition])
    # The records that the topic had before the load are of no transaction.
    bills = Counter(it.value for it in _read(client, "bills") if it.transactional_id)
    lacking, extra = (billed - bills).total(), (bills - billed).total()
    require(bills == billed, f"at {committed}, {lacking} bills are missing, and {extra} too many")
    return {(partition, offset) for partition, offset in sent if offset < committed[partition]}


def _audit_clicks(client, sent):
    """Retention removes the records, so only the end of a log shows that it has had one."""
    topics = {topic for topic, *_ in sent}
    ends = {(topic, it.partition): it.latest for topic in topics for it in client.offsets(topic)}
    return {it for it in sent if it[2] < ends[it[:2]]}


def _audit_prices(client, sent):
    """Compaction removes the older prices of a key. The later price has the higher number."""
    latest = {}
    for topic in (it for it in load.TOPICS if it.startswith("prices")):
        for record in _read(client, topic):
            if record.key.startswith(b"offer-"):
                latest[topic, record.key.decode()] = _unpad(record.value)[0]
    unknown = {(*key, number) for key, number in latest.items()} - sent
    require(not unknown, f"nobody has sent the prices {unknown}")
    return {it for it in sent if it[2] <= latest.get(it[:2], 0)}


def _audit_carts(client, sent_events, sent_snapshots):
    store, events, snapshots = EventStore(client, "carts"), set(), set()
    for cart in CARTS:
        whole, short = store.read(cart, snapshot=False), store.read(cart)
        own = [(cart, it.aggregate_version, *_unpad(it.value)) for it in whole.events]
        require([it[1] for it in own] == list(range(1, short.version + 1)), f"{cart} has {own}")
        require(sent_events.issuperset(own), f"nobody has sent {set(own) - sent_events}")
        require(_add_up(short) == _add_up(whole), f"the snapshot of {cart} is wrong: {short}")
        events.update(own)
        if snapshot := store.snapshot(cart):
            require(snapshot.version <= whole.version, f"{snapshot} is ahead of {cart}")
            snapshots |= {(cart, it) for it in range(snapshot.version + 1)} & sent_snapshots
    return {"event": events, "snapshot": snapshots}
