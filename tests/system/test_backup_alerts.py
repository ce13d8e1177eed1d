"""The metrics and alerts about backups, also if their folder is unreadable or hangs."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import msgspec
import pytest
from prometheus_client.utils import floatToGoString
from server.process_help import fetch, run_process
from support.alert_rules import (
    MISSED,
    expect,
    expect_labels,
    expect_timeline,
    join_pages,
    needs_promtool,
    run_promtool,
)
from support.broker_process import BrokerProcess
from support.lost_data import build_orders, segment

from cursus import layout
from cursus.backup.series.status import RECORD_NAME, RunRecord, RunResult, lock_folder
from cursus.server.monitoring import backups
from system.containers.hosts import require

pytestmark = needs_promtool
FAILED, OVERDUE = "CursusBackupFailed", "CursusBackupOverdue"
UNREADABLE, LIVE_COPY = "CursusBackupFolderUnreadable", "CursusLiveCopyOverdue"
BACKUP_NAME, BACKUP_TIME = "2020-01-01T000000Z", 1_577_836_800
IS_READABLE, IS_UNREADABLE = (f"\ncursus_backup_folder_readable {n}.0" for n in (1, 0))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A series with one good backup, which a broker in this process reads without a pause."""
    monkeypatch.setattr(backups, "READ_INTERVAL_SECONDS", 0.01)
    (tmp_path / "series" / BACKUP_NAME).mkdir(parents=True)
    (tmp_path / "series" / BACKUP_NAME / layout.MANIFEST).touch()
    record_run(tmp_path / "series", RunRecord(result=RunResult.GOOD))
    return tmp_path / "series"


def record_run(folder, record):
    (folder / "new").write_bytes(msgspec.json.encode(record))
    (folder / "new").replace(folder / RECORD_NAME)


def wait_until(condition):
    limit = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < limit
        time.sleep(0.01)


def collect_pages(tmp_path, folder, scenario=lambda scrape: scrape(IS_READABLE)):
    """Run a broker. ``scenario`` gets a function that keeps the first page with a given text."""
    pages = []

    async def run_scenario(process):
        def keep_page(text):
            page = fetch(process.config.exporter_port, "/metrics").body.decode()
            if text in page:
                pages.append(page)
            return text in page

        await asyncio.to_thread(scenario, lambda text: wait_until(lambda: keep_page(text)))

    run_process(tmp_path / "logs", run_scenario, backup_series_dir=folder)
    return pages


def require_alerts(tmp_path, pages, checks, interval="1m"):
    start = BACKUP_TIME - 1  # a time of 0 would mean that there is no backup
    run_promtool(tmp_path, join_pages(pages, start), interval, promql_expr_test=checks)


@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    ("record", "result"),
    [
        (RunRecord(result=RunResult.SUSPECT), "suspect"),
        (RunRecord(result=RunResult.UNCHECKED), "unchecked"),
        (RunRecord(result=RunResult.FAILED), "failed"),
        (RunRecord(result=RunResult.GOOD, running=True), "killed"),
    ],
)
def test_a_bad_run_alerts_until_the_next_good_one(tmp_path, folder, record, result):
    def fail_once(scrape):
        scrape(IS_READABLE)
        record_run(folder, record)
        scrape(f'cursus_backup_last_run{{result="{result}"}} 1.0')
        record_run(folder, RunRecord(result=RunResult.GOOD))
        scrape('cursus_backup_last_run{result="good"} 1.0')

    before, bad, after = collect_pages(tmp_path, folder, fail_once)
    checks = [
        *expect_timeline({1: FAILED, 3: ""}, 4),
        expect_labels("1m", FAILED, "result", [result]),
    ]
    require_alerts(tmp_path, [before, bad, MISSED, after], checks)


def test_the_broker_exports_the_number_of_removed_topics(tmp_path, folder):
    record_run(folder, RunRecord(result=RunResult.GOOD, removed_topics=2))
    (page,) = collect_pages(tmp_path, folder)
    assert "\ncursus_backup_removed_topics 2.0" in page


