"""The alerts about consumers, on scrapes of a real broker. Each scrape stands for one minute."""

import re
from contextlib import contextmanager, suppress

import pytest
from server.process_help import fetch, get, run_process
from support.alert_rules import (
    ALERTS,
    MISSED,
    expect_labels,
    expect_timeline,
    join_pages,
    needs_promtool,
    run_promtool,
)
from support.broker_process import BrokerProcess
from support.lost_data import build_orders

from cursus.client import sync

pytestmark = needs_promtool
STUCK, GONE = "CursusConsumerStuck", "CursusConsumerGone"


class Shop:
    """A broker with the topic ``orders``, which the group ``billing`` reads, and its scrapes."""

    def __init__(self, broker, client, tmp_path):
        self.broker, self.client, self._tmp_path = broker, client, tmp_path
        self.pages = []
        client.ask("CREATE", topic="orders", partitions=2)
        client.ask("REGISTER_GROUP", topic="orders", group="billing")

    def publish(self, count=1, partition=0):
        for _ in range(count):
            self.client.ask(
                "PUBLISH", topic="orders", partition=partition, producerId="p", message="x"
            )

    @contextmanager
    def join(self, group="billing"):
        """Be a member of a group, and yield a function that commits."""
        me = {"topic": "orders", "group": group}
        joined = self.client.values("JOIN_GROUP", **me, member="m")
        me |= {"member": joined["member"], "generation": joined["generation"]}
        yield lambda offset, partition=0: self.client.ask(
            "COMMIT_OFFSET", **me, partition=partition, offset=offset
        )
        self.client.ask("LEAVE_GROUP", **me)

    def wait(self, minutes):
        self.pages += [fetch(self.broker.metrics_port, "/metrics").body.decode()] * minutes

    def require(self, timeline, *more_checks, rules=ALERTS):
        """Check the alerts of each minute. ``timeline`` has those that fire from a minute on."""
        # A range of Prometheus 3 excludes its first sample, so a change can come a minute earlier.
        by_minute = enumerate(expect_timeline(timeline, len(self.pages)))
        checks = [check for minute, check in by_minute if minute + 1 not in timeline]
        checks += more_checks
        run_promtool(self._tmp_path, join_pages(self.pages), rules=rules, promql_expr_test=checks)


@pytest.fixture
def shop(tmp_path):
    broker = BrokerProcess(tmp_path / "logs", consumer_session_timeout_ms=600_000)
    with broker, broker.client() as client:
        yield Shop(broker, client, tmp_path)


@pytest.mark.sample(every=2)
@pytest.mark.parametrize("minutes_alive", [0, 1], ids=["between scrapes", "seen by a scrape"])
def test_a_crash_loop_raises_one_lasting_alert(shop, minutes_alive):
    shop.wait(1)
    for _ in range(16):
        shop.publish()
        with shop.join():
            shop.wait(minutes_alive)
        shop.wait(5 - minutes_alive)
    shop.require({16: STUCK})


@pytest.mark.full_size
def test_a_slow_crash_loop_always_has_one_of_the_alerts_after_an_hour(shop):
    shop.publish()
    for _ in range(2):
        shop.wait(60)
        with shop.join():
            shop.wait(1)
    shop.require({55: GONE, 65: STUCK, 71: GONE})


def test_a_consumer_dies_in_a_backlog_and_returns(shop):
    shop.publish(3)
    with shop.join() as commit:
        shop.wait(1)
        commit(1)
        shop.wait(1)
    shop.wait(78)
    with shop.join() as commit:
        commit(2)
        shop.wait(5)
    shop.require({66: GONE, 80: ""})


def test_groups_that_never_committed_alert_except_the_default_group(shop):
    shop.client.ask("REGISTER_GROUP", topic="ord*", group="watch", partition_count=2)
    shop.publish()
    shop.wait(60)
    shop.pages += [MISSED] * 3
    groups = expect_labels("62m", GONE, "group", ["billing", "watch"], during="1h")
    shop.require({55: GONE}, groups)


def test_the_default_group_alerts_once_it_has_committed(shop):
    shop.publish(2)
    with shop.join("default-group") as commit:
        commit(1)
    shop.wait(60)
    shop.require({55: GONE}, expect_labels("59m", GONE, "group", ["billing", "default-group"]))


