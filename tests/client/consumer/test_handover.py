"""A partition moves when its owner has finished and committed. Mostly in virtual time."""

import asyncio
from contextlib import AsyncExitStack
from unittest import mock

import pytest
from server.running import RunningBroker

from client import runners
from cursus.client import Client as AsyncClient
from cursus.client import CommitFenced, Consumer, NotFound, Producer, TransactionAborted, sync
from cursus.client.consumer.handover import Handover
from cursus.client.consumer.membership import Membership
from cursus.server.commands import groups


@pytest.fixture
def runner():
    found = runners.Simulated()
    yield found
    assert not found.end()


class Group(AsyncExitStack):
    """A topic with ten records in partition 0, which each new member takes over."""

    def __init__(self, runner, partitions=1):
        super().__init__()
        self._partitions = partitions
        self.runner, self._names = runner, iter("987654321")

    async def __aenter__(self):
        self.client = await self.enter_async_context(self.runner.client())
        await self.client.create_topic("t", self._partitions)
        async with Producer(self.client) as producer:
            for number in range(10):
                await producer.put("t", str(number), partition=0)
        return self

    def make_member(self, client=None, **options):
        consumer = Consumer(client or self.client, "t", group="g", **options)
        membership = consumer._core.group_assignment.membership
        membership._member_name = next(self._names) + membership._member_name[1:]
        return consumer

    async def join(self, client=None, **options):
        return await self.enter_async_context(self.make_member(client, **options))

    async def read_elsewhere(self, **options):
        """Let a new member read in another task. Its result is the first offset and the delay."""

        async def read():
            began = self.runner.loop.time()
            async with self.make_member(**options) as consumer:
                return (await consumer.get()).offset, round(self.runner.loop.time() - began)

        task = asyncio.ensure_future(read())
        await asyncio.sleep(0)
        return task


def in_group(test):
    def run(runner, caplog):
        async def main():
            async with Group(runner) as group:
                await test(group, caplog)

        runner.run(main())

    return run


async def ask_for_more(consumer):
    with pytest.raises(TimeoutError):
        await consumer.get(timeout=0.3)


@in_group
async def test_a_partition_moves_after_the_current_batch(group, caplog):
    changes = []
    owner = await group.join(on_rebalance=lambda *lists: changes.append(lists))
    await owner.get_many(max_records=3)
    newcomer = await group.read_elsewhere()
    await asyncio.sleep(4)
    assert changes == [([], [0])]
    with pytest.raises(TimeoutError):
        await owner.get(timeout=0.01)
    assert await newcomer == (3, 4)
    assert changes[1] == ([0], [])
    assert not caplog.messages


@pytest.mark.parametrize("detour", ["task", "gather", "wait"])
def test_the_manual_commit_of_the_current_batch_succeeds(runner, detour):
    """The task that has read the batch has ended, but it has only passed the batch on."""

    async def main():
        async with Group(runner) as group:
            owner = await group.join(commit=None)
            await runner.call_indirectly(detour, lambda: owner.get_many(max_records=3))
            newcomer = await group.read_elsewhere()
            await asyncio.sleep(4)
            await owner.commit()
            assert await newcomer == (3, 4)

    runner.run(main())


@in_group
async def test_an_application_that_commits_now_and_then_is_awaited(group, caplog):
    owner = await group.join(commit=None)
    await owner.get()
    await owner.commit()
    await owner.get()
    newcomer = await group.read_elsewhere()
    await asyncio.sleep(1)
    await ask_for_more(owner)
    await asyncio.sleep(2.7)
    await owner.commit()
    assert await newcomer == (2, 4)


@in_group
async def test_an_application_that_never_commits_delays_nobody(group, caplog):
    owner = await group.join(commit=None)
    await owner.get_many()
    await ask_for_more(owner)
    newcomer = await group.read_elsewhere()
    await asyncio.sleep(5)
    assert await newcomer == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "seconds"), [({}, 10), ({"handover_timeout": 100}, 100)])
