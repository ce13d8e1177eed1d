"""A series tells expiry from loss by the retention that the running broker reports."""

import pytest
from support.broker_process import BrokerProcess
from support.busy_days import Application

from backup.series.nights import Nights
from cursus.backup.series import checks
from inspect_db.incident.series_check import compute_verdict

pytestmark = pytest.mark.slow


@pytest.fixture
def nights(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "request_verdict", compute_verdict)  # spares a process
    monkeypatch.chdir(tmp_path)
    return Nights(tmp_path)


@pytest.fixture
def shop(nights):
    """Its segments are ten days old."""
    application = Application(nights.log_dir)
    application.work(3)
    for _ in range(10):
        nights.age_files()
    return application


def test_a_broker_that_keeps_everything_has_lost_its_oldest_segment(nights, shop):
    with BrokerProcess(nights.log_dir):
        assert nights.run() == "good", nights.output
    shop.remove("rides", 0)
    with BrokerProcess(nights.log_dir):
        assert nights.run() == "suspect"
    assert "rides/0 begins later than in" in nights.output
    nights.repair()
    assert shop.read("rides") == shop.ledger["rides"]


def test_what_has_expired_before_an_upgrade_is_no_loss(nights, shop):
    assert nights.run() == "good", nights.output
    shop.work()  # with a retention of a week
    assert len(shop.segments("rides")) == 1
    with BrokerProcess(nights.log_dir):
        assert nights.run() == "good", nights.output
        assert "still assumed log_retention_hours: 168" in nights.output
        assert nights.run() == "good", nights.output


def test_the_command_need_not_know_the_retention_of_a_running_broker(nights, shop):
    assert nights.run(environment={"LOG_RETENTION_HOURS": "-1"}) == "good", nights.output
    shop.work()
    with BrokerProcess(nights.log_dir, log_retention_hours=168):
        assert nights.run() == "good", nights.output


@pytest.mark.parametrize("hours", ["-1", "720"])
def test_a_broker_that_deletes_more_than_the_settings_permit_is_noticed(nights, shop, hours):
    settings = {"LOG_RETENTION_HOURS": hours}
    assert nights.run(environment=settings) == "good", nights.output
    shop.work()
    with BrokerProcess(nights.log_dir, log_retention_hours=168):
        assert nights.run(environment=settings) == "suspect", nights.output
    output = " ".join(nights.output.split())
    assert f"runs with log_retention_hours: 168, but the settings have {hours}" in output


def test_a_stricter_broker_is_named_before_it_has_deleted_anything(nights, shop):
    with BrokerProcess(nights.log_dir, log_retention_bytes=1 << 30):
        assert nights.run(environment={"LOG_RETENTION_BYTES": "-1"}) == "good", nights.output
    assert "runs with log_retention_bytes: 1073741824" in " ".join(nights.output.split())


def test_a_limit_that_the_broker_lacks_explains_no_loss(nights, shop):
    settings = {"LOG_RETENTION_HOURS": "168"}
    with BrokerProcess(nights.log_dir):
        assert nights.run(environment=settings) == "good", nights.output
    shop.remove("rides", 0)
    with BrokerProcess(nights.log_dir):
        assert nights.run(environment=settings) == "suspect"