def test_the_alert_follows_real_runs_of_the_command(tmp_path, monkeypatch):
    monkeypatch.setattr(backups, "READ_INTERVAL_SECONDS", 0.1)
    log_dir, series = build_orders(tmp_path / "logs"), tmp_path / "series"
    series.mkdir()
    program = Path(sys.executable).with_name("cursus")
    words = [program, "backup", "--log-dir", log_dir, "--series", series]

    def run_two_nights(scrape):
        assert subprocess.call(words) == 0
        scrape('cursus_backup_last_run{result="good"} 1.0')
        log = segment(log_dir, 3)
        log.write_bytes(log.read_bytes().replace(b"xxxx", b"xxxy", 1))
        assert subprocess.call(words) == 1
        scrape('cursus_backup_last_run{result="suspect"} 1.0')

    pages = collect_pages(tmp_path, series, run_two_nights)
    require_alerts(tmp_path, pages, expect_timeline({1: FAILED}, 2))


def test_a_run_that_never_ends_alerts_two_days_after_the_last_good_backup(tmp_path, folder):
    with lock_folder(folder):
        record_run(folder, RunRecord(result=RunResult.GOOD, running=True))
        pages = collect_pages(tmp_path, folder)
    checks = [expect("48h", [], during="48h"), expect("50h", [OVERDUE])]
    require_alerts(tmp_path, [MISSED] * 24 + pages * 27, checks, "1h")


@pytest.mark.parametrize("exists", [True, False])
def test_a_new_server_has_two_days_for_its_first_backup_despite_outages(tmp_path, exists):
    if exists:
        (tmp_path / "series").mkdir()
    day = collect_pages(tmp_path, tmp_path / "series") * 22 + [MISSED] * 2
    # The server is installed at hour 100, when the time 0 is more than two days ago.
    checks = [expect("148h", [], during="148h"), expect("149h", [OVERDUE])]
    require_alerts(tmp_path, [MISSED] * 100 + day * 3, checks, "1h")


def test_nothing_fires_without_the_setting_and_without_tls(tmp_path):
    (page,) = collect_pages(tmp_path, "", lambda scrape: scrape("cursus_broker_ready 1.0"))
    assert "\ncursus_backup_" not in page
    assert "\ncursus_tls_" not in page
    require_alerts(tmp_path, [page] * 73, [expect("72h", [], during="72h")], "1h")


def test_an_unreadable_folder_alerts_and_is_logged_once(tmp_path, folder, caplog):
    link = tmp_path / "link"
    link.symlink_to(link)  # unreadable for root too

    def repair(scrape):
        wait_until(lambda: "cannot be read" in caplog.text)
        scrape(IS_UNREADABLE)
        (tmp_path / "new").symlink_to(folder)
        (tmp_path / "new").replace(link)
        scrape(IS_READABLE)

    bad, good = collect_pages(tmp_path, link, repair)
    require_alerts(tmp_path, [bad] * 20 + [good], expect_timeline({15: UNREADABLE, 20: ""}, 21))
    assert caplog.text.count(f"backup_series_dir {link} cannot be read") == 1


def test_the_folder_is_read_as_soon_as_a_thread_can_start(tmp_path, folder, monkeypatch):
    def refuse(*_arguments):
        raise RuntimeError("can't start new thread")

    def lift_limit(scrape):
        scrape(IS_UNREADABLE)
        monkeypatch.undo()
        scrape(IS_READABLE)

    monkeypatch.setattr(backups, "start_background_thread", refuse)
    pages = collect_pages(tmp_path, folder, lift_limit)
    assert ['last_run{result="good"} 1.0' in page for page in pages] == [False, True]


@pytest.fixture
def share(tmp_path, folder):
    """The folder as bindfs serves it, and that process.

    The mount is in a namespace of its own, so it disappears with the process.
    """
    point = tmp_path / "share"
    point.mkdir()
    require(["unshare", "-mpf", "bindfs", folder, point], ("bindfs", "bindfs"))
    with subprocess.Popen(["unshare", "-m", "bindfs", "-f", folder, point]) as bindfs:
        try:
            path = Path(f"/proc/{bindfs.pid}/root{point}")
            wait_until((path / RECORD_NAME).exists)
            yield path, bindfs
        finally:
            bindfs.kill()


