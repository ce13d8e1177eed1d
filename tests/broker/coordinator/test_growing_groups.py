"""A group grows with its topic, in the engine: with commits, transactions and failing writes."""

import asyncio
import logging
from contextlib import closing
from unittest.mock import patch

import pytest
from campaigns.crash.workloads import state_of
from support.group_storage import Storage
from support.store_help import OperationRecorder, plan_of

from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.coordinator.transaction_coordinator import Owner
from cursus.broker.settings import UpkeepSettings
from cursus.broker.upkeep import Upkeep
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata.journal import StagedOffset
from cursus.storage.errors import StoreError, WriteRefusedError


@pytest.fixture
def recorder():
    return OperationRecorder()


@pytest.fixture
def storage(tmp_path, recorder):
    """The group ``g`` has offset 5 in the first of two partitions, at revision 2."""
    with closing(Storage(tmp_path, recorder)) as found:
        found.storage.create_topic("t", {"partitions": 2})
        found.register("t", "g", 2)
        found.commit("g", "t", 0, 3)
        found.commit("g", "t", 0, 5)
        yield found


def describe(storage, group="g"):
    state = storage.groups.states[group]
    return state.epoch, state.partition_count, state.offsets.get("t"), state.revisions.get("t")


def grow(storage, partitions=4):
    storage.storage.alter_topic("t", {"partitions": partitions})


def stage_offset(coordinator, offset):
    state = coordinator.initialise("pay")
    owner = Owner("pay", state.producer, state.epoch)
    coordinator.begin(owner)
    coordinator.stage_offsets(owner, "t", ("g", "member", 1), {1: offset})
    return owner


def test_one_registration_carries_the_offsets_into_the_next_epoch(storage):
    storage.register("t", "idle", 2)
    storage.register("t*", "pattern", 2)
    records = len(storage.records())
    grow(storage)
    assert len(storage.records()) == records + 2
    for _ in ("running", "restarted"):
        assert describe(storage) == (2, 4, {0: 5}, 2)
        assert describe(storage, "idle") == (2, 4, None, None)
        assert describe(storage, "pattern") == (1, 2, None, None)
        storage.restart()
    storage.commit("g", "t", 3, 1)
    storage.restart()
    assert describe(storage) == (2, 4, {0: 5, 3: 1}, 3)


def test_a_program_can_still_register_its_group_with_the_first_count(storage):
    grow(storage)
    assert [storage.storage.register_group("g", "t", count) for count in (2, 4)] == [False, False]
    with pytest.raises(StoreError, match=r"mismatch \(existing: 4, requested: 5\)"):
        storage.storage.register_group("g", "t", 5)
    assert describe(storage) == (2, 4, {0: 5}, 2)


def test_the_advice_for_a_group_that_is_registered_too_small_works(storage, caplog):
    storage.storage.register_group("small", "t", 1)
    assert "register it again with 2" in caplog.text
    storage.commit("small", "t", 0, 7)
    assert storage.storage.register_group("small", "t", 2)
    assert describe(storage, "small") == (2, 2, {0: 7}, 1)


def test_each_commit_during_a_growth_is_kept_or_refused(storage):
    inner, accepted, refusals = storage.storage.inner, [], set()

    async def commit_at_every_turn():
        growth = asyncio.ensure_future(inner.lifecycle.alter_topic("t", {"partitions": 4}))
        while not refusals:
            try:
                accepted.append(inner.commit_offsets("g", "t", {1: len(accepted) + 1}))
            except StoreError as error:
                refusals.add(error.code)
            await asyncio.sleep(0)
        await growth

    storage.run(commit_at_every_turn())
    assert refusals == {"topic_lifecycle_in_progress"}
    storage.restart()
    assert describe(storage) == (2, 4, {0: 5, 1: len(accepted)}, 2 + len(accepted))


def test_a_decided_transaction_is_completed_first(storage):
    inner = storage.storage.inner

    async def decide():
        inner.coordinator.decide(stage_offset(inner.coordinator, 9))

    storage.run(decide())
    grow(storage)
    assert inner.coordinator.state("pay").state == "committed"
    storage.restart()
    assert describe(storage) == (2, 4, {0: 5, 1: 9}, 3)