def test_a_hung_owner_loses_its_partition_after_the_timeout(runner, caplog, options, seconds):
    async def main():
        async with Group(runner) as group:
            owner = await group.join(**options)
            await owner.get()
            await owner.get()
            newcomer = await group.read_elsewhere()
            await asyncio.sleep(200)
            assert await newcomer == (1, seconds)
            assert "within handover_timeout" in caplog.text
            await owner.commit()

    runner.run(main())


@in_group
async def test_a_close_from_another_task_leaves_and_repeats_one_record(group, caplog):
    owner = await group.join()
    await owner.get()
    await owner.get()
    await group.runner.close_from_elsewhere(owner.close)
    assert (await group.client.group("g")).member_count == 0
    assert await (await group.read_elsewhere()) == (1, 0)


def test_a_read_to_the_end_waits_for_all_its_partitions(runner, caplog):
    """The newcomer gets the empty partition 1 at once."""

    async def read_to_end(group):
        async with group.make_member(until="end") as consumer:
            return [record.offset async for record in consumer]

    async def main():
        async with Group(runner, partitions=4) as group:
            owner = await group.join()
            await owner.get()
            newcomer = asyncio.ensure_future(read_to_end(group))
            await asyncio.sleep(5)
            await ask_for_more(owner)
            assert await newcomer == list(range(1, 10))

    runner.run(main())
    assert "hold partition 0 of t; waiting until they hand over" in caplog.text


@pytest.mark.parametrize("commit", [5, None])
@pytest.mark.parametrize("detour", [None, "wait_for"])
def test_members_of_one_task_do_not_wait_for_each_other(runner, commit, detour):
    async def call(work):
        return await (runner.call_indirectly(detour, work) if detour else work())

    async def main():
        async with Group(runner) as group:
            owner = await group.join(commit=commit)
            await call(owner.get)
            await call(owner.get)
            began, newcomer = runner.loop.time(), group.make_member()
            await call(newcomer.start)
            assert (await call(newcomer.get)).offset == (1 if commit else 0)
            assert runner.loop.time() - began < 0.2
            with pytest.raises(CommitFenced):
                await owner.commit()
            await owner.commit()
            assert await group.client.committed("g", "t", 0) == (1 if commit else 0)

    runner.run(main())


@in_group
async def test_members_of_one_task_that_read_through_gather_wait_for_the_timeout(group, caplog):
    owner = await group.join(handover_timeout=4)
    await asyncio.gather(owner.get())
    await asyncio.gather(owner.get())
    began = group.runner.loop.time()
    async with group.make_member() as newcomer:
        assert (await newcomer.get()).offset == 1
    assert round(group.runner.loop.time() - began) == 4


@pytest.mark.parametrize("commit", [5, None])
@pytest.mark.parametrize("is_released", [False, True])
def test_a_partition_that_returns_at_once_continues(runner, commit, is_released):
    async def visit(group):
        async with group.make_member():
            pass

    async def main():
        async with Group(runner) as group:
            owner = await group.join(commit=commit)
            await owner.get()
            await owner.commit()
            await owner.get()
            await (
                visit(group) if is_released else runner.close_from_elsewhere(lambda: visit(group))
            )
            assert (await owner.get(timeout=1)).offset == 2
            await owner.commit()
            assert await group.client.committed("g", "t", 0) == 3

    runner.run(main())


@in_group
async def test_an_application_that_was_told_of_a_loss_gets_its_records_again(group, caplog):
    owner = await group.join(commit=None, on_rebalance=lambda *_: None)
    await owner.get()
    async with group.make_member():
        pass
    assert (await owner.get(timeout=1)).offset == 0


@pytest.mark.parametrize("has_transacted", [False, True])
def test_a_transaction_is_fenced_and_delays_nobody(runner, has_transacted):
    async def main():
        async with Group(runner) as group:
            owner = await group.join(commit=None)
            if has_transacted:
                async with group.client.transaction("pay", consumer=owner):
                    await owner.get()
            await owner.get()
            transaction = group.client.transaction("pay", consumer=owner)
            await transaction.begin()
            newcomer = await group.read_elsewhere(commit=None)
            await asyncio.sleep(1)
            with pytest.raises(TransactionAborted):
                await transaction.commit()
            assert await newcomer == (int(has_transacted), 0)

    runner.run(main())


