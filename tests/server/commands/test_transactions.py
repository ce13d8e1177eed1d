"""Transactions over a real socket: limits, restarts, time-outs, disk errors and other clients."""

import asyncio
import json
import select
import struct
import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from cursus import layout
from cursus.broker.coordinator import transaction_coordinator
from cursus.broker.machine import this_machine
from cursus.broker.upkeep import Upkeep
from cursus.formats.metadata import journal as transaction_journal
from cursus.storage.disk.durable import Durable
from cursus.wire.batch import decode_batch
from server.running import Client, Controls, RefusedError, RunningBroker, wait_for

ORDERS = "orders/partition_0_segment"
DAY = 86_400


@contextmanager
def serving(tmp_path, machine=None, **settings):
    with RunningBroker(tmp_path / "logs", machine, **settings) as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=2)
        yield broker, client


def begin(client: Client, name="t"):
    owner = client.values("INIT_PRODUCER_ID", transactional_id=name)
    client.ask("BEGIN_TXN", **owner)
    return dict(owner)


def record_fields(owner, number, message=None, **fields):
    place = {"topic": "orders", "partition": 0, **fields}
    return {**owner, **place, "seqNum": number, "message": message or f"m{number}"}


def fetch_fields(partition=0, **fields):
    place = {"topic": "orders", "partition": partition, "offset": 0}
    return {**place, "member": "m", "generation": 0, **fields}


def payloads(answer):
    return [record.payload.decode() for record in decode_batch(answer).records]


def read_payloads(client, partition=0, **fields):
    return payloads(client.ask("CONSUME", **fetch_fields(partition, **fields)))


def get_state(client, name="t"):
    return client.values("TXN_STATUS", transactional_id=name)["state"]


def join(client, name="worker"):
    found = client.values("JOIN_GROUP", topic="orders", group="g", member=name)
    return {"topic": "orders", "group": "g"} | {k: found[k] for k in ("member", "generation")}


def fetch_offset(client):
    return client.values("FETCH_OFFSET", topic="orders", group="g", partition=0)["offset"]


def read_journal(tmp_path):
    data, found = (tmp_path / "logs" / layout.JOURNAL).read_bytes(), []
    while data:
        (length,) = struct.unpack_from(">I", data)
        found.append(json.loads(data[4 : 4 + length])["transaction"])
        data = data[8 + length :]
    return found


def run_monitor(broker):
    upkeep = Upkeep(broker.storage, broker.storage.settings.upkeep, broker.loop)
    asyncio.run_coroutine_threadsafe(upkeep.monitor_transactions(), broker.loop).result()
    return upkeep.failures


def is_answered(client):
    return bool(select.select([client.socket], [], [], 0.1)[0])


class Clock:
    """A real machine whose time a test can move."""

    def __init__(self):
        self.seconds = 0
        self.machine = replace(this_machine(), now_ns=lambda: time.time_ns() + self.seconds * 10**9)


class Disk(Controls):
    """A disk on which ``before_write`` sees the path of each write, and can wait or raise."""

    def before_write(self, path):
        pass

    def _observe(self, operation):
        if operation.kind == "write":
            self.before_write(operation.path)
        super()._observe(operation)

    def fail_journal_after_records(self):
        def before(path):
            if ORDERS in path:
                self.broken = layout.JOURNAL

        self.before_write = before

    def repair(self):
        self.before_write, self.broken = lambda path: None, None


# -- what readers see ----------------------------------------------------------------------


