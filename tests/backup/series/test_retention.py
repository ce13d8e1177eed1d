"""A series tells retention from a loss by the broker's own record, without any settings."""

from pathlib import Path

import pytest
from support.broker_process import BrokerProcess
from support.busy_days import Application

from backup.series.nights import Nights, expand, run_printed, spare_processes

pytestmark = pytest.mark.slow
LIMITS = [{"retention_hours": 1}, {"retention_bytes": 1}]


@pytest.fixture
def nights(tmp_path, monkeypatch):
    spare_processes(monkeypatch)
    monkeypatch.chdir(tmp_path)
    return Nights(tmp_path)


@pytest.fixture
def shop(nights):
    """Its segments are two days old, and its broker keeps them for a week."""
    application = Application(nights.log_dir)
    application.work(3)
    nights.age_files()
    nights.age_files()
    return application


def purge(shop, limit):
    """Let retention delete all closed segments of the rides, and take the limit back."""
    with shop.running() as storage:
        storage.alter_topic("rides", limit)
        storage.retain("rides", 0)
        storage.alter_topic("rides", dict.fromkeys(limit, 0))
    assert len(shop.segments("rides")) == 1


@pytest.mark.parametrize("config", ["", "log_retention_hours: 1\nlog_retention_bytes: 1"])
def test_a_lost_first_segment_fails_even_if_the_limits_could_explain_it(nights, shop, config):
    Path("broker.yaml").write_text(config)
    options = {"keep": 1, "config_file": "broker.yaml" if config else None}
    assert nights.run(**options) == "good", nights.output
    shop.remove("rides", 0)
    assert (nights.run(**options), nights.names()) == ("suspect", "1 2.suspect")
    assert "rides/0 has a gap at offsets 0 to 3" in nights.output
    nights.repair()
    assert shop.read("rides") == shop.ledger["rides"]


@pytest.mark.parametrize("limit", LIMITS, ids=["age", "size"])
def test_a_purge_passes(nights, shop, limit):
    nights.run()
    purge(shop, limit)
    assert (nights.run(keep=1), nights.names()) == ("good", "2"), nights.output


@pytest.mark.parametrize(("index", "limit"), list(enumerate(LIMITS)), ids=["first", "second"])
def test_a_loss_fails_although_retention_has_passed_it(nights, shop, index, limit):
    shop.work()
    nights.run()
    shop.remove("rides", index)
    purge(shop, limit)
    assert (nights.run(keep=1), nights.names()) == ("suspect", "1 2.suspect")
    assert f"rides/0 has a gap at offsets {4 * index} to {4 * index + 3}" in nights.output
    assert [nights.run(new_series=True), nights.run()] == ["good", "good"], nights.output


@pytest.mark.parametrize(("index", "files"), [(0, ".*"), (0, ".log"), (1, ".*"), (1, ".log")])
def test_a_gap_stays_accepted_when_retention_passes_it(nights, shop, index, files):
    shop.work()
    shop.remove("rides", index, files)
    assert nights.run(new_series=True) == "good", nights.output
    purge(shop, {"retention_bytes": 1})
    assert nights.run() == "good", nights.output
    shop.work()
    shop.remove("rides", 0)
    assert nights.run() == "suspect"


def test_a_lost_start_that_only_the_series_has_fails_the_run_until_it_is_put_back(nights, shop):
    nights.run()
    shop.remove("rides", 0)
    run_printed(f"cursus repair --log-dir {shop.log_dir} --accept-loss --execute")
    assert nights.run() == "unchecked"
    assert "has records that the log directory lacks" in nights.output
    run_printed(f"cursus repair --log-dir {shop.log_dir} --from {nights.folder} --execute")
    assert nights.run() == "good", nights.output


def test_a_run_after_a_deliberate_restore_names_it_and_the_way_on(nights, shop):
    nights.run()
    shop.work()
    nights.run()
    source = nights.folder / expand("1")
    run_printed(f"cursus replace --log-dir data --with {source} --archive old --execute")
    assert nights.run() == "suspect"
    (advice,) = (it for it in nights.lines if "has been restored or got new offsets" in it)
    assert "begins a new series" in run_printed(advice.partition("run: ")[2])
    assert nights.run() == "good", nights.output


def test_what_has_expired_before_an_upgrade_is_no_loss(nights, shop):
    def remove_start_records():
        assert [path.unlink() for path in shop.log_dir.glob("*/*.start")]

    remove_start_records()
    nights.run()
    purge(shop, {"retention_hours": 1})
    remove_start_records()
    with BrokerProcess(nights.log_dir):
        assert nights.run() == "good", nights.output
    shop.work()
    shop.remove("rides", 0)
    assert nights.run() == "suspect"
