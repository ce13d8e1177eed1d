"""The updates go on after any repair, and drop no record that it has given up."""

import shutil

import pytest
from support.repairs import overwrite, repair

from backup.live.conftest import change_bytes
from backup.series.nights import spare_processes
from cursus.backup.live.rules import RefusedError
from cursus.backup.live.update import LiveCopy
from cursus.backup.staging import back_up
from cursus.client.sync import Client, EventStore

pytestmark = pytest.mark.slow


def stop_and_repair(shop, options):
    shop.stop()
    status, said = repair(f"--log-dir {shop.logs} {options} --execute")
    assert status == 0, said
    shop.start()


def list_kept(shop):
    return list(shop.folder.glob("kept-*"))


def test_a_copy_that_has_refused_the_damage_follows_the_rebuild(shop):
    shop.send("orders", 10)
    overwrite(shop.list_logs("orders")[-2], 8, bytes(30))
    with pytest.raises(RefusedError):
        shop.copy.update()
    stop_and_repair(shop, f"--from {shop.folder} --accept-loss")
    for _ in range(2):
        shop.send("orders")
        shop.copy.update()
    assert (shop.restore(), list_kept(shop)) == ([it for it in shop.sent["orders"] if it != 17], [])


def test_the_copy_refuses_until_its_records_are_put_back(shop, monkeypatch):
    spare_processes(monkeypatch)
    overwrite(shop.list_logs("orders")[1], 8, bytes(30))
    stop_and_repair(shop, "--no-backups --accept-loss")
    shop.require_refusal("the copy has records that the log directory lacks")
    said = shop.run("cursus backup --log-dir logs --update live", allowed=[1])
    assert f"cursus repair --log-dir {shop.logs} --from {shop.folder} --execute" in said
    stop_and_repair(shop, f"--from {shop.folder}")
    shop.copy.update()
    assert (shop.restore(), list_kept(shop)) == (shop.sent["orders"], [])


def test_the_copy_keeps_its_earlier_state_if_nothing_can_put_it_back(shop, monkeypatch):
    spare_processes(monkeypatch)
    first = shop.list_logs("carts")[0]
    records = first.read_bytes()
    overwrite(first, 8, bytes(30))
    stop_and_repair(shop, "--no-backups --accept-loss")
    with Client(shop.broker.address) as client:  # a new event takes the lost version
        EventStore(client, "carts").append("ann", "coffee", version=1)
    for _ in range(3):
        shop.copy.update()
    assert list_kept(shop) == [shop.copy.kept]
    assert (shop.copy.kept / "carts" / first.name).read_bytes() == records
    assert shop.restore() == shop.sent["orders"]


def test_the_copy_keeps_a_topic_that_only_the_operator_can_confirm(shop, monkeypatch):
    spare_processes(monkeypatch)
    shop.stop()
    shutil.rmtree(shop.logs / "carts")
    stop_and_repair(shop, "--no-backups --accept-loss")
    for _ in range(3):
        shop.copy.update()
    assert list_kept(shop) == [shop.copy.kept]
    stop_and_repair(shop, f"--from {shop.copy.kept} --same-topic=carts")
    with Client(shop.broker.address) as client:  # the first version is back
        EventStore(client, "carts").append("ann", "coffee", version=2)
    shop.copy.update()


def test_a_copy_of_a_changed_record_follows_its_repair(shop, monkeypatch):
    spare_processes(monkeypatch)
    shop.send("orders", 10)
    back_up(str(shop.logs), str(shop.root / "night"))
    change_bytes(shop.list_logs("orders")[-2], b"17-", b"71-")
    shop.copy.update()
    stop_and_repair(shop, f"--from {shop.root}/night")
    LiveCopy(str(shop.logs), str(shop.folder)).update()
    assert (shop.restore(), list_kept(shop)) == (shop.sent["orders"], [])