def test_a_commit_wakes_waiting_readers_and_leaves_nothing_in_memory(tmp_path):
    with serving(tmp_path) as (broker, client), broker.client() as reader:
        owner = begin(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        assert read_payloads(client) == read_payloads(client, isolation="read_uncommitted") == []
        reader.begin("CONSUME", **fetch_fields(wait_ms=30_000))
        partition = broker.partition("orders", 0)
        wait_for(lambda: partition.watchers)
        client.ask("END_TXN", **owner)
        assert payloads(reader.reply()) == ["m1"]
        everything = ["m1", "__cursus_txn_control_marker__"]
        assert read_payloads(client, isolation="read_uncommitted") == everything
        assert (
            not partition.visibility._unfinished.data_records
            | partition.visibility._startup_index.data_records
        )


def test_an_unfinished_commit_holds_back_readers_until_it_is_retried(tmp_path):
    disk = Disk()
    with serving(tmp_path, disk.machine) as (broker, client):
        client.ask("PUBLISH", topic="orders", partition=0, producerId="p", message="before")
        owner, member = begin(client), join(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        client.ask("SEND_OFFSETS_TO_TXN", **owner, **member, offsets="P0:1")
        disk.fail_journal_after_records()
        failed = client.refusal("END_TXN", **owner)
        assert (failed.code, failed.fields["state"]) == ("transaction_commit_failed", "committing")
        client.ask("PUBLISH", topic="orders", partition=0, producerId="p", message="after")
        assert read_payloads(client) == ["before"]
        assert len(read_payloads(client, isolation="read_uncommitted")) == 4
        place = {"topic": "orders", "group": "g", "partition": 0}
        assert [
            client.refusal("END_TXN", **owner, result="abort").code,
            client.refusal("INIT_PRODUCER_ID", transactional_id="t").code,
            client.refusal("FETCH_OFFSET", **place).code,
        ] == ["transaction_not_abortable", "init_producer_failed", "coordinator_not_available"]
        assert run_monitor(broker)
        disk.repair()
        assert not run_monitor(broker)
        assert (read_payloads(client), fetch_offset(client)) == (["before", "m1", "after"], "1")
        assert client.values("END_TXN", **owner)["state"] == "committed"


def test_nothing_is_answered_from_a_decision_that_is_not_on_disk(tmp_path):
    disk = Controls()
    with (
        serving(tmp_path, disk.machine) as (broker, client),
        broker.client() as asker,
        broker.client() as reader,
        broker.client() as successor,
    ):
        owner = begin(client)
        client.ask("SEND_OFFSETS_TO_TXN", **owner, **join(client), offsets="P0:7")
        with disk.paused():
            client.begin("END_TXN", **owner)
            wait_for(lambda: broker.storage.transactions.journal.latest("t").state != "open")
            asker.begin("TXN_STATUS", transactional_id="t")
            reader.begin("FETCH_OFFSET", topic="orders", group="g", partition=0)
            successor.begin("INIT_PRODUCER_ID", transactional_id="t")
            assert not any(map(is_answered, (client, asker, reader, successor)))
        assert b"state=committed" in client.reply()
        assert reader.reply() == b"OK offset=7"
        assert successor.reply().endswith(b"epoch=1")


# -- the journal ---------------------------------------------------------------------------


def test_publishes_that_wait_together_share_one_frame(tmp_path):
    disk = Controls()
    with serving(tmp_path, disk.machine) as (broker, client):
        owner, journal = begin(client), broker.storage.transactions.journal
        with disk.paused():
            client.begin("TXN_PUBLISH", **record_fields(owner, 1))
            assert disk.fsync_waits.wait(60)
            for number in range(2, 41):
                client.begin("TXN_PUBLISH", **record_fields(owner, number))
            wait_for(lambda: len(journal.latest("t").messages) == 40)
            assert not is_answered(client)
        assert all(client.reply().startswith(b"OK") for _ in range(40))
        assert [len(frame.get("messages", ())) for frame in read_journal(tmp_path)] == [0, 0, 1, 40]
        assert list(read_journal(tmp_path)[-1]["messages"][0]) == ["Topic", "Partition", "Message"]


def test_a_failed_write_of_the_journal_changes_nothing(tmp_path):
    disk = Controls()
    with serving(tmp_path, disk.machine) as (_, client):
        owner = begin(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        disk.broken = layout.JOURNAL
        for command, fields in (
            ("TXN_PUBLISH", record_fields(owner, 2, "lost")),
            ("END_TXN", owner),
            ("END_TXN", {**owner, "result": "abort"}),
            ("INIT_PRODUCER_ID", {"transactional_id": "t"}),
        ):
            assert client.refusal(command, **fields).code == "transaction_sync_failed"
            assert (get_state(client), read_payloads(client, isolation="read_uncommitted")) == (
                "open",
                [],
            )
        disk.broken = None
        client.ask("TXN_PUBLISH", **record_fields(owner, 3))
        client.ask("END_TXN", **owner)
        assert read_payloads(client) == ["m1", "m3"]


def test_a_commit_is_not_carried_out_if_its_decision_failed_before_its_task_began(tmp_path):
    with serving(tmp_path) as (broker, client):
        owner = begin(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        late = asyncio.run_coroutine_threadsafe(
            broker.storage.transactions._finish("t"), broker.loop
        )
        assert late.exception().code == "journal_write_unavailable"
        assert (get_state(client), read_payloads(client, isolation="read_uncommitted")) == (
            "open",
            [],
        )


def test_a_repeated_publish_is_appended_once_even_after_a_restart(tmp_path):
    with serving(tmp_path) as (_, client):
        owner = begin(client)
        requests = [
            record_fields(owner, 1, "same", partition=1),
            record_fields(owner, 2, "same"),
            record_fields(owner, 3, "same"),
            record_fields(owner, 3, "same", partition=-1),
            record_fields(owner, 3, "same", partition=-1, key="k"),
        ]
        answers = [client.ask("TXN_PUBLISH", **request) for request in requests]
    with serving(tmp_path) as (_, client):
        for request, answer in reversed(list(zip(requests, answers, strict=True))):
            assert client.ask("TXN_PUBLISH", **request) == answer
        client.ask("TXN_PUBLISH", **record_fields(owner, 1, "same"))
        assert client.values("END_TXN", **owner)["messages"] == "11"
        assert read_payloads(client) + read_payloads(client, 1) == ["same"] * 6


# -- limits --------------------------------------------------------------------------------


@pytest.mark.parametrize("result", ["abort", "commit"])
def test_a_full_transaction_refuses_the_publish_and_can_still_end(result, tmp_path, monkeypatch):
    monkeypatch.setattr(transaction_journal, "MAX_PAYLOAD_BYTES", 100_000)
    with serving(tmp_path) as (_, client):
        owner, sizes, codes = begin(client, "<" * 1024), [], set()
        for size in (2**power for power in range(16, -1, -1)):
            try:
                client.ask("TXN_PUBLISH", **record_fields(owner, size, "<" * size))
                sizes.append(size)
            except RefusedError as error:
                codes.add(error.code)
        assert (sizes[0], codes) == (8192, {"transaction_limit_exceeded"})
        client.ask(
            "TXN_PUBLISH", **record_fields(owner, 8192, "<" * 8192)
        )  # a repetition needs no room
        client.ask("END_TXN", **owner, result=result)
        assert list(map(len, read_payloads(client))) == (sizes if result == "commit" else [])


@pytest.mark.slow
def test_requests_past_a_limit_change_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(transaction_coordinator, "MAX_RECORDS", 1)
    monkeypatch.setattr(transaction_coordinator, "MAX_IDS", 1)
    with serving(tmp_path) as (_, client):
        for name in ("n" * 1025, "\udcff"):
            refused = client.refusal("INIT_PRODUCER_ID", transactional_id=name)
            assert refused.code == "init_producer_failed"
        owner = begin(client)
        for request, code in (
            (record_fields(owner, 1, "\udcff"), "transaction_publish_failed"),
            (record_fields(owner, 1, key="k" * 65_536), "transaction_publish_failed"),
            (record_fields(owner, 1, "x" * (32 << 20)), "transaction_limit_exceeded"),
            (
                record_fields(owner, 1, topic=layout.INTERNAL_TOPIC),
                "internal_topic_write_forbidden",
            ),
            (record_fields(owner, 1, topic="missing"), "topic_not_found"),
            (record_fields(owner, 1, partition=2), "partition_not_found"),
        ):
            assert client.refusal("TXN_PUBLISH", **request).code == code
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        assert (
            client.refusal("TXN_PUBLISH", **record_fields(owner, 2)).code
            == "transaction_limit_exceeded"
        )
        assert client.refusal("INIT_PRODUCER_ID", txn="u").code == "transaction_limit_exceeded"
        client.ask("END_TXN", **owner)
        assert read_payloads(client) == ["m1"]


def test_a_decided_commit_may_use_the_disk_reserve_but_a_new_one_may_not(tmp_path, monkeypatch):
    disk, clock, free = Disk(), Clock(), [1 << 40]
    monkeypatch.setattr(Durable, "free_bytes", lambda _self, _path: free[0])

    def fill(_path):
        free[0], clock.seconds = 0, clock.seconds + 2

    machine = replace(disk.machine, now_ns=clock.machine.now_ns)
    with serving(tmp_path, machine, storage_min_free_bytes=1000) as (_, client):
        first, second = begin(client), begin(client, "u")
        client.ask("SEND_OFFSETS_TO_TXN", **first, **join(client), offsets="P0:1")
        for owner in (first, second):
            client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        disk.before_write = fill
        client.ask("END_TXN", **first)
        assert (
            client.refusal("TXN_PUBLISH", **record_fields(second, 2)).code
            == "transaction_publish_failed"
        )
        assert client.refusal("END_TXN", **second).fields["state"] == "open"
        client.ask("END_TXN", **second, result="abort")
        assert (read_payloads(client), fetch_offset(client)) == (["m1"], "1")


# -- changes while a transaction is open ---------------------------------------------------


def _break_the_partition(client, _member, disk):
    disk.broken = ORDERS
    client.refusal("PUBLISH", topic="orders", partition=0, producerId="p", message="x")


CHANGES = {
    "policy": lambda client, *_: client.ask("CREATE", topic="orders", auth_policy="deny_write"),
    "rebalance": lambda client, *_: join(client, "second"),
    "left": lambda client, member, _: client.ask("LEAVE_GROUP", **member),
    "higher offset": lambda client, m, _: client.ask("BATCH_COMMIT", **m, offsets="P1:9"),
    "broken partition": _break_the_partition,
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_commit_that_is_no_longer_allowed_is_not_decided(change, tmp_path):
    disk = Controls()
    with serving(tmp_path, disk.machine) as (_, client):
        owner, member = begin(client), join(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        client.ask("SEND_OFFSETS_TO_TXN", **owner, **member, offsets="P0:5,P1:5")
        CHANGES[change](client, member, disk)
        failed = client.refusal("END_TXN", **owner)
        assert (failed.code, failed.fields["state"]) == ("transaction_commit_failed", "open")
        client.ask("END_TXN", **owner, result="abort")
        assert (read_payloads(client, isolation="read_uncommitted"), fetch_offset(client)) == (
            [],
            "0",
        )
        assert "committing" not in {frame["state"] for frame in read_journal(tmp_path)}


def test_offsets_have_one_scope_and_never_go_down(tmp_path):
    with serving(tmp_path) as (_, client):
        owner, member = begin(client), join(client)
        for offsets in ("P0:2", "P0:3,P1:1"):
            client.ask("SEND_OFFSETS_TO_TXN", **owner, **member, offsets=offsets)
        other = client.values("JOIN_GROUP", topic="orders", group="h", member="m")["member"]
        for fields in ({"offsets": "P0:2"}, {"offsets": "P0:4", "group": "h", "member": other}):
            refused = client.refusal("SEND_OFFSETS_TO_TXN", **owner, **(member | fields))
            assert refused.code == "transaction_offsets_failed"
        assert client.values("END_TXN", **owner)["offsets"] == "2"
        assert fetch_offset(client) == "3"


@pytest.mark.parametrize("command", ["DELETE", "TRUNCATE"])
def test_an_open_transaction_keeps_its_topic(command, tmp_path):
    with serving(tmp_path) as (_, client):
        owner, fields = begin(client), {"topic": "orders", "expected_revision": 1}
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        assert client.refusal(command, **fields).code == f"topic_{command.lower()}_blocked"
        client.ask("END_TXN", **owner)
        client.ask(command, **fields)
    with serving(tmp_path) as (_, client):
        owner = begin(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 2))
        client.ask("END_TXN", **owner)
        assert read_payloads(client) == ["m2"]


def test_ordinary_records_with_its_producer_id_cannot_swallow_a_commit(tmp_path):
    with serving(tmp_path) as (_, client):
        producer = client.values("INIT_PRODUCER_ID", transactional_id="t")["producerId"]
        copied = {"topic": "orders", "partition": 0, "producerId": producer, "seqNum": 1}
        client.ask("PUBLISH", **copied, epoch=1, message="copy")
        owner = begin(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        refused = client.refusal("PUBLISH", **copied, epoch=5, message="x")
        assert refused.code == "invalid_producer_id"
        assert client.refusal("END_TXN", **owner).fields["state"] == "open"
        owner = begin(client)
        client.ask("TXN_PUBLISH", **record_fields(owner, 1))
        client.ask("END_TXN", **owner)
        assert read_payloads(client) == ["copy", "m1"]


# -- time ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_running_broker_aborts_a_transaction_after_its_time_out(tmp_path):
    clock = Clock()
    with serving(tmp_path, clock.machine, transaction_timeout_ms=4000) as (broker, client):
        clock.seconds = -DAY
        late = begin(client)
        clock.seconds = DAY
        begin(client, "young")
        clock.seconds = 0
        wait_for(lambda: get_state(client) == "aborted")
        assert (
            client.refusal("TXN_PUBLISH", **record_fields(late, 1)).code
            == "transaction_publish_failed"
        )
        assert client.refusal("END_TXN", **late).code == "transaction_aborted"
        assert (get_state(client, "young"), broker.storage.coordinator.timed_out) == ("open", 1)


def test_an_expired_id_never_gets_an_epoch_again(tmp_path):
    clock = Clock()
    with serving(tmp_path, clock.machine) as (broker, client):
        for epoch, periods in enumerate((1, 2, 0)):
            owner = begin(client)
            assert owner["epoch"] == str(epoch)
            client.ask("TXN_PUBLISH", **record_fields(owner, 1, f"e{epoch}"))
            client.ask("END_TXN", **owner)
            for _ in range(periods):
                clock.seconds += 8 * DAY
                run_monitor(broker)
                assert client.refusal("TXN_STATUS", txn="t").code == "transaction_not_found"
            assert bool(read_journal(tmp_path)) == (periods < 2)
        assert read_payloads(client) == ["e0", "e1", "e2"]
