"""What queries and pages say about the lifecycle epoch and the retention of a topic."""

import json
import shutil
import sqlite3
from contextlib import closing

import pytest
from server.running import RunningBroker
from support import question_help
from support.browse_help import Site

import inspect_db
from cursus import layout
from cursus.client import sync
from inspect_db import load

MANIFEST = "__topic_metadata.json"


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    log_dir = tmp_path_factory.mktemp("topics") / "logs"
    with RunningBroker(log_dir) as broker, sync.Client(f"127.0.0.1:{broker.port}") as client:
        client.create_topic("plain", partitions=1)
        client.create_topic("hour", partitions=1, retention_hours=1)
        client.create_topic("events", partitions=1, event_sourcing=True)
        client.create_topic("keys", partitions=1, cleanup_policy="compact")
    return log_dir


def build_with_epochs(stored, folder, epoch=1, marker=None):
    """A database of a copy in which the topic ``plain`` has these epochs."""
    log_dir = shutil.copytree(stored, folder / "logs")
    manifest = json.loads((log_dir / MANIFEST).read_text())
    (topic,) = (item for item in manifest["topics"] if item["name"] == "plain")
    topic.update(lifecycle_epoch=epoch, revision=epoch)
    (log_dir / MANIFEST).write_text(json.dumps(manifest))
    if marker:
        (log_dir / "plain" / layout.LIFECYCLE_EPOCH).write_text(f"{marker}\n")
    load.build(str(log_dir), str(folder / "b.db"), load.BuildOptions(question_help.AS_OF))
    return folder / "b.db"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("epoch", "marker", "code", "verdict"),
    [
        (1, None, None, "starts_clean"),
        (1, 1, None, "starts_clean"),
        (2, 2, None, "starts_clean"),
        (1, 2, "lifecycle_marker_ahead", "starts_with_damage"),
        (2, 3, "lifecycle_marker_ahead", "refuses"),
        (2, None, "lifecycle_reset_pending", "refuses"),
        (3, 2, "lifecycle_reset_pending", "refuses"),
    ],
)
def test_epochs_that_differ_are_shown(stored, tmp_path, epoch, marker, code, verdict):
    with inspect_db.open(str(build_with_epochs(stored, tmp_path, epoch, marker))) as database:
        drift = database.query("topic_drift").dicts()
        found = database.sql("select code from findings where severity <> 'info'").rows
        assert database.judgement.verdict == verdict
    epochs = [(row["topic"], row["lifecycle_epoch"], row["marker_epoch"]) for row in drift]
    assert (epochs, found) == (([("plain", epoch, marker)], [(code,)]) if code else ([], []))


def test_a_marker_that_an_earlier_release_did_not_read_is_drift_too(stored, tmp_path):
    path = build_with_epochs(stored, tmp_path, 1, 2)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("update topics set marker_epoch = null")
    with inspect_db.open(str(path)) as database:
        assert [row[0] for row in database.query("topic_drift").rows] == ["plain"]


def test_a_broker_starts_with_a_manifest_from_before_the_first_truncation(stored, tmp_path):
    build_with_epochs(stored, tmp_path, 1, 2)
    with (
        RunningBroker(tmp_path / "logs") as broker,
        sync.Client(f"127.0.0.1:{broker.port}") as client,
    ):
        assert [item.latest for item in client.offsets("plain")] == [0]


@pytest.mark.slow
def test_the_topic_page_says_which_retention_applies(stored, tmp_path):
    site = Site({"b": build_with_epochs(stored, tmp_path, 1, 2)})
    for topic, retention in {
        "plain": "the broker's default time limit, the broker's default size limit",
        "hour": "1 hour, the broker's default size limit",
        "events": "does not apply to an event-sourcing topic",
        "keys": "does not apply to a topic that is only compacted",
    }.items():
        page = " ".join(site.page(f"/-/cursus/b/topic/{topic}").split())
        assert retention in page
        assert ("epochs differ" in page) == (topic == "plain")
