"""A damaged manifest does not change what `cursus repair` does about a topic's lost logs."""

import json
import shutil
from pathlib import Path

import pytest
from support.repairs import (
    assert_refused,
    here,
    made,
    make_value,
    open_storage,
    overwrite,
    repair,
    send,
)

from cursus import layout
from cursus.backup.staging import back_up

__all__ = ["here", "made"]

MANIFEST, ORDERS = Path("log", layout.MANIFEST), Path("log/orders")
ACCEPT = "--log-dir log --execute --accept-loss"
MANIFESTS = {
    "byte order mark": lambda: MANIFEST.write_text(MANIFEST.read_text(), "utf-8-sig"),
    "utf-16": lambda: MANIFEST.write_text(MANIFEST.read_text(), "utf-16"),
    "field": lambda: MANIFEST.write_text(MANIFEST.read_text().replace("auth_", "cuth_", 1)),
    "zeros": lambda: overwrite(MANIFEST, 100, bytes(200)),
    "deleted": MANIFEST.unlink,
}
LOSSES = {
    "folder": lambda: shutil.rmtree(ORDERS),
    "files": lambda: remove("[!.]*"),
    "segments": lambda: remove("partition_0_segment*"),
}


def remove(pattern):
    for path in ORDERS.glob(pattern):
        path.unlink()


def damage(manifest, loss):
    MANIFESTS[manifest]()
    LOSSES[loss]()


def list_orders():
    data = b"".join(it.read_bytes() for it in ORDERS.glob("*.log"))
    return [number for number in range(40) if make_value(number) in data]


def truncate(numbers):
    with open_storage() as storage:
        storage.truncate_topic("orders", storage.topics["orders"].revision)
        send(storage, numbers)


def assert_one_repair_leaves(numbers, copies=""):
    status, said = repair(f"{ACCEPT} {copies}")
    assert (status, list_orders()) == (0, list(numbers)), said
    assert "orders" in {it["name"] for it in json.loads(MANIFEST.read_text())["topics"]}
    status, said = repair(f"--log-dir log {copies}")
    assert (status, said[:17]) == (0, "NOTHING TO REPAIR"), said


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("manifest", MANIFESTS)
def test_the_first_repair_takes_all_that_the_copy_has(manifest, loss):
    damage(manifest, loss)
    assert_one_repair_leaves(range(30), "--from fresh")


@pytest.mark.parametrize("manifest", ["byte order mark", "utf-16"])
def test_a_manifest_in_another_encoding_needs_no_copy(manifest):
    damage(manifest, "segments")
    assert_one_repair_leaves([])


@pytest.mark.parametrize(
    ("manifest", "loss"), [("byte order mark", "folder"), ("field", "folder"), ("zeros", "files")]
)
@pytest.mark.parametrize("is_backed_up", [True, False])
def test_records_from_before_a_truncation_stay_out(manifest, loss, is_backed_up):
    with open_storage() as storage:
        storage.delete_group("billing")
    back_up("log", "before")
    truncate(range(30, 35))
    back_up("log", "after")
    damage(manifest, loss)
    if is_backed_up:
        assert_one_repair_leaves(range(30, 35), "--from before --from after")
    else:
        assert_one_repair_leaves([], "--from before")


@pytest.mark.parametrize("manifest", ["byte order mark", "field", "zeros", "deleted"])
def test_records_of_a_deleted_topic_stay_out_of_its_successor(manifest):
    with open_storage() as storage:
        storage.delete_topic("orders")
        storage.create_topic("orders", {"partitions": 1})
        send(storage, range(30, 35))
    damage(manifest, "segments")
    assert_one_repair_leaves([], "--from fresh")


def test_a_deleted_topic_does_not_come_back():
    with open_storage() as storage:
        storage.delete_topic("orders")
        storage.create_topic("news", {"partitions": 1})
    back_up("log", "later")
    MANIFESTS["zeros"]()
    status, said = repair(f"{ACCEPT} --from fresh --from later")
    assert (status, ORDERS.exists()) == (0, False), said


def test_the_checkpoint_of_an_undeclared_topic_does_not_stop_a_repair():
    Path("log/news").mkdir()
    shutil.copy(ORDERS / layout.hwm_file_name(0), "log/news")
    LOSSES["segments"]()
    status, said = repair(f"{ACCEPT} --from fresh")
    assert (status, list_orders()) == (0, list(range(30))), said


def test_a_foreign_folder_still_stops_a_repair():
    Path("log/photos").mkdir()
    Path("log/photos/cat.jpg").write_text("cat")
    damage("zeros", "segments")
    assert_refused("photos is not recognised", f"{ACCEPT} --from fresh")
