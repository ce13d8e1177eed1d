"""What the metrics say of a broker that has worked and was started again."""

import asyncio
import re
import time
from pathlib import Path

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as open_metrics
from prometheus_client.parser import text_string_to_metric_families

from cursus.client import sync
from cursus.server.monitoring.metrics import METRICS
from cursus.server.process import Process
from server.process_help import fetch, get, run_process
from server.running import Client, RefusedError

COUNTS = ("members", "generation", "assigned_partitions")
TIMES = ("last_activity_timestamp_seconds", "last_rebalance_timestamp_seconds")
Samples = dict[tuple[str, frozenset[tuple[str, str]]], float]


async def scrape(process: Process) -> tuple[set[str], Samples]:
    """Names of the metrics, and the value of each sample."""
    text = (await get(process.config.exporter_port, "/metrics")).body.decode()
    families = list(text_string_to_metric_families(text))
    samples = {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in families
        for sample in family.samples
    }
    return {family.name for family in families}, samples


def get_group_metric(samples: Samples, name: str, group: str = "billing", **more: str) -> float:
    """The value of a metric for a group of the topic ``orders``."""
    labels = {"topic": "orders", "group": group, **more}
    return samples[f"cursus_consumer_group_{name}", frozenset(labels.items())]


@pytest.mark.slow
def test_metrics_tell_what_was_restored_and_what_happened(tmp_path: Path) -> None:
    def send_requests(port: int) -> None:
        with Client(port) as client:
            client.ask("CREATE", topic="orders", partitions=2)
            for _ in range(3):
                client.ask("PUBLISH", topic="orders", partition=1, producerId="p", message="x")
            me = {"topic": "orders", "group": "billing"}
            joined = client.values("JOIN_GROUP", **me, member="m")
            me |= {"member": joined["member"], "generation": joined["generation"]}
            client.ask("COMMIT_OFFSET", **me, partition=1, offset=1)
            with pytest.raises(RefusedError):
                client.ask("DESCRIBE", topic="missing")

    async def first(process: Process) -> None:
        begun = time.time()
        await asyncio.to_thread(send_requests, process.config.broker_port)
        names, samples = await scrape(process)
        assert names == set(METRICS), "every metric is there, and documented"
        assert (
            samples[
                "cursus_broker_commands_total",
                frozenset({("command", "PUBLISH"), ("result", "ok")}),
            ]
            == 3
        )
        error = frozenset({("command", "DESCRIBE"), ("code", "topic_not_found")})
        assert samples["cursus_broker_command_errors_total", error] == 1
        assert [get_group_metric(samples, name) for name in COUNTS] == [1, 1, 2]
        assert [
            get_group_metric(samples, "state", state=state) for state in ("stable", "empty")
        ] == [1, 0]
        assert all(begun <= get_group_metric(samples, name) <= time.time() for name in TIMES)

    async def second(process: Process) -> None:
        _, samples = await scrape(process)
        none: frozenset[tuple[str, str]] = frozenset()
        assert samples["cursus_topic_metadata_restored_topics", none] == 2
        assert samples["cursus_consumer_metadata_restored_groups", none] == 2
        assert samples["cursus_consumer_metadata_restored_offsets", none] == 1
        assert (
            samples["cursus_consumer_metadata_recovery_ready", frozenset({("phase", "ready")})] == 1
        )
        place = {("topic", "orders"), ("partition", "1")}
        assert samples["cursus_partition_high_watermark", frozenset(place)] == 3
        assert samples["cursus_consumer_group_lag", frozenset(place | {("group", "billing")})] == 2
        assert [get_group_metric(samples, name) for name in (*COUNTS, *TIMES)] == [0] * 5
        assert get_group_metric(samples, "state", state="empty") == 1
        assert get_group_metric(samples, "lag", "default-group", partition="1") == 3, (
            "it never committed"
        )

    run_process(tmp_path / "logs", first)
    run_process(tmp_path / "logs", second)