@pytest.mark.parametrize("released", ["broker", "owner", "newcomer"])
def test_without_handovers_a_partition_moves_at_once(runner, monkeypatch, released):
    def omit_fields_of(number):
        fields = Membership._handover_fields
        monkeypatch.setattr(
            Membership,
            "_handover_fields",
            lambda self: {} if self._member_name.startswith(number) else fields(self),
        )

    async def main():
        async with Group(runner) as group:
            await (await group.join()).get()
            newcomer = await group.read_elsewhere()
            await asyncio.sleep(1)
            assert await newcomer == (0, 0)

    if released == "broker":
        monkeypatch.setattr(groups, "_parse_handover", lambda *_: None)
    else:
        omit_fields_of("9" if released == "owner" else "8")
    runner.run(main())


@pytest.mark.parametrize("push", [False, True])
@pytest.mark.parametrize("keeps_connections", [False, True])
def test_a_returning_member_skips_what_its_group_has_committed(
    runner, monkeypatch, push, keeps_connections
):
    """Its fetch is answered first, because its heartbeats and joins are still held up."""
    is_cut_off, held_back = False, []
    ask = AsyncClient.ask

    async def ask_unless_away(client, *arguments, **options):
        while client is away and has_left:
            await asyncio.sleep(0.1)
        return await ask(client, *arguments, **options)

    async def dial(address, make_link, seconds):
        def make_stalling_link():
            link = make_link()
            dispatch = link._dispatch_reply
            link._dispatch_reply = lambda reply: (
                held_back.append(lambda: dispatch(reply)) if is_cut_off else dispatch(reply)
            )
            return link

        if is_cut_off:
            raise ConnectionRefusedError(111, "no network")
        await runner.machine.dial(address, make_stalling_link, seconds)

    async def main():
        nonlocal is_cut_off, has_left
        async with Group(runner) as group, away, Producer(group.client) as producer:
            member = await group.join(away, push=push, heartbeat=1 if keeps_connections else 30)
            await member.get_many()
            await member.commit()
            await asyncio.sleep(5)
            is_cut_off = has_left = True
            if not keeps_connections:
                runner.cut()
            other = group.make_member()
            other._core.group_assignment.membership.handover_seconds = (
                None  # as if ours had expired
            )
            async with other:
                await producer.send("t", "during the outage")
                assert (await other.get()).offset == 10
            await asyncio.sleep(3)
            is_cut_off = False
            for dispatch in held_back:
                dispatch()
            await producer.send("t", "after it")
            record, has_left = await member.get(), False
            assert record.offset == 11

    monkeypatch.setattr(AsyncClient, "ask", ask_unless_away)
    away, has_left = AsyncClient("broker", dial=dial, random=runner.host.rng), False
    runner.run(main())


@pytest.mark.parametrize("owner_kind", ["blocking", "asyncio"])
def test_members_of_one_thread_do_not_wait_for_each_other(tmp_path, owner_kind):
    """The asyncio owner cannot even release its partitions, because its loop is not running."""
    options = {"group": "g", "heartbeat": 3600, "handover_timeout": 3600}
    with (
        RunningBroker(tmp_path, consumer_session_timeout_ms=3_600_000) as broker,
        sync.Client(address := f"127.0.0.1:{broker.port}") as client,
        sync.Producer(client) as producer,
        asyncio.Runner() as loop,
    ):
        client.create_topic("t", 2)
        for partition in 0, 1:
            producer.send("t", "x", partition=partition)
        if owner_kind == "blocking":
            owner = sync.Consumer(client, "t", commit=None, **options)
            owner.start()
            owner.commit()  # from now on, it keeps both partitions until it commits them
            assert {owner.get(60).partition for _ in range(2)} == {0, 1}
        else:
            other_client = AsyncClient(address)
            loop.run(Consumer(other_client, "t", **options).start())
        with sync.Consumer(client, "t", **options) as newcomer:
            assert newcomer.get(60).offset == 0
        if owner_kind == "asyncio":
            loop.run(other_client.close())


