"""The steps before and after a compaction write only if there is something to do."""

import pytest
from support.upkeep_help import ManualMachine

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record


@pytest.mark.parametrize(("policy", "saves"), [("compact", [1, 0]), ("delete", [0, 0])])
def test_only_the_first_compaction_after_a_restart_saves_the_producers(policy, saves, tmp_path):
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        runtime.storage.create_topic("prices", {"partitions": 1, "cleanup_policy": policy})
        runtime.storage.publish("prices", 0, [Record(key=b"k", producer_id=b"p", sequence=1)])
        runtime.storage.partition("prices", 0).roll()
    world = ManualMachine()
    with BlockingRuntime.start(str(tmp_path), None, world.machine) as runtime:
        for expected in saves:
            world.operations.clear()
            runtime.storage.compact("prices", 0)
            assert (
                sum(it.data == b'{"p":{"epoch":0,"seq":1}}\n' for it in world.operations)
                == expected
            )


def test_empty_segments_are_looked_for_once_after_a_compaction(tmp_path):
    world = ManualMachine()
    with BlockingRuntime.start(str(tmp_path), None, world.machine) as runtime:
        storage = runtime.storage
        storage.create_topic("prices", {"partitions": 1, "cleanup_policy": "compact"})
        storage.publish("prices", 0, [Record(key=b"k")] * 4)
        storage.partition("prices", 0).roll()
        log = storage.inner.topics.partition("prices", 0).log
        storage.run(log.compact())
        for operations in (["sync_directory"], []):
            world.operations.clear()
            storage.run(log.remove_empty_segments())
            assert [it.kind for it in world.operations] == operations