def test_metrics_count_transactions_and_their_records(tmp_path: Path) -> None:
    def send_requests(port: int) -> None:
        with Client(port) as client:
            client.ask("CREATE", topic="orders")
            for name in ("done", "open"):
                owner = client.values("INIT_PRODUCER_ID", transactional_id=name)
                client.ask("BEGIN_TXN", **owner)
                client.ask("TXN_PUBLISH", **owner, topic="orders", seqNum=1, message="x" * 5000)
                if name == "done":
                    client.ask("END_TXN", **owner)

    async def check_metrics(process: Process) -> None:
        begun = time.time()
        await asyncio.to_thread(send_requests, process.config.broker_port)
        _, samples = await scrape(process)
        for state, count in {"open": 1, "committing": 0, "committed": 1, "aborted": 0}.items():
            assert samples["cursus_transactions", frozenset({("state", state)})] == count
        unlabelled = {name: value for (name, labels), value in samples.items() if not labels}
        assert 0 < unlabelled["cursus_transaction_oldest_active_seconds"] <= time.time() - begun
        assert 10_000 < unlabelled["cursus_transaction_retained_bytes"] < 12_000
        assert unlabelled["broker_messages_processed_total"] == 1

    run_process(tmp_path / "logs", check_metrics)


def test_every_metric_of_the_specification_exists() -> None:
    text = (Path(__file__).parents[3] / "docs/spec/broker.md").read_text("utf-8")
    rows = re.findall(r"^\| (`.*?) \|", text[text.index("## 5.") : text.index("## 6.")], re.M)
    named = {name.removesuffix("_total") for row in rows for name in re.findall(r"`(\w+)`", row)}
    whole = {name for name in named if not name.startswith("_") and "cache" not in name}
    assert len(whole) > 50
    assert whole <= set(METRICS)


def test_metrics_tell_sizes_sequences_and_lag_outside_the_log(tmp_path: Path) -> None:
    name_with_escapes = 'a"b\\c'

    def send_requests(port: int) -> None:
        with Client(port) as client:
            client.ask("CREATE", topic="orders", partitions=1, retention_bytes=1)
            sent = {"topic": "orders", "producerId": "p", "isIdempotent": "true", "acks": "all"}
            for sequence in (1, 2, 3, 4, 4):
                client.ask("PUBLISH", **sent, seqNum=sequence, message="x" * 700)
            client.refusal("PUBLISH", **sent, seqNum=9, message="x")
            for group, offset in (("behind", 1), (name_with_escapes, 10)):
                me = {"topic": "orders", "group": group}
                joined = client.values("JOIN_GROUP", **me, member="m")
                me |= {"member": joined["member"], "generation": joined["generation"]}
                client.ask("COMMIT_OFFSET", **me, partition=0, offset=offset)
            client.ask("CREATE", topic="orders", partitions=3)

    async def check_metrics(process: Process) -> None:
        await asyncio.to_thread(send_requests, process.config.broker_port)
        await scrape(process)  # the next scrape must notice what retention removes
        await process.readiness.services.storage.retain("orders", 0)
        _, samples = await scrape(process)
        place = {("topic", "orders"), ("partition", "0")}
        assert samples["cursus_partition_log_start_offset", frozenset(place)] == 3
        for group, lag in (("behind", 1), (name_with_escapes, 0)):
            assert get_group_metric(samples, "lag", group, partition="0") == lag
            assert get_group_metric(samples, "offset_out_of_range", group, partition="0") == 1
            assert get_group_metric(samples, "unread_partitions", group) == 0
        assert samples["broker_seqnum_duplicate_total", frozenset(place)] == 1
        assert samples["broker_seqnum_gap_total", frozenset(place | {("producer_id", "p")})] == 1
        unlabelled = {name: value for (name, labels), value in samples.items() if not labels}
        logs = list((tmp_path / "logs").glob("*/*.log"))
        used = [log for log in logs if log.stat().st_size]
        files = used + [log.with_suffix(".index") for log in used]
        assert unlabelled["cursus_storage_segments"] == len(logs)
        assert unlabelled["cursus_storage_bytes"] == sum(file.stat().st_size for file in files)
        assert unlabelled["broker_message_latency_seconds_count"] == 6

        port, accept = process.config.exporter_port, "application/openmetrics-text; version=1.0.0"
        page = await asyncio.to_thread(fetch, port, "/metrics", accept=accept)
        assert {family.name for family in open_metrics(page.body.decode())} == set(METRICS)

    run_process(tmp_path / "logs", check_metrics, log_segment_bytes=1024)