@pytest.mark.parametrize("restarts", [False, True])
def test_an_open_transaction_of_the_old_epoch_can_only_abort(storage, restarts):
    async def stage():
        owners.append(stage_offset(storage.storage.inner.coordinator, 9))

    async def decide_and_abort():
        coordinator = storage.storage.inner.coordinator
        with pytest.raises(FormatError) as refusal:
            coordinator.decide(owner)
        assert refusal.value.code == "group_incarnation_mismatch"
        coordinator.abort(owner)

    owners = []
    storage.run(stage())
    (owner,) = owners
    grow(storage)
    if restarts:
        storage.restart()
    storage.run(decide_and_abort())
    assert describe(storage) == (2, 4, {0: 5}, 2)


def test_a_program_cannot_decide_a_commit_with_the_epoch_from_before_a_growth(storage):
    offset = StagedOffset("t", "g", "member", 1, partition=0, offset=9, registration_epoch=1)
    grow(storage)
    with pytest.raises(StoreError, match="incarnation mismatch group=g epoch=1"):
        storage.storage.journal_append(state_of("pay", "committing", 0, 1, offsets=[offset]))
    storage.restart()
    assert "pay" not in storage.storage.transactions


def test_a_refused_growth_is_logged_once_and_repeated(storage, caplog):
    inner = storage.storage.inner
    upkeep = Upkeep(inner, UpkeepSettings(), loop=None)
    refusal = WriteRefusedError("insufficient_disk_space", "the disk is full")
    with patch.object(Groups, "write_lifecycle_record", side_effect=refusal):
        grow(storage)
        storage.run(upkeep.retry_growths())
    (warning,) = (text for text in caplog.messages if "'g'" in text)
    assert "yet: the disk is full. A broker tries again" in warning
    storage.commit("g", "t", 1, 1)
    assert describe(storage) == (1, 2, {0: 5, 1: 1}, 3)
    storage.run(upkeep.retry_growths())
    assert describe(storage) == (2, 4, {0: 5, 1: 1}, 3)


def test_each_growth_is_logged(storage, caplog):
    caplog.set_level(logging.INFO)
    grow(storage)
    assert [text for text in caplog.messages if "'g'" in text] == [
        "group 'g' has grown from 2 to 4 partitions of topic 't', "
        "and reads the added ones from their beginning"
    ]


def retry_in_the_upkeep(storage):
    storage.run(Upkeep(storage.storage.inner, UpkeepSettings(), loop=None).retry_growths())


def register_again(storage):
    assert storage.storage.register_group("g", "t", 4)


@pytest.mark.parametrize("retry", [retry_in_the_upkeep, register_again])
def test_a_group_waits_until_the_growth_of_its_topic_is_durable(storage, recorder, retry):
    manifest = storage.storage.inner.lifecycle.manifest
    rename = manifest._files.rename

    def rename_and_fail_the_sync(*paths):
        rename(*paths)
        recorder.fail_at = len(recorder.operations)

    with patch.object(manifest._files, "rename", rename_and_fail_the_sync):
        grow(storage)
    assert manifest.durability_warning is not None
    assert describe(storage) == (1, 2, {0: 5}, 2)
    retry(storage)
    assert describe(storage) == (2, 4, {0: 5}, 2)


def test_a_growth_of_unknown_outcome_stops_the_commits(storage, recorder, tmp_path):
    """A commit of the old epoch would be lost if the registration were on disk after all."""
    write = Groups.write_lifecycle_record

    async def fail_at_the_fsync(groups, record):
        recorder.fail_at = len(recorder.operations) + 1
        await write(groups, record)

    with patch.object(Groups, "write_lifecycle_record", fail_at_the_fsync):
        grow(storage)
    assert recorder.operations[recorder.fail_at].kind == "fsync"
    with pytest.raises(StoreError, match="is known after a restart"):
        storage.commit("g", "t", 0, 9)
    storage.close()
    assert plan_of(tmp_path).consumers.groups["g"].offsets == {"t": {0: 5}}
