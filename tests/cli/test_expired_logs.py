"""Every way of reading, on logs whose beginning retention has deleted."""

import asyncio
import shutil
from itertools import islice

import pytest
from server.running import RunningBroker

import cursus as official
from cursus import client as aio
from cursus.client import Conflict, sync
from inspect_db.cli.program import run as inspect

#: The offsets of the records, and the end. Offsets 0 to 2 have expired.
LOGS = {"late": ([3, 4], 5), "empty": ([], 3), "marker": ([3, 4], 6)}
RESETS = ("earliest", "latest", "error")


def run_on_broker_loop(broker, work):
    return asyncio.run_coroutine_threadsafe(work, broker.loop).result(60)


def expire(broker):
    """Delete all records of the topic, whose limit is 1 byte."""
    run_on_broker_loop(broker, broker.partition("t", 0).log.roll())
    assert run_on_broker_loop(broker, broker.storage.retain("t", 0)).removed


def send(client, count, *, in_transaction=False):
    with client.transaction("shop") if in_transaction else sync.Producer(client) as sender:
        for _ in range(count):
            sender.put("t", "x")


def warnings_of(caplog):
    return [it.message for it in caplog.records if it.name == "cursus.client"]


@pytest.fixture
def address(broker):
    return f"127.0.0.1:{broker.port}"


@pytest.fixture
def client(address):
    with sync.Client(address) as client:
        client.create_topic("t", 1, retention_bytes=1)
        yield client


@pytest.fixture(params=LOGS)
def log(request, broker, client, cursus):
    """The group ``old`` was registered before the first three records expired."""
    assert cursus("group", "register", "old", "t").status == 0
    send(client, 3)
    expire(broker)
    offsets, end = LOGS[request.param]
    send(client, len(offsets), in_transaction=request.param == "marker")
    return offsets, end


def read_sync(client, _address, **options):
    with sync.Consumer(client, "t", until="end", **options) as reader:
        return [record.offset for record in reader]


def read_asyncio(_client, address, **options):
    async def read():
        async with (
            aio.Client(address) as client,
            aio.Consumer(client, "t", until="end", **options) as reader,
        ):
            return [record.offset async for record in reader]

    return asyncio.run(read())


@pytest.mark.parametrize("read", [read_sync, read_asyncio])
def test_a_consumer_begins_where_start_says(log, client, address, read, caplog):
    offsets, end = log
    for reset in RESETS:
        for start, expected in [("earliest", offsets), ("latest", [])]:
            for group in (None, f"{start}-{reset}"):
                assert read(client, address, group=group, start=start, reset=reset) == expected
            assert client.committed(group, "t", 0) == end
    for _ in range(2):  # the second time, the group exists, and has committed only its start
        assert read(client, address, group="again", reset="error", commit=None) == offsets
    assert warnings_of(caplog) == []


def test_an_existing_group_at_offset_0_follows_reset(log, client, address, caplog):
    offsets, _ = log
    with pytest.raises(Conflict, match="offset 0 is out of range"):
        read_sync(client, address, group="old", reset="error")
    assert read_sync(client, address, group="old", reset="latest", commit=None) == []
    assert read_sync(client, address, group="old", commit=None) == offsets
    assert ["offset 0 does not exist" in line for line in warnings_of(caplog)] == [True, True]


def test_a_new_group_commits_its_start_although_a_second_member_joins(broker, client, address):
    send(client, 3)
    expire(broker)

    async def join_twice():
        async with aio.Client(address) as first_member:
            offsets = first_member.offsets

            async def interrupt(topic):
                first_member.offsets = offsets
                with broker.client() as other:
                    member = other.values("JOIN_GROUP", topic="t", group="g", member="m")["member"]
                    other.ask("LEAVE_GROUP", topic="t", group="g", member=member)
                return await offsets(topic)

            first_member.offsets = interrupt
            async with aio.Consumer(first_member, "t", group="g", commit=None), asyncio.timeout(60):
                while await first_member.committed("g", "t", 0) != 3:
                    await asyncio.sleep(0.01)

    asyncio.run(join_twice())


def read_first_sync(config, joined):
    with official.Consumer(config) as reader:
        options = reader._options
        options["on_rebalance"] = lambda *_: joined()
        return next(iter(reader)).offset


def read_first_asyncio(config, joined):
    async def read():
        async with official.AsyncConsumer(config) as reader:
            joined()
            return (await anext(reader)).offset

    return asyncio.run(read())