def test_the_record_lag_leaves_out_markers(tmp_path: Path) -> None:
    def send_requests(port: int) -> None:
        with sync.Client(f"127.0.0.1:{port}") as client:
            client.create_topic("orders", 1)
            for _ in range(3):  # markers at the offsets 2, 5 and 8
                with client.transaction("t") as transaction:
                    transaction.put("orders", "a")
                    transaction.put("orders", "b")
        with Client(port) as client:
            for group, offset in (("first", 1), ("marker", 5), ("all", 8)):
                me = {"topic": "orders", "group": group}
                joined = client.values("JOIN_GROUP", **me, member="m")
                me |= {"member": joined["member"], "generation": joined["generation"]}
                client.ask("COMMIT_OFFSET", **me, partition=0, offset=offset)

    async def check_metrics(process: Process) -> None:
        _, samples = await scrape(process)
        lags = [
            [
                get_group_metric(samples, name, group, partition="0")
                for name in ("lag", "record_lag")
            ]
            for group in ("first", "marker", "all")
        ]
        assert lags == [[8, 5], [4, 2], [1, 0]]

    async def first(process: Process) -> None:
        await asyncio.to_thread(send_requests, process.config.broker_port)
        await check_metrics(process)

    run_process(tmp_path / "logs", first)
    run_process(tmp_path / "logs", check_metrics)


@pytest.mark.parametrize(
    ("pattern", "lags", "unread_partitions"),
    [
        ("bills-*", {"bills-eu/0": 1, "bills-us/0": 3, "bills-us/1": 0}, 1),
        ("*-e?", {"bills-eu/0": 1, "old-bills-eu/0": 3}, 0),
        ("*", {"bills-eu/0": 1, "bills-us/0": 3, "bills-us/1": 0, "old-bills-eu/0": 3}, 1),
    ],
)
def test_a_group_on_a_pattern_has_a_lag_without_commits(tmp_path, pattern, lags, unread_partitions):
    def send_requests(port: int, metrics_port: int) -> None:
        with Client(port) as client:
            client.ask("REGISTER_GROUP", topic=pattern, group="watch", partition_count=1)
            fetch(metrics_port, "/metrics")  # the next scrape must notice the new topics
            for topic, partitions in {"bills-eu": 1, "bills-us": 2, "old-bills-eu": 1}.items():
                client.ask("CREATE", topic=topic, partitions=partitions)
                for _ in range(3):
                    client.ask("PUBLISH", topic=topic, partition=0, producerId="p", message="x")

    async def check_metrics(process: Process) -> None:
        config = process.config
        await asyncio.to_thread(send_requests, config.broker_port, config.exporter_port)
        storage = process.readiness.services.storage
        await storage.commit_offsets("watch", "bills-eu", {0: 2}).durable()
        _, samples = await scrape(process)
        assert lags == {
            "{topic}/{partition}".format(**dict(labels)): value
            for (name, labels), value in samples.items()
            if name == "cursus_consumer_group_record_lag" and ("group", "watch") in labels
        }
        unread = get_group_metric(samples, "unread_partitions", "watch", topic=pattern)
        assert unread == unread_partitions

    run_process(tmp_path / "logs", check_metrics)