def freeze(process):
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def test_a_broker_starts_serves_and_exits_while_the_folder_hangs(tmp_path, share):
    path, bindfs = share
    freeze(bindfs)
    broker = BrokerProcess(tmp_path / "logs", backup_series_dir=path)
    # A new interpreter, which waits for its threads at the exit as the installed command does.
    broker.program = ["-c", "from cursus.cli.main import run; run()"]
    with broker:
        with broker.client() as client:
            client.ask("CREATE", topic="orders")
        pages = [fetch(broker.metrics_port, "/metrics").body.decode() for _ in range(20)]
        process = broker.process
        broker.kill(signal.SIGTERM)
    assert process.returncode == 0
    require_alerts(tmp_path, pages, expect_timeline({15: UNREADABLE}, 20))


def test_a_folder_that_begins_to_hang_alerts_and_takes_one_thread(tmp_path, share, monkeypatch):
    path, bindfs = share
    monkeypatch.setattr(backups, "HUNG_SECONDS", 0.2)
    earlier_threads = set(threading.enumerate())

    def count_threads():
        return [it.name for it in set(threading.enumerate()) - earlier_threads].count("backups")

    def hang(scrape):
        scrape(IS_READABLE)
        freeze(bindfs)
        scrape(IS_UNREADABLE)
        assert count_threads() == 1
        bindfs.send_signal(signal.SIGCONT)
        scrape(IS_READABLE)

    before, hung, after = collect_pages(tmp_path, path, hang)
    wait_until(lambda: count_threads() == 0)
    checks = [
        expect("2h", [UNREADABLE]),
        expect("50h", [UNREADABLE, OVERDUE]),
        expect("51h", [OVERDUE]),
    ]
    require_alerts(tmp_path, [before, *[hung] * 50, after], checks, "1h")


def set_update_time(copy, seconds):
    (copy / "current/backup").mkdir(parents=True, exist_ok=True)
    (listing := copy / "current/backup" / layout.CHECKSUM_LIST).touch()
    os.utime(listing, (seconds, seconds))


def test_a_live_copy_alerts_ten_minutes_after_its_last_update(tmp_path, folder):
    """The copy is on another disk. A copier that has died or refuses leaves the time as it is."""
    (folder / "live").symlink_to(tmp_path / "disk")
    times = {minute: BACKUP_TIME + 60 * minute - 1 for minute in (2, 20)}

    def update_twice(scrape):
        for seconds in times.values():
            set_update_time(tmp_path / "disk", seconds)
            scrape(f"live_copy_timestamp_seconds {floatToGoString(seconds)}")

    first, second = collect_pages(tmp_path, folder, update_twice)
    pages = [MISSED] * 2 + [first] * 14 + [MISSED] + [first] * 3 + [second] * 2
    require_alerts(tmp_path, pages, expect_timeline({13: LIVE_COPY, 20: ""}, 22))


@pytest.mark.parametrize("state", ["never", "disk is missing", "link is gone"])
def test_a_missing_live_copy_alerts_only_if_there_should_be_one(tmp_path, folder, state):
    def lose_copy(scrape):
        if state != "never":
            (folder / "live").symlink_to(tmp_path / "disk")
        if state == "link is gone":
            set_update_time(tmp_path / "disk", BACKUP_TIME + 599)
            scrape("live_copy_timestamp_seconds 1")
            (folder / "live").unlink()
        scrape(f"live_copy_expected {int(state == 'disk is missing')}.0")
        scrape("live_copy_timestamp_seconds 0.0")

    first, *_, last = collect_pages(tmp_path, folder, lose_copy)
    checks = [expect("14m", [], during="14m"), expect("30m", [LIVE_COPY] * (state != "never"))]
    require_alerts(tmp_path, [MISSED] * 10 + [first] + [last] * 20, checks)
