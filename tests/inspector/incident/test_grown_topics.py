"""A topic that lacks its last partitions may be from before it grew."""

import pytest
from support.rides import verdict_document

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record


@pytest.mark.parametrize(("removed", "in_doubt"), [((1, 2), {0, 1, 2}), ((1,), {1})])
def test_the_other_partitions_may_be_older_too(tmp_path, monkeypatch, removed, in_doubt):
    monkeypatch.chdir(tmp_path)
    logs = tmp_path / "logs"
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("trips", {"partitions": 3})
        for partition in range(3):
            runtime.storage.publish("trips", partition, [Record(payload=b"trip")])
    for partition in removed:
        for path in (logs / "trips").glob(f"partition_{partition}[_.]*"):
            path.unlink()
    rows = [row for row in verdict_document(logs)["impact"] if row["measure"] == "possibly_missing"]
    assert {(row["partition"], row["precision"]) for row in rows} == {
        (partition, "unknown") for partition in in_doubt
    }