@pytest.mark.parametrize("first", [read_first_sync, read_first_asyncio])
def test_auto_offset_reset_says_where_a_new_group_begins(log, broker, address, first, caplog):
    offsets, end = log

    def publish():
        with broker.client() as other:
            other.ask("PUBLISH", topic="t", partition=0, acks="all", producerId="p", message="x")

    def config(reset):
        return official.ConsumerConfig("t", [address], group_id=reset, auto_offset_reset=reset)

    assert first(config("latest"), publish) == end
    assert first(config("earliest"), publish) == [*offsets, end][0]
    with pytest.raises(official.CursusError, match="OFFSET_OUT_OF_RANGE"):
        first(config("error"), publish)
    assert warnings_of(caplog) == []


def test_the_lag_of_all_groups_leaves_out_expired_records(log, cursus):
    offsets, end = log
    rows = cursus("offset", "get", "--json").json
    assert [(row["group"], row["lag"], row["record_lag"]) for row in rows] == [
        (group, end - 3, len(offsets)) for group in ("default-group", "old")
    ]


def test_cursus_consume(log, client, cursus, caplog):
    offsets, end = log
    notes = {
        "--group new --from earliest": "Created group new, which stays until its topic is deleted "
        "or truncated.\n",
        "--group new --from earliest --commit": "Group new exists, so it continues at its "
        "committed offsets.\n",
    }
    for words, expected in [
        ("", offsets),
        ("--uncommitted", offsets),
        ("--from latest", []),
        ("--from -1", offsets[-1:]),
        ("--from -9", offsets),
        ("--group new --from earliest", offsets),
        ("--group new --from earliest --commit", offsets),
        ("--group new", []),
    ]:
        result = cursus("consume", "t", "--until=end", r"--format={offset}\n", *words.split())
        assert (result.status, [*map(int, result.out.split())]) == (0, expected), words
        assert result.err == notes.get(words, ""), words
    assert client.committed("new", "t", 0) == end
    assert warnings_of(caplog) == []


def test_cursus_offset_reset(log, client, cursus, caplog):
    _, end = log
    result = cursus("offset", "reset", "old", "--to", "1", "--execute")
    assert (result.status, "begins at 3, not at 1" in result.err) == (0, True)
    for to, status, expected in [
        ("earliest", 0, 3),
        ("latest", 0, end),
        ("9", 1, end),
        ("1", 1, end),
    ]:
        result = cursus("offset", "reset", "old", "--to", to, "--execute")
        assert (result.status, client.committed("old", "t", 0)) == (status, expected)
        assert status or result.err == ""
    assert warnings_of(caplog) == []


@pytest.mark.slow
def test_cursus_restore(log, broker, cursus, tmp_path):
    """The log is the source of a restore, whose records then expire on the new broker too."""
    offsets, _ = log
    assert (
        cursus("consume", "t", "--group=g", "--commit", f"--count={len(offsets) // 2}").status == 0
    )
    saved = str(tmp_path / "saved")
    run_on_broker_loop(broker, broker.storage.checkpoint())
    # A checkpoint that the broker's timer has begun can still rename its file.
    unfinished = shutil.ignore_patterns("*.tmp")
    copy = shutil.copytree(tmp_path / "logs", tmp_path / "copy", ignore=unfinished)
    assert inspect(["salvage", str(copy), "-o", saved]) == 0
    with RunningBroker(tmp_path / "new") as new, sync.Client(f"127.0.0.1:{new.port}") as client:
        on_new_broker = [f"--broker=127.0.0.1:{new.port}", "--execute"]
        assert cursus("restore", saved, *on_new_broker).status == 0
        assert (
            cursus("offset", "reset", f"--from={saved}/positions.json", *on_new_broker).status == 0
        )
        assert read_sync(client, None) == list(range(len(offsets)))
        assert read_sync(client, None, group="g") == list(range(1, len(offsets)))
        if offsets:
            expire(new)
            result = cursus("restore", saved, *on_new_broker)
            assert (result.status, "retention has deleted all" in result.err) == (1, True)
            client.delete_topic("t")
            assert cursus("restore", saved, *on_new_broker).status == 0
            assert read_sync(client, None) == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("push", [False, True])
@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("missed", [0, 2])
def test_only_expired_records_reset_a_consumer(tmp_path, group, push, missed):
    with RunningBroker(tmp_path) as broker:
        client = sync.Client(f"127.0.0.1:{broker.port}")
        client.create_topic("t", 1, retention_bytes=1)
        send(client, 1, in_transaction=True)
        reader = sync.Consumer(client, "t", group=group, push=push, reset="error")
        reader.start()
        assert reader.get(60).offset == 0
    with RunningBroker(tmp_path) as away, sync.Client(f"127.0.0.1:{away.port}") as writer:
        send(writer, missed)
        expire(away)
        send(writer, 3)
    with RunningBroker(tmp_path, broker_port=broker.port), client, reader:
        if missed:
            with pytest.raises(Conflict, match="offset 2 is out of range"):
                reader.get(60)
        else:
            assert [record.offset for record in islice(reader, 3)] == [2, 3, 4]
