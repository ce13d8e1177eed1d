"""When the journal compacts, expires and retries, at the boundary of each rule."""

import asyncio
from contextlib import closing

import pytest
from support.store_help import NOW, OperationRecorder, append, files

from cursus.formats.metadata.journal import StagedOffset, Transaction
from cursus.replay.changes.storage_state import JournalState
from cursus.storage.disk.executor import inline_executor
from cursus.storage.errors import StoreError
from cursus.storage.metadata import journal_store
from cursus.storage.metadata.journal_log import Journal
from cursus.storage.metadata.journal_store import JournalStore

SECOND, MIB = 10**9, 1 << 20


def make_state(name, state="aborted", at=NOW, **fields):
    return Transaction(
        id=name, producer=name, revision=1, state=state, created_at=at, updated_at=at, **fields
    )


@pytest.fixture
def disk():
    return OperationRecorder(dead=True)


@pytest.fixture
def store(disk, tmp_path):
    options = {"clock": lambda: NOW, "expiration_ms": 1_000_000}
    with closing(JournalStore.open(files(disk), str(tmp_path), JournalState(), **options)) as store:
        yield store


@pytest.mark.parametrize(
    ("size", "live_bytes", "worthwhile"),
    [
        (MIB, MIB, True),
        (MIB + 1, MIB + 1, False),
        (3 * MIB, 2 * MIB, True),
        (3 * MIB - 1, 2 * MIB, False),
    ],
)
def test_a_large_journal_is_compacted_when_a_third_is_superseded(size, live_bytes, worthwhile):
    assert journal_store.is_compaction_worthwhile(size, live_bytes) is worthwhile


@pytest.mark.parametrize(("small_bytes", "expired"), [(373, ("b",)), (372, ())])
def test_only_a_large_journal_delays_its_next_expiry(store, small_bytes, expired, monkeypatch):
    monkeypatch.setattr(journal_store, "SMALL_JOURNAL_BYTES", small_bytes)
    append(store, make_state("a"))
    append(store, make_state("b", at=NOW + SECOND))
    assert store.expire(NOW + 1000 * SECOND + 1) == ("a",)
    assert store.live_bytes == 373
    assert store.expire(NOW + 1002 * SECOND) == expired


@pytest.mark.parametrize(("state", "epoch"), [("aborted", 1), ("committed", 0), ("committed", 2)])
def test_a_decided_commit_can_only_finish_in_its_epoch(state, epoch):
    decided = make_state("a", "committing", epoch=1)
    with pytest.raises(StoreError) as refusal:
        journal_store.refuse_reverted_commit(decided, make_state("a", state, epoch=epoch))
    assert refusal.value.code == "txn_state_invalid"


def test_an_empty_write_clears_the_problem_only_after_an_interval_without_failures(store, disk):
    async def run():
        journal = Journal(asyncio.get_running_loop(), inline_executor, store)
        disk.failed = True
        for _ in range(2):
            assert journal.problem is None
            with pytest.raises(StoreError):
                await journal.until_durable(journal.add(make_state("a")))
        disk.failed = False
        await journal.retry()
        assert journal.problem is not None
        await journal.retry()
        assert journal.problem is None

    asyncio.run(run())


def test_unfinished_transactions_are_found_by_topic_group_and_producer(store):
    offset = StagedOffset(
        topic="in", group="g", member="m", generation=1, partition=0, offset=3, registration_epoch=1
    )

    async def run():
        journal = Journal(asyncio.get_running_loop(), inline_executor, store)
        for state in ("open", "committing", "committed"):
            await journal.until_durable(journal.add(make_state(state, state, offsets=[offset])))
        assert journal.find_unfinished_ids("in") == ["committing", "open"]
        assert journal.find_committing_ids(["g"]) == ["committing"]
        assert [it.id for it in journal.committing()] == ["committing"]
        assert journal.has_unfinished_transaction("open")
        assert not journal.has_unfinished_transaction("committed")

    asyncio.run(run())


@pytest.mark.parametrize(("queued", "frames"), [("open", 1), ("aborted", 2)])
def test_only_an_open_state_is_replaced_before_it_is_written(store, disk, queued, frames):
    async def run():
        journal = Journal(asyncio.get_running_loop(), inline_executor, store)
        journal.add_prechecked(make_state("a", queued))
        await journal.until_durable(journal.add_prechecked(make_state("a", "open", epoch=1)))

    asyncio.run(run())
    assert b"".join(it.data for it in disk.operations).count(b'"id":"a"') == frames
