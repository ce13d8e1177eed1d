"""The rules in deploy/alerts.yml fire when they must, and at no other time, as promtool says."""

import asyncio
import re
from pathlib import Path

import pytest
from server.process_help import fetch, get, run_process
from server.running import Client, wait_for
from support.alert_rules import (
    ALERTS,
    expect,
    expect_labels,
    join_pages,
    needs_promtool,
    run_promtool,
)
from support.broker_process import BrokerProcess
from support.lost_data import build_orders, cut, segment, set_checkpoint

from cursus.client import sync
from cursus.server.monitoring.metrics import METRICS
from cursus.server.process import Process

#: For each metric its labels, its values on a good day, and its values on a bad day.
SERIES = {
    "up": ('job="cursus"', "1x30", "0x30"),
    "cursus_broker_ready": ("", "1x30", "0x30"),
    "cursus_startup_loss_findings": ('topic="t",code="c"', "_x30", "1x30"),
    "cursus_partition_blocked": ('topic="t",partition="0"', "_x30", "1x30"),
    "cursus_partition_changed_records": ('topic="t",partition="0"', "_x30", "1x30"),
    "cursus_storage_unwritable_partitions": ("", "0x30", "1x30"),
    "cursus_storage_unsafe_paths": ("", "0x30", "1x30"),
    "cursus_storage_filesystem_headroom_ready": ("", "1x30", "1x30"),
    "cursus_storage_filesystem_refused_writes_total": ("", "7x30", "0+1x30"),
    "cursus_storage_filesystem_free_bytes": ("", "50x30", "10x30"),
    "cursus_storage_filesystem_total_bytes": ("", "100x30", "100x30"),
    "cursus_storage_maintenance_failures": ('work="retention"', "0x30", "1x30"),
    "cursus_broker_client_connections_active": ("", "50x30", "95x30"),
    "cursus_broker_client_connections_limit": ("", "100x30", "100x30"),
    "cursus_broker_slow_client_disconnects_total": ('during="answer"', "3x30", "0+1x30"),
    "cursus_consumer_group_offset_out_of_range": ('group="g",partition="0"', "0x30", "1x30"),
    "cursus_consumer_group_committed_offset": ('group="g",partition="0"', "1+1x30", "5x30"),
    "cursus_consumer_group_record_lag": ('group="g",partition="0"', "9x30", "9x30"),
    "cursus_consumer_group_lag": ('group="g",partition="0"', "9x30", "9x30"),
    "cursus_consumer_group_generation": ('group="g"', "1x30", "1x30"),
    "cursus_consumer_group_members": ('group="g"', "1x30", "1x30"),
    "cursus_consumer_group_unread_partitions": ('group="g"', "0x30", "2x30"),
    "cursus_transaction_oldest_active_seconds": ("", "20x30", "0+60x30"),
    "cursus_backup_last_run": ('result="failed"', "0x30", "1x30"),
    "cursus_backup_last_good_timestamp_seconds": ("", "-90000x30", "-180000x30"),
    "cursus_backup_removed_topics": ("", "0x30", "1x30"),
    "cursus_backup_folder_readable": ("", "1x30", "0x30"),
    "cursus_backup_live_copy_expected": ("", "1x30", "1x30"),
    "cursus_backup_live_copy_timestamp_seconds": ("", "1+60x30", "1x30"),
    "cursus_tls_certificate_expiry_timestamp_seconds": ("", "2000000x30", "1000000x30"),
    "cursus_tls_certificate_lifetime_seconds": ("", "9000000x30", "9000000x30"),
}
#: This needs an hour, and is tested in test_consumer_alerts.py.
GONE = {"CursusConsumerGone"}


def test_the_alerts_use_only_metrics_that_exist() -> None:
    used = set(re.findall(r"\bcursus_\w+", ALERTS.read_text("utf-8")))
    assert used == set(SERIES) - {"up"}
    assert {name.removesuffix("_total") for name in used} <= set(METRICS)


