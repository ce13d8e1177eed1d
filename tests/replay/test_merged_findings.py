"""The number of findings about a copied topic directory, and the short list of the verdict."""

import shutil

import pytest
from support.blockers import BLOCKERS, with_many_blockers

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.evidence.directory import LogDirectory
from cursus.formats.record import Record
from cursus.replay import startup, verdict_text
from cursus.replay.record_counts import find_foreign_folders


def plan_of(logs):
    with LogDirectory.at(str(logs)) as evidence:
        return startup.plan(evidence)


def mismatches(plan):
    return [item for item in plan.findings if item.code == "record_identity_mismatch"]


@pytest.fixture
def logs(tmp_path):
    """``orders`` has 1,205 records in three segments of two partitions."""
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 2})
        storage.publish("orders", 0, [Record(payload=b"x")] * 1200)
        storage.partition("orders", 0).roll()
        storage.publish("orders", 0, [Record(payload=b"x")] * 2)
        storage.publish("orders", 1, [Record(payload=b"x")] * 3)
    return tmp_path / "logs"


@pytest.mark.parametrize("manifest", [True, False])
def test_each_copied_folder_has_one_finding(logs, manifest):
    for name in ("orders.bak", "orders.old"):
        shutil.copytree(logs / "orders", logs / name)
    if not manifest:
        (logs / layout.MANIFEST).unlink()
    plan = plan_of(logs)
    told = 'the directory has 3 segments with records of topic "orders"'
    assert [(it.path, it.message, it.detail["records"]) for it in mismatches(plan)] == [
        ("orders.bak", told, 1205),
        ("orders.old", told, 1205),
    ]
    assert find_foreign_folders(plan) == {"orders.bak": "orders", "orders.old": "orders"}


def test_a_damaged_name_in_a_copy_keeps_its_position(logs):
    copy = shutil.copytree(logs / "orders", logs / "orders.bak")
    segment = copy / layout.segment_log(1, 0)
    segment.write_bytes(segment.read_bytes().replace(b"orders", b"orderz", 1))
    found = [(it.path, it.detail["found_topic"]) for it in mismatches(plan_of(logs))]
    path = f"orders.bak/{segment.name}"
    assert found == [("orders.bak", "orders"), (path, "orderz"), (path, "orders"), (path, "orders")]


def test_the_short_verdict_names_every_kind_that_prevents_startup(tmp_path):
    logs = with_many_blockers(tmp_path / "logs")
    shown = "\n".join(verdict_text.summarize_findings(plan_of(logs)))
    assert [code for code in BLOCKERS if code not in shown] == []