@pytest.mark.parametrize("options", [{"group": "g", "commit": None}, {"start": 2}])
def test_a_reconnect_keeps_a_position_that_the_program_has_chosen(runner, options):
    """The member has itself committed ahead, and the other consumer ignores all groups."""

    async def main():
        async with (
            Group(runner) as group,
            Producer(group.client) as producer,
            Consumer(group.client, "t", **options) as consumer,
        ):
            if consumer.group:
                await consumer.get_many(max_records=2)
                await consumer.commit({0: 9})
            await asyncio.sleep(1)
            runner.cut()
            await producer.send("t", "new")
            await asyncio.sleep(5)
            assert [(await consumer.get()).offset for _ in range(9)] == list(range(2, 11))

    runner.run(main())


def test_a_new_group_keeps_its_start_if_its_first_commit_is_fenced(runner, monkeypatch):
    group, commit = Group(runner), Membership.commit

    async def commit_after_a_visit(*arguments):
        monkeypatch.setattr(Membership, "commit", commit)
        visitor = group.make_member(commit=None)
        visitor._core.group_assignment.membership.handover_seconds = None  # it takes over at once
        async with visitor:
            pass
        await commit(*arguments)

    async def main():
        async with group, Producer(group.client) as producer:
            member = await group.join(start="latest", commit=None)
            await producer.send("t", "new")
            assert (await member.get(timeout=30)).offset == 10
            assert await group.client.committed("g", "t", 0) == 10

    monkeypatch.setattr(Membership, "commit", commit_after_a_visit)
    monkeypatch.setattr("cursus.server.commands.groups.START_FIELD", "unknown, as in upstream")
    runner.run(main())


@in_group
async def test_a_batch_is_still_awaited_if_a_visitor_has_committed_just_as_far(group, caplog):
    owner = await group.join(commit=None)
    await owner.commit()
    await owner.get()
    async with group.make_member(commit=None) as visitor:
        await visitor.get()
        await visitor.commit()
    await asyncio.sleep(1)
    newcomer = await group.read_elsewhere()
    await asyncio.sleep(4)
    await owner.commit()
    assert await newcomer == (1, 4)


@in_group
async def test_a_member_without_a_handover_does_not_poll_for_one(group, caplog):
    await group.join()
    await asyncio.sleep(1)
    with mock.patch.object(Handover, "list_awaited", return_value=[]) as list_awaited:
        await asyncio.sleep(1)
    list_awaited.assert_not_called()


@in_group
async def test_processed_records_are_committed_at_the_interval(group, caplog):
    member = await group.join(commit=1)
    await member.get()
    await member.get()
    await asyncio.sleep(2)
    assert await group.client.committed("g", "t", 0) == 1


@in_group
async def test_an_expired_member_does_not_join_a_topic_that_was_truncated(group, caplog):
    member = await group.join(commit=None, heartbeat=600, until="end")
    await member.get_many(max_records=3)
    await asyncio.sleep(500)
    await group.client.truncate_topic("t", (await group.client.topic("t")).revision)
    await asyncio.sleep(200)
    assert "g" not in await group.client.groups()
    with pytest.raises(NotFound):
        await member.get_many()


@in_group
async def test_an_open_transaction_fails_if_a_visitor_has_committed_its_record(group, caplog):
    member = await group.join(commit=None, heartbeat=30)
    async with group.client.transaction("a", consumer=member):
        await member.get()
    transaction = group.client.transaction("a", consumer=member)
    await transaction.begin()
    assert (await member.get()).offset == 1

    async def visit():
        visitor = group.make_member(commit=None)
        visitor._core.group_assignment.membership.handover_seconds = (
            None  # the member notices nothing
        )
        async with visitor:
            await visitor.get_many(max_records=4)
            await visitor.commit()

    await group.runner.close_from_elsewhere(visit)
    member._core.group_assignment.membership.rejoin()
    await asyncio.sleep(0.1)
    assert (await member.get()).offset == 5
    with pytest.raises(TransactionAborted) as aborted:
        await transaction.commit()
    assert aborted.value.code == "group_changed"
    assert await group.client.committed("g", "t", 0) == 5