def test_a_frozen_partition_alerts_beside_a_busy_one_that_keeps_up(shop):
    shop.publish(partition=1)
    shop.publish(3)
    with shop.join() as commit:
        for minute in range(30):
            shop.publish(3)
            commit(3 * minute + 3 + minute % 3)  # the lag is 3, 2, 1, 3, ...
            shop.wait(1)
    shop.require({5: STUCK}, expect_labels("29m", STUCK, "partition", ["1"], during="30m"))


@pytest.mark.parametrize(
    ("partitions", "timeline"), [([0, 1], {}), ([0], {34: STUCK})], ids=["both", "one is frozen"]
)
def test_a_group_catches_up_in_one_partition_after_the_other(shop, partitions, timeline):
    shop.publish(30, partition=0)
    shop.publish(30, partition=1)
    with shop.join() as commit:
        for partition in partitions:
            for offset in range(1, 31):
                commit(offset, partition)
                shop.wait(1)
        shop.wait(20)
    shop.require(timeline)


def test_the_first_record_after_a_quiet_time_may_take_a_while(shop):
    with shop.join() as commit:
        shop.wait(70)
        shop.publish()
        shop.wait(14)
        commit(1)
        shop.wait(5)
    shop.require({})


def test_an_hourly_job_raises_no_alert(shop):
    shop.wait(1)
    shop.publish()
    for hour in range(1, 4):
        shop.publish()
        shop.wait(57)
        with shop.join() as commit:
            shop.wait(2)
            commit(hour)
            shop.wait(1)
    shop.require({})


def test_an_alert_outlasts_a_restart(shop):
    shop.publish()
    with shop.join():
        pass
    shop.wait(60)
    shop.broker.kill()
    shop.pages += [MISSED] * 8
    shop.broker.start()
    shop.wait(15)
    shop.require({55: GONE})


@pytest.mark.full_size
def test_missed_scrapes_do_not_hide_a_stuck_consumer(shop):
    shop.publish()
    with shop.join():
        for _ in range(5):
            shop.wait(3)
            shop.pages.append(MISSED)
    shop.require({5: STUCK})


@pytest.mark.sample(every=2)
@pytest.mark.parametrize("minutes", [9, 70])
def test_an_outage_is_not_blamed_on_the_consumer(shop, minutes):
    shop.publish(2)
    with shop.join() as commit:
        shop.wait(1)
        commit(1)
        shop.wait(1)
        shop.pages += [MISSED] * minutes
        shop.wait(3)
        commit(2)
        shop.wait(5)
    shop.require({})


def test_markers_aborted_records_and_skipped_history_are_not_unread(shop):
    with sync.Client(shop.broker.address) as client:
        with client.transaction("pay") as transaction:
            transaction.put("orders", "a", partition=0)
        with suppress(KeyError), client.transaction("pay") as transaction:
            transaction.put("orders", "b", partition=0)
            raise KeyError
        with shop.join() as commit, sync.Consumer(client, "orders", group="new", start="latest"):
            commit(1)
            shop.wait(70)
    assert 'group_lag{group="billing",partition="0",topic="orders"} 1.0' in shop.pages[0]
    shop.require({})


def test_expired_records_are_not_unread(tmp_path):
    pages = []

    async def expire(process):
        storage = process.readiness.services.storage
        await storage.topics.partition("orders", 0).log.roll()
        await storage.retain("orders", 0)
        pages.append((await get(process.config.exporter_port, "/metrics")).body.decode())

    run_process(build_orders(tmp_path / "logs", committed=1), expire, log_retention_bytes=1)
    checks = expect_timeline({5: "CursusOffsetOutsideLog"}, 70)
    run_promtool(tmp_path, join_pages(pages * 70), promql_expr_test=checks)


def test_the_guide_exempts_a_group_unless_it_hangs(shop, tmp_path):
    guide = (ALERTS.parents[1] / "docs/running-a-broker.md").read_text("utf-8")
    old, new = re.findall(r"\{group!~.*?}", guide)
    assert ALERTS.read_text("utf-8").count(old) == 1
    rules = tmp_path / "alerts.yml"
    rules.write_text(ALERTS.read_text("utf-8").replace(old, new))
    for group in ("nightly-report", "old-billing"):
        shop.client.ask("REGISTER_GROUP", topic="orders", group=group)
    shop.publish()
    shop.wait(60)
    with shop.join("nightly-report"):
        shop.wait(10)
    gone = expect_labels("69m", GONE, "group", ["billing"], during="70m")
    shop.require({55: GONE, 65: f"{GONE} {STUCK}"}, gone, rules=rules)
