"""The guide's retry loop keeps running while an operator repairs or recovers the broker."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
from server.running import wait_for
from support.lost_data import cut
from support.manual_examples import find_example
from support.operator_site import make_names
from support.running_applications import connect, damage, open_consumer, recover, repair

from cursus.client import NotFound, sync
from cursus.client.consumer import lost_commits

pytestmark = pytest.mark.slow
GROUPS = ("asyncio", "blocking")


@contextmanager
def applications(site):
    """Run the loop with each client, in a group of that name."""
    address = site.environment["CURSUS_BROKER"]
    example = find_example("client.md", "async def follow", address)
    running = []
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        for group in GROUPS:
            client = stack.enter_context(sync.Client(address, reconnect_timeout=0.1))
            options = {"group": group, "commit": 0.05, "heartbeat": 0.1}
            consumer = stack.enter_context(sync.Consumer(client, "first", **options))
            app, scope = SimpleNamespace(values=[], errors=[], client=client, group=group), {}
            is_blocking = group == "blocking"
            exec(
                example.replace("async ", "").replace("await ", "") if is_blocking else example,
                scope,
            )
            scope["logging"] = SimpleNamespace(warning=lambda _, it, app=app: app.errors.append(it))

            def handle(record, app=app):
                app.values.append(record.value.decode())

            if is_blocking:
                app.loop = pool.submit(scope["follow"], consumer, handle)
            else:
                work = scope["follow"](consumer.inner, handle)
                app.loop = asyncio.run_coroutine_threadsafe(work, client.portal.loop)
            running.append(app)
        yield running


def publish(site, topic, values):
    site.run(f"printf '%s\\n' {' '.join(values)} | cursus produce {topic}")


def test_an_application_lives_through_a_stop_and_the_recovery_of_another_topic(site):
    ledger = make_names("order-", 30)
    site.truncate("first")  # a recovery resets the epoch that counts this
    site.create("other")
    site.send("other", make_names("other-", 5))
    site.commit("idle", "other", 4)
    site.run("systemctl start cursus")
    publish(site, "first", ledger[:10])
    with applications(site) as apps:

        def wait_for_commits(offset):
            wait_for(
                lambda: all(it.client.committed(it.group, "first", 0) == offset for it in apps)
            )

        wait_for_commits(10)
        site.run("systemctl stop cursus")
        wait_for(lambda: all(app.errors for app in apps))
        site.run("systemctl start cursus")
        publish(site, "first", ledger[10:20])
        wait_for_commits(20)

        damage(site, "other", b"other-1")
        recover(site, lambda: wait_for_commits(20))
        assert site.read("other", "idle") == ["other-4"]
        publish(site, "first", ledger[20:])
        wait_for_commits(30)
        assert [app.values for app in apps] == [ledger, ledger]
    assert [app.loop.result(60) for app in apps] == [None, None]


def test_an_application_that_waits_at_a_changed_record_goes_on_after_a_repair(site):
    """It has passed one lost record, and stands at the other."""
    ledger = make_names("order-", 12)
    site.send("first", ledger[:10])
    for group in GROUPS:
        site.commit(group, "first", 3)
    damage(site, "first", b"order-1")
    damage(site, "first", b"order-5")
    site.run("systemctl start cursus")
    with applications(site) as apps:
        wait_for(lambda: all(app.errors for app in apps))
        repair(site)
        publish(site, "first", ledger[10:])
        wait_for(lambda: all(it.client.committed(it.group, "first", 0) == 12 for it in apps))
    assert [app.loop.result(60) for app in apps] == [None, None]
    assert [app.values for app in apps] == [ledger[3:5] + ledger[6:]] * 2


@pytest.mark.parametrize("has_read", [True, False])
def test_an_application_stops_when_a_recovery_has_shifted_its_offsets(site, has_read):
    """It stands at a changed record. The recovery drops that one, and one that it has passed."""
    ledger = make_names("order-", 10)
    site.send("first", ledger)
    for group in GROUPS:
        site.commit(group, "first", 3 if has_read else 5)
    damage(site, "first", b"order-1")
    damage(site, "first", b"order-5")
    site.run("systemctl start cursus")
    with applications(site) as apps:
        wait_for(lambda: all(app.errors for app in apps))
        wait_for(lambda: all(it.client.committed(it.group, "first", 0) == 5 for it in apps))

        def end_applications():
            for app in apps:
                assert isinstance(app.loop.exception(60), NotFound)
                app.client.close()

        recover(site, end_applications)
    for app in apps:
        received = app.values + site.read("first", app.group)
        assert received == (ledger[3:5] if has_read else []) + ledger[6:]


def test_an_equal_record_at_the_same_offset_does_not_hide_a_shift(site):
    site.send("first", ["lost", "on", "off", "on", "bad", "on", "off"])
    for group in GROUPS:
        site.commit(group, "first", 1)
    damage(site, "first", b"lost")
    damage(site, "first", b"bad")
    site.run("systemctl start cursus")
    with applications(site) as apps:
        wait_for(lambda: all(app.errors for app in apps))
        wait_for(lambda: all(it.client.committed(it.group, "first", 0) == 4 for it in apps))
        recover(site)
        for app in apps:
            assert isinstance(app.loop.exception(60), NotFound)
            assert app.values == ["on", "off", "on"]


def test_a_consumer_without_proof_of_its_offset_outlasts_a_restart_but_no_recovery(site):
    """Each consumer stands behind an offset that the recovery gives to a new record."""
    for topic in "last", "only", "marker", "spoilt":
        site.create(topic)
    site.send("last", ["one", "two", "bad"])
    site.send("only", ["bad"])
    site.send("spoilt", ["lost", "two", "bad"])
    site.commit("skipper", "last", 3)
    damage(site, "last", b"bad")
    damage(site, "only", b"bad")
    site.run("systemctl start cursus")
    with ExitStack() as stack:
        reader = open_consumer(stack, site, "marker", group="reader")
        with connect(stack, site).transaction("t") as transaction:
            transaction.put("marker", "paid")
        assert reader.get(60).value == b"paid"
        reader.commit()
        consumers = [
            reader,
            open_consumer(stack, site, "last", group="skipper"),
            open_consumer(stack, site, "last", start="latest"),
            open_consumer(stack, site, "last", start="latest", push=True),
            open_consumer(stack, site, "only", start="latest"),
            open_consumer(stack, site, "spoilt", start="latest"),
        ]

        def expect_no_error():
            for consumer in consumers:
                with pytest.raises(TimeoutError):
                    consumer.get(0.3)

        def refill():
            for topic in "last", "only", "marker":
                site.send(topic, ["new", "newer"])
            site.send("spoilt", ["new", "newer", "newest"])

        expect_no_error()
        site.run("systemctl stop cursus")
        damage(site, "spoilt", b"bad")
        site.run("systemctl start cursus")
        expect_no_error()
        recover(site, before_start=refill)
        for consumer in consumers:
            with pytest.raises(NotFound, match="was deleted or truncated") as raised:
                consumer.get(30)
            assert ("operator has restored" in str(raised.value)) == bool(consumer.inner.group)


def test_a_consumer_notices_a_second_recovery(site):
    """It knows only a record that both recoveries write alike, and the offsets after it move."""
    site.send("first", ["lost", "one", "two", "three"])
    site.commit("idle", "first", 2)
    damage(site, "first", b"lost")
    recover(site)
    site.run("systemctl stop cursus")
    site.send("first", ["bad"])
    damage(site, "first", b"bad")
    site.run("systemctl start cursus")
    with ExitStack() as stack:
        consumer = open_consumer(stack, site, "first", start="latest")
        with pytest.raises(TimeoutError):
            consumer.get(0.3)
        recover(site, before_start=lambda: site.send("first", ["new", "newer"]))
        with pytest.raises(NotFound, match="was deleted or truncated"):
            consumer.get(30)


def test_compaction_is_no_recovery_and_a_new_group_restores_its_last_commit(site):
    site.create("state", cleanup_policy="compact")
    site.send("state", ["cold"])
    site.send("first", ["before"])
    site.create("other")
    site.send("other", ["bad", "good"])
    damage(site, "other", b"bad")
    site.commit("idle", "other", 2)
    site.run("systemctl start cursus")
    with ExitStack() as stack:
        late = open_consumer(stack, site, "first", group="late", start="latest")
        publish(site, "first", ["after"])
        assert late.get(60).value == b"after"
        late.commit()
        recover(site, before_start=lambda: site.send("state", ["hot"]))
        client = connect(stack, site)
        wait_for(lambda: client.committed("late", "first", 0))
        assert client.committed("late", "first", 0) == 2

        consumers = [open_consumer(stack, site, "state", **it) for it in ({}, {"group": "g"})]
        for consumer in consumers:
            assert [consumer.get(60).value for _ in range(2)] == [b"cold", b"hot"]
        consumers[1].commit()
        site.run("systemctl stop cursus")
        site.send("state", ["hot"] * 8, roll=True)
        with site.storage() as storage:
            storage.compact("state", 0)
        site.run("systemctl start cursus")
        assert site.read("state") == ["cold", "hot"]
        assert [consumer.get(60).offset for consumer in consumers] == [9, 9]


def test_a_member_does_not_reread_the_partition_of_another_after_a_recovery(site, monkeypatch):
    """In group ``both``, the other member comes back. In the others, it has ended."""
    monkeypatch.setattr(lost_commits, "_LATE_MEMBER_SECONDS", 3)
    site.configure(consumer_session_timeout_ms=3000, consumer_heartbeat_check_ms=100)
    site.create("two", partitions=2)
    for partition in 0, 1:
        site.send("two", ["old"], partition=partition)
    site.send("first", ["old"])
    site.create("other")
    site.send("other", ["bad", "good"])
    site.commit("both", "two", 1, 1)
    site.commit("half", "two", 1, 1)
    site.commit("spare", "first", 1)
    site.run("systemctl start cursus")
    with ExitStack() as stack:
        both, half, spare = (
            [open_consumer(stack, site, topic, group=group) for _ in range(2)]
            for group, topic in [("both", "two"), ("half", "two"), ("spare", "first")]
        )
        wait_for(lambda: all(len(it.inner.assignment.partitions) == 1 for it in both + half))
        wait_for(lambda: sum(len(it.inner.assignment.partitions) for it in spare) == 1)
        spare.sort(key=lambda it: len(it.inner.assignment.partitions))
        damage(site, "other", b"bad")

        def end_members():
            half[1].close(0)
            spare[1].close(0)

        def check_members():
            for consumer in half[0], spare[0]:
                with pytest.raises(NotFound, match="restored the offsets of group"):
                    consumer.get(30)
                consumer.close()

        recover(site, check_members, end_members)
        for consumer in both:
            with pytest.raises(TimeoutError):
                consumer.get(0.1)
        assert [connect(stack, site).committed("both", "two", n) for n in (0, 1)] == [1, 1]
    assert site.read("two", "half") == site.read("first", "spare") == []


def test_an_application_continues_at_a_record_that_the_operator_has_kept(site):
    site.send("first", ["one", "two", "three"])
    damage(site, "first", b"two")
    site.run("systemctl start cursus")
    with applications(site) as apps:
        wait_for(lambda: all(app.errors for app in apps))
        site.run("systemctl stop cursus && cursus keep-record logs first 0 1")
        site.run("systemctl start cursus")
        wait_for(lambda: all(len(app.values) >= 3 for app in apps))
    assert [app.values for app in apps] == [["one", "two", "three"]] * 2


def test_the_steps_let_an_export_pass_a_lost_marker(site):
    site.run("systemctl start cursus")
    with sync.Client(site.environment["CURSUS_BROKER"]) as client, client.transaction("t") as it:
        it.put("first", "paid")
    site.run("systemctl stop cursus")
    cut(next(site.logs.glob("first/*.log")), 10)
    site.run("systemctl start cursus")
    publish(site, "first", ["later"])
    assert "inspect-db verdict" in site.run("cursus consume first --until end 2>&1", allowed=(1,))
    site.run("systemctl stop cursus")
    site.take(site.ask())
    assert site.read("first") == ["paid", "later"]
