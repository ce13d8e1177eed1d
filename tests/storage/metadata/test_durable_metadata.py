"""What is durable before each step of the files of aggregates, and of a topic."""

import pytest
from support.store_help import Topics
from support.sync_watch import SyncWatch

from cursus import layout
from cursus.formats.metadata.aggregate_files import encode_snapshot
from cursus.layout import FileKind
from cursus.storage.disk.durable import Durable
from cursus.storage.errors import StoreError
from cursus.storage.metadata.aggregate_store import AggregateFiles
from cursus.storage.metadata.topic_directories import TopicDirectories

AGGREGATES = f"t/{layout.aggregate_directory(0)}"
SNAPSHOTS = f"{AGGREGATES}/{layout.aggregate_file(0, FileKind.AGGREGATE_SNAPSHOTS)}"
LOG = f"t/{layout.segment_log(0, 0)}"


@pytest.fixture
def watch(tmp_path, monkeypatch):
    return SyncWatch(tmp_path, monkeypatch)


def failing_once(kind):
    """A disk on which the first operation of this kind fails after ``armed`` has got an item."""
    armed = []

    def observe(operation):
        if armed and operation.kind == kind:
            armed.clear()
            raise OSError("injected")

    return Durable(observe), armed


# -- the files of aggregates ---------------------------------------------------------


def load_aggregates(tmp_path, disk=None, **options):
    (tmp_path / "t").mkdir(exist_ok=True)
    files = AggregateFiles(disk or Durable(), str(tmp_path), "t", 0, **options)
    files.load([(b"a", 1, 0)])
    return files


def test_the_first_snapshot_is_durable_with_its_path(tmp_path, watch):
    load_aggregates(tmp_path).save_snapshots([(b"a", 1, b"state")])
    assert watch.unsynced() & {"t", AGGREGATES, SNAPSHOTS} == set()


def test_the_snapshots_of_a_killed_broker_are_durable_before_they_are_served(tmp_path, watch):
    (tmp_path / AGGREGATES).mkdir(parents=True)
    (tmp_path / SNAPSHOTS).write_bytes(encode_snapshot(b"a", 1, b"state"))
    load_aggregates(tmp_path)
    assert watch.unsynced() & {AGGREGATES, SNAPSHOTS} == set()


def test_the_old_index_is_durably_empty_before_it_is_rebuilt(tmp_path, watch):
    load_aggregates(tmp_path)
    watch.forget_steps()
    load_aggregates(tmp_path)
    assert watch.unsynced_before("write", "*", f"{AGGREGATES}/*") == set()


def test_a_failed_snapshot_is_durably_gone_before_the_next_takes_its_place(tmp_path, watch):
    disk, armed = failing_once("fsync")
    files = load_aggregates(tmp_path, disk)
    armed.append(True)
    with pytest.raises(StoreError):
        files.save_snapshots([(b"a", 1, b"a long state")])
    watch.forget_steps()
    files.save_snapshots([(b"a", 1, b"state")])
    assert watch.unsynced_before("write", SNAPSHOTS, SNAPSHOTS) == set()


def test_rewritten_snapshots_are_durable_before_they_replace_the_old_ones(tmp_path, watch):
    files = load_aggregates(tmp_path, min_superseded=1)
    files.save_snapshots([(b"a", 1, b"a long state"), (b"a", 1, b"state")])
    assert watch.unsynced_before("rename", SNAPSHOTS, f"{SNAPSHOTS}*") == set()
    assert watch.unsynced(AGGREGATES) == set()


def test_no_snapshot_is_acknowledged_while_a_crash_could_undo_a_rewrite(tmp_path, watch):
    disk, armed = failing_once("sync_directory")
    files = load_aggregates(tmp_path, disk, min_superseded=1)
    files.save_snapshots([(b"a", 1, b"a long state")])
    armed.append(True)
    files.save_snapshots([(b"a", 1, b"state")])
    assert watch.unsynced(AGGREGATES) == {AGGREGATES}
    files.save_snapshots([(b"b", 1, b"state")])
    assert watch.unsynced() & {AGGREGATES, SNAPSHOTS} == set()


# -- topics --------------------------------------------------------------------------


def create_topic(tmp_path, disk=None):
    topics = Topics(disk or Durable(), str(tmp_path))
    topics.create("t", {"partitions": 1})
    (tmp_path / "t" / "partition_0.hwm").write_bytes(b"0")
    return topics


def test_the_logs_of_a_topic_are_durable_before_the_manifest_declares_it(tmp_path, watch):
    Topics(Durable(), str(tmp_path)).create("t", {"partitions": 1})
    assert watch.unsynced_before("create", LOG) == {"t"}
    assert watch.unsynced_before("create", layout.MANIFEST_TEMP) == {LOG}  # which is empty
    assert watch.unsynced() == {LOG}


def test_the_logs_of_a_failed_creation_are_durably_gone(tmp_path, watch):
    disk, armed = failing_once("rename")
    armed.append(True)
    with pytest.raises(StoreError):
        create_topic(tmp_path, disk)
    assert (list(tmp_path.iterdir()), watch.unsynced()) == ([], set())


def test_each_step_of_a_truncation_is_durable_before_the_next(tmp_path, watch):
    topics = create_topic(tmp_path)
    watch.forget_steps()
    topics.truncate("t", 1)
    assert watch.unsynced_before("create", layout.MANIFEST_TEMP, "t") == set()
    assert watch.unsynced_before("create", LOG) == set()
    assert watch.unsynced_before("rename", f"t/{layout.LIFECYCLE_EPOCH}") == {LOG}  # it is empty
    assert watch.unsynced() == {LOG}


def test_the_intent_to_truncate_is_durable_even_if_the_directory_was_missing(tmp_path, watch):
    TopicDirectories(Durable(), str(tmp_path)).write_intent("t", 2)
    assert watch.unsynced() == set()


def test_the_internal_topic_is_trusted_only_when_earlier_renames_are_durable(tmp_path, watch):
    first = create_topic(tmp_path)
    definitions = [first.ensure_internal_topic().definition, first.truncate("t", 1)]
    for directory in (tmp_path, tmp_path / "t"):
        (directory / "renamed").touch()
    Topics(Durable(), str(tmp_path), definitions).ensure_internal_topic()
    assert watch.unsynced() & {".", "t"} == set()


def test_a_resumed_truncation_deletes_nothing_before_its_manifest_is_durable(tmp_path, watch):
    create_topic(tmp_path).decide_truncation("t", 1)
    (tmp_path / "renamed").touch()
    Topics.opened(tmp_path).empty_truncating_topic("t")
    assert watch.unsynced_before("unlink", LOG, ".") == set()