@needs_promtool
@pytest.mark.parametrize("bad", [False, True])
def test_every_alert_fires_on_a_bad_day_and_none_on_a_good_one(tmp_path: Path, bad: bool) -> None:
    names = set(re.findall(r"- alert: (\w+)", ALERTS.read_text("utf-8"))) - GONE
    series = {f"{name}{{{labels}}}": values[bad] for name, (labels, *values) in SERIES.items()}
    run_promtool(tmp_path, series, promql_expr_test=[expect("25m", names if bad else set())])


@needs_promtool
@pytest.mark.parametrize(
    ("topic", "place"), [("orders", "topic orders"), ("", "its log directory")]
)
def test_one_alert_names_the_topic_and_the_command(tmp_path: Path, topic: str, place: str) -> None:
    series = {f'cursus_startup_loss_findings{{topic="{topic}",code="{c}"}}': "1" for c in "ab"}
    alert = {
        "exp_labels": {"severity": "critical"} | ({"topic": topic} if topic else {}),
        "exp_annotations": {
            "summary": f"The broker runs, but data may be missing in {place}.",
            "description": "Save the warnings in the log of the broker. Then run "
            "`inspect-db verdict --config FILE`, and follow its "
            "steps. A restart can end this alert, but brings no data back.",
        },
    }
    check = {"alertname": "CursusDataMissing", "eval_time": "0m", "exp_alerts": [alert]}
    run_promtool(tmp_path, series, alert_rule_test=[check])


# -- real brokers ---------------------------------------------------------------------------------


def scrape_after_start(log_dir: Path) -> str:
    pages = []

    async def scrape(process: Process) -> None:
        pages.append((await get(process.config.exporter_port, "/metrics")).body.decode())

    run_process(log_dir, scrape)
    return pages[0]


def require_alerts(tmp_path: Path, page: str, names: set[str]) -> None:
    """Check which alerts fire if a broker serves this page for 20 minutes."""
    assert "cursus_broker_ready 1.0" in page
    series = join_pages([page] * 21)
    run_promtool(tmp_path, series, promql_expr_test=[expect("20m", names, during="20m")])


def commit_a_transaction(port: int) -> None:
    with sync.Client(f"127.0.0.1:{port}") as client:
        client.create_topic("orders", 1)
        with client.transaction("pay") as transaction:
            transaction.put("orders", "a")


@needs_promtool
def test_a_healthy_broker_and_a_crash_raise_no_alert(tmp_path: Path) -> None:
    log_dir = tmp_path / "logs"
    with BrokerProcess(log_dir) as broker, broker.client() as client:
        commit_a_transaction(broker.port)
        owner = client.values("INIT_PRODUCER_ID", transactional_id="open")
        client.ask("BEGIN_TXN", **owner)
        client.ask("TXN_PUBLISH", **owner, topic="orders", seqNum=1, message="x")
        client.ask("PUBLISH", topic="orders", partition=0, producerId="p", acks=1, message="x")
        page = fetch(broker.metrics_port, "/metrics").body.decode()
        broker.kill()
    assert 'record_lag{group="default-group",partition="0",topic="orders"} 2.0' in page
    require_alerts(tmp_path, page, set())
    with segment(log_dir, 0).open("ab") as log:
        log.write(b"\0\0\1\0torn")
    set_checkpoint(log_dir, 1)
    page = scrape_after_start(log_dir)
    assert 'cursus_transactions{state="open"} 1.0' in page
    require_alerts(tmp_path, page, set())


@needs_promtool
def test_a_gap_raises_the_alert_at_every_start(tmp_path: Path) -> None:
    log_dir = build_orders(tmp_path / "logs", committed=9)
    segment(log_dir, 3).unlink()
    for _ in range(2):
        page = scrape_after_start(log_dir)
        assert 'cursus_startup_loss_findings{code="segment_offsets_gap",topic="orders"} 1.0' in page
        require_alerts(tmp_path, page, {"CursusDataMissing"})


