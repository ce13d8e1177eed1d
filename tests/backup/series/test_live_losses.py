"""A loss that the live copy has seen fails the nightly run and the verdict, until it is settled."""

import json
import re
import shutil
import signal

import pytest
from support.broker_process import BrokerProcess, frozen
from support.busy_days import Application

from backup.series.nights import Nights, run_printed, spare_processes
from cursus.backup.live.rules import RefusedError
from cursus.backup.live.update import LiveCopy
from cursus.client.sync import Client, EventStore
from inspect_db.cli.program import run

pytestmark = pytest.mark.slow


@pytest.fixture
def nights(tmp_path, monkeypatch):
    spare_processes(monkeypatch)
    monkeypatch.chdir(tmp_path)
    return Nights(tmp_path)


@pytest.fixture
def shop(nights):
    application = Application(nights.log_dir)
    application.work(3)
    return application


@pytest.fixture
def broker(nights, shop):
    """It has a live copy, and one good backup."""
    with BrokerProcess(shop.log_dir) as process:
        begin_copy(nights)
        assert nights.run() == "good"
        yield process


def update(nights):
    LiveCopy(str(nights.log_dir), str(nights.folder / "live")).update()


def begin_copy(nights):
    shutil.rmtree(nights.folder / "live", ignore_errors=True)
    (nights.folder / "live").mkdir()
    update(nights)


def refuse(nights):
    with pytest.raises(RefusedError):
        update(nights)


def lose_carts(nights, broker):
    with frozen(broker.process.pid):
        shutil.rmtree(nights.log_dir / "carts")
    refuse(nights)
    with Client(broker.address) as client:
        client.delete_topic("carts")
        client.create_topic("carts", 1, event_sourcing=True)


def judge(nights):
    return run(["verdict", str(nights.log_dir), "--fill-from", str(nights.folder)])


def test_a_lost_topic_that_was_created_again_fails_until_the_advice_is_followed(
    nights, shop, broker
):
    lose_carts(nights, broker)
    assert judge(nights) == 4
    assert [nights.run(keep=1), nights.run(keep=1, new_series=True)] == ["suspect", "suspect"]
    assert (nights.run(keep=1), nights.names()) == (
        "suspect",
        "1 2.suspect 3.suspect 4.suspect live",
    )
    assert "The live copy has seen a loss: carts/ is gone" in nights.output

    save, begin_anew = json.loads(run_printed(f"{nights.list_commands()[0]} --json"))["way_out"]
    run_printed(save["command"])
    assert "`cursus restore`" in save["text"]
    saved = re.search(r" -o (\S+)", save["command"])[1]
    run_printed(f"cursus restore {saved} --execute --broker {broker.address}")
    assert "new live copy" in begin_anew["text"]
    begin_copy(nights)
    assert nights.run(keep=1) == "suspect"
    assert [nights.run(new_series=True), nights.run(keep=1)] == ["good", "good"]
    assert judge(nights) == 0
    broker.kill()
    assert shop.read("carts") == shop.ledger["carts"]


def test_a_new_copy_does_not_turn_a_loss_into_a_deletion(nights, broker):
    lose_carts(nights, broker)
    begin_copy(nights)
    for day in (2, 3):
        assert (nights.run(keep=1), nights.names()) == ("unchecked", f"1 {day}.unchecked live")
    assert 'whether "carts" was deleted or lost' in nights.output
    assert nights.run(new_series=True) == "good"
    with Client(broker.address) as client:
        client.delete_topic("rides")
    update(nights)
    assert nights.run() == "good", "the new copy has seen this deletion"


def test_a_repair_ends_the_alarm_before_the_next_update(nights, shop, broker):
    shop.remove("rides", 0, ".log")
    refuse(nights)
    broker.kill(signal.SIGTERM)
    run_printed("cursus repair --log-dir data --from backups --execute")
    assert (nights.folder / "live/refusal.json").exists()
    assert (judge(nights), nights.run()) == (0, "good"), nights.output


def test_a_restore_of_an_older_backup_ends_the_alarm(nights, broker):
    with Client(broker.address) as client:
        EventStore(client, "carts").append("late", "tea", version=1, event_type="Added")
    update(nights)
    lose_carts(nights, broker)
    broker.kill(signal.SIGTERM)
    (backup,) = nights.folder.glob("2*Z")
    run_printed(f"cursus replace --log-dir data --with {backup} --archive old --execute")
    assert nights.run(new_series=True) == "good", nights.output