@needs_promtool
def test_a_lost_first_segment_raises_the_alert_for_good_and_a_purge_does_not(
    tmp_path: Path,
) -> None:
    log_dir, pages = tmp_path / "logs", []
    settings = {"log_segment_bytes": 1500, "log_retention_check_interval_ms": 20}
    with BrokerProcess(log_dir, **settings) as broker, sync.Client(broker.address) as client:

        def scrape() -> None:
            pages.append(fetch(broker.metrics_port, "/metrics").body.decode())

        for topic in ("orders", "purged"):
            client.create_topic(topic, 1)
            with sync.Producer(client) as producer:
                for _ in range(4):
                    producer.send(topic, "x" * 900)
        for path in log_dir.glob("orders/*_00000000000000000000.*"):
            path.unlink()
        scrape()
        for topic in ("orders", "purged"):
            client.alter_topic(topic, retention_bytes=1)
        wait_for(lambda: len(list(log_dir.glob("[op]*/*.log"))) == 2)
        scrape()
    for page in (*pages, scrape_after_start(log_dir)):
        losses = re.findall(r"(?m)^cursus_startup_loss_findings(.*)", page)
        assert losses == ['{code="log_head_missing",topic="orders"} 1.0']
    require_alerts(tmp_path, pages[-1], {"CursusDataMissing"})


@needs_promtool
def test_a_changed_record_raises_only_its_own_alert(tmp_path: Path) -> None:
    log_dir = tmp_path / "logs"
    run_process(log_dir, lambda p: asyncio.to_thread(commit_a_transaction, p.config.broker_port))
    log = segment(log_dir, 0)
    log.write_bytes(log.read_bytes().replace(b"\0\0\0\1a", b"\0\0\0\1y", 1))
    page = scrape_after_start(log_dir)
    assert 'cursus_partition_changed_records{partition="0",topic="orders"} 1.0' in page
    require_alerts(tmp_path, page, {"CursusRecordChanged"})


@needs_promtool
def test_a_lost_marker_raises_the_alert_until_the_topic_is_truncated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log_dir, pages = tmp_path / "logs", []

    def truncate(process: Process) -> None:
        pages.append(fetch(process.config.exporter_port, "/metrics").body.decode())
        with Client(process.config.broker_port) as client:
            client.ask("TRUNCATE", topic="orders", expected_revision=1)
        pages.append(fetch(process.config.exporter_port, "/metrics").body.decode())

    run_process(log_dir, lambda p: asyncio.to_thread(commit_a_transaction, p.config.broker_port))
    cut(segment(log_dir, 0), 1)
    run_process(log_dir, lambda process: asyncio.to_thread(truncate, process))
    assert 'cursus_partition_blocked{partition="0",topic="orders"} 1.0' in pages[0]
    require_alerts(tmp_path, pages[0], {"CursusDataMissing", "CursusPartitionBlocked"})
    require_alerts(tmp_path, pages[1], {"CursusDataMissing"})
    assert 'but data is missing in topic "orders"' in caplog.text
    assert "committed_transaction_missing_in_log" in caplog.text
    assert "Do not start" not in caplog.text


@needs_promtool
@pytest.mark.parametrize(
    ("topics", "size"),
    [(["debits"], 10), (["debits"], -1), (["credits", "debits"], 10)],
    ids=["records", "only the marker", "both topics"],
)
def test_the_alert_names_only_topics_that_lack_a_part_of_a_transaction(tmp_path, topics, size):
    def transfer(port: int) -> None:
        with sync.Client(f"127.0.0.1:{port}") as client:
            client.create_topic("debits", 1)
            client.create_topic("credits", 1)
            with client.transaction("teller") as transaction:
                transaction.put("debits", "a")
                transaction.put("credits", "a")

    log_dir = tmp_path / "logs"
    run_process(log_dir, lambda process: asyncio.to_thread(transfer, process.config.broker_port))
    for topic in topics:
        (log,) = (log_dir / topic).glob("*.log")
        log.write_bytes(log.read_bytes()[:size])
    page = scrape_after_start(log_dir)
    assert "committed_transaction_missing_in_log" in page
    check = expect_labels("0m", "CursusDataMissing", "topic", topics)
    run_promtool(tmp_path, join_pages([page]), promql_expr_test=[check])
