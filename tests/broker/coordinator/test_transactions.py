"""Commits that are decided: carried out after any crash, or refused by plan and start alike."""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs
from msgspec.structs import asdict
from support.group_storage import SETTINGS, Storage
from support.plan_help import plan_with_records
from support.store_help import NOW, OperationRecorder, plan_of

import inspect_db
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.catalogue import look_up_error
from cursus.catalogue.findings import FormatError
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.journal import Transaction
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.replay.changes.commit import staged_records
from cursus.replay.interfaces import RecordBatch
from cursus.replay.plan import Plan
from cursus.storage.errors import StoreError
from inspect_db import fixtures

FIXTURES = Path(__file__).resolve().parents[3] / "fixtures"


# -- against captures ------------------------------------------------------------------


def captured(name: str, place: Path) -> tuple[Path, int]:
    fixture = fixtures.load(FIXTURES / name)
    return fixtures.materialise(fixture, place), fixture.as_of


def transactional_of(directory: Path, as_of: int) -> tuple[Plan, list[Record]]:
    found: list[Record] = []

    def sink(batch: RecordBatch) -> None:
        found.extend(item.record for item in batch if item.record.transactional_id)

    with LogDirectory.at(str(directory)) as evidence:
        return plan_with_records(evidence, as_of, sink), found


@pytest.mark.slow
@pytest.mark.parametrize("name", ["small-healthy", "shop-healthy"])
def test_what_a_commit_writes_is_what_the_reference_wrote(name: str, tmp_path: Path) -> None:
    """Every record and marker of a committed transaction, field by field."""
    found, records = transactional_of(*captured(name, tmp_path / "d"))
    there = {structs.replace(item, offset=0) for item in records}
    compared = 0
    for state in found.journal.transactions.values():
        if state.state != "committed" or state.expired:
            continue
        for key, staged in staged_records(state).items():
            compacted = "compact" in found.manifest.by_name[key[0]].policy.cleanup_policy
            for item in (*staged, control_record.commit_marker(state.id, state.epoch, *key)):
                if compacted and item not in there:
                    continue
                assert item in there
                compared += 1
    assert compared >= 16


@pytest.mark.slow
@pytest.mark.parametrize("name", ["shop-healthy", "shop-killed"])
def test_the_commits_of_a_capture_are_finished(name: str, tmp_path: Path) -> None:
    directory, as_of = captured(name, tmp_path / "d")
    before, _ = transactional_of(directory, as_of)
    assert before.commits
    moment = as_of - timestamps.from_unix_ns(0)
    now = replace(this_machine(), now_ns=lambda: moment)
    with BlockingRuntime.start(str(directory), SETTINGS, now) as runtime:
        assert runtime.ready, runtime.diagnostics
    after, records = transactional_of(directory, as_of)
    assert after.verdict == "starts_clean"
    assert not after.commits
    assert not any(item.code.startswith("txn_") for item in after.findings if item.step == 4)
    there = [structs.replace(item, offset=0) for item in records]
    for item in before.commits:
        state = after.journal.transactions[item.finished.id]
        assert state.state == "committed"
        for key, staged in staged_records(state).items():
            assert there.count(control_record.commit_marker(state.id, state.epoch, *key)) == 1
            assert all(there.count(record) == 1 for record in staged)


# -- a small directory -------------------------------------------------------------------


def message(number: int, **values: Any) -> tj.Message:
    given = {"producer_id": "txn-tx", "sequence": number, "payload": f"p{number}", "key": "k"}
    return tj.Message(transactional_id="tx", transaction_state="open", **{**given, **values})


def staged(topic: str, partition: int, number: int, **values: Any) -> tj.StagedRecord:
    return tj.StagedRecord(topic, partition, message(number, **values))


def offset(partition: int, value: int, *, life: int = 1, topic: str = "orders") -> tj.StagedOffset:
    return tj.StagedOffset(
        topic=topic,
        group="g",
        member="m",
        generation=1,
        partition=partition,
        offset=value,
        registration_epoch=life,
    )


def committing(revision: int = 3, **values: Any) -> Transaction:
    given: dict[str, Any] = {
        "messages": [
            staged("orders", 1, 1),
            staged("orders", 0, 1),
            staged("orders", 1, 2),
            staged("bills", 0, 1),
        ],
        "offsets": [offset(0, 5), offset(1, 7)],
        **values,
    }
    return tj.Transaction(
        id="tx",
        producer="txn-tx",
        revision=revision,
        state="committing",
        created_at=NOW,
        updated_at=NOW,
        **given,
    )


def prepared(place: Path, tape: OperationRecorder | None = None) -> Storage:
    """Two topics, and a group with an offset."""
    storage = Storage(place, tape)
    storage.storage.create_topic("orders", {"partitions": 2})
    storage.storage.create_topic("bills", {"partitions": 1})
    storage.register("orders", "g", 2)
    storage.commit("g", "orders", 0, 6)
    return storage


def append_unchecked(storage: Storage, state: Transaction) -> None:
    """Write a state to the journal, even one that the engine would refuse for its group's epoch."""

    async def append() -> None:
        journal = storage.storage.inner.transactions.journal
        await journal.until_durable(journal.add(state))

    storage.run(append())


def directory_with(place: Path, state: Transaction) -> Path:
    """The journal as the commit was decided, and nothing of it carried out."""
    storage = prepared(place)
    append_unchecked(storage, state)
    storage.close()
    return place


def content(storage: Storage) -> dict[tuple[str, int], list[tuple[bytes, bytes]]]:
    return {
        key: [(item.payload, item.transaction_marker) for item in log.records()]
        for key, log in storage.storage.partitions.items()
        if key[0] != layout.INTERNAL_TOPIC
    }


EXPECTED = {
    ("bills", 0): [(b"p1", b""), (b"__cursus_txn_control_marker__", b"commit")],
    ("orders", 0): [(b"p1", b""), (b"__cursus_txn_control_marker__", b"commit")],
    ("orders", 1): [
        (b"p1", b""),
        (b"p2", b""),
        (b"__cursus_txn_control_marker__", b"commit"),
    ],
}


@pytest.mark.slow
def test_every_crash_of_a_commit_is_carried_on(tmp_path: Path) -> None:
    number = 0
    while True:
        place = tmp_path / str(number)
        place.mkdir()
        tape = OperationRecorder(dead=True)
        storage = prepared(place, tape)
        storage.storage.journal_append(asdict(committing()))
        tape.operations.clear()
        tape.fail_at = number
        with suppress(StoreError, OSError):
            storage.storage.finish_transaction("tx")
        with suppress(StoreError, OSError):
            storage.close()
        if not tape.failed:
            break
        assert plan_of(place).first_refusal is None, tape.operations[-1]
        with closing(Storage(place, judge=False)) as after:
            assert after.storage.transactions["tx"].state == "committed"
            assert after.storage.transactions["tx"].revision == 4
            assert after.groups.states["g"].offsets == {"orders": {0: 6, 1: 7}}
            assert content(after) == EXPECTED
        assert plan_of(place).verdict == "starts_clean"
        number += 1
    assert number >= 12


@pytest.mark.parametrize("refused", [False, True])
def test_the_database_has_the_offsets_of_a_decided_commit(refused: bool, tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    log_dir = directory_with(tmp_path / "logs", committing())
    if refused:
        (log_dir / "bills" / "partition_0_segment_00000000000000000000.log").write_bytes(bytes(99))
    inspect_db.build(log_dir, tmp_path / "a.db", as_of=NOW)
    with inspect_db.open(tmp_path / "a.db") as database:
        assert (database.judgement.verdict == "refuses") == refused
        found = database.sql("select partition, committed_offset from committed_offsets").rows
    assert found == [(0, 6), (1, 7)]


def test_a_finished_transaction_still_shows_its_records(tmp_path: Path) -> None:
    with closing(Storage(directory_with(tmp_path, committing()))) as storage:
        finished = storage.storage.transactions["tx"]
    assert finished.state == "committed"
    assert list(finished.messages) == list(committing().messages)


def test_what_is_not_committing_is_not_carried_out(tmp_path: Path) -> None:
    with closing(Storage(directory_with(tmp_path, committing()))) as storage:
        for name in ("nobody", "tx"):
            with pytest.raises(StoreError) as error:
                storage.storage.finish_transaction(name)
            assert error.value.code == "txn_state_invalid"


def test_a_repeated_commit_joins_the_first(tmp_path: Path) -> None:
    """Two requests for one decision, one of which is cancelled; then the next transaction."""
    storage = prepared(tmp_path)
    transactions = storage.storage.inner.transactions

    async def commit_twice() -> None:
        await transactions.journal.until_durable(transactions.add(asdict(committing())))
        gone, first = (asyncio.ensure_future(transactions.finish("tx")) for _ in range(2))
        await asyncio.sleep(0)
        gone.cancel()
        assert (await first).state == "committed"

    storage.storage.run(commit_twice())
    assert content(storage) == EXPECTED
    storage.close()


def test_a_clock_that_went_back_writes_a_frame_that_a_start_reads(tmp_path: Path) -> None:
    with closing(prepared(tmp_path)) as storage:
        storage.storage.journal_append(asdict(committing()))
        storage.storage.inner.transactions._clock = lambda: NOW - 10**15
        assert storage.storage.finish_transaction("tx").updated_at == NOW
    assert plan_of(tmp_path).verdict == "starts_clean"


#: Commits that cannot be carried out, and why.
IMPOSSIBLE: list[tuple[Transaction, str]] = [
    (committing(offsets=[offset(0, 9, life=2)]), "group_incarnation_mismatch"),
    (committing(offsets=[offset(0, 9, life=0)]), "group_incarnation_mismatch"),
    (committing(offsets=[offset(0, 9, topic="bills")]), "topic_mismatch"),
    (committing(epoch=2**31), "txn_marker_invalid"),
    (committing(messages=[staged("orders", 0, 2)]), "first_sequence_not_one"),
    (committing(messages=[staged("orders", 0, 1), staged("orders", 0, 3)]), "sequence_gap"),
    (committing(messages=[staged("orders", 0, 0)]), "sequence_required"),
    (
        committing(messages=[staged("orders", 0, 1, epoch=2), staged("orders", 0, 2, epoch=1)]),
        "stale_producer_epoch",
    ),
    (
        committing(messages=[staged("orders", 0, 1), staged("orders", 0, 2, epoch=1)]),
        "new_epoch_sequence_not_one",
    ),
    (committing(messages=[staged("orders", 0, 1, key="k" * 70_000)]), "encode_field_too_long"),
    (committing(messages=[staged("orders", 0, 1, epoch=-1)]), "encode_epoch_negative"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("state", "code"), IMPOSSIBLE, ids=[code for _, code in IMPOSSIBLE])
def test_plan_and_start_refuse_the_same_commits(
    state: Transaction, code: str, tmp_path: Path
) -> None:
    directory_with(tmp_path, state)
    found = plan_of(tmp_path)
    refusal = found.first_refusal
    assert refusal is not None
    assert (refusal.code, refusal.step, refusal.path) == (code, 4, layout.JOURNAL)
    assert look_up_error(code)
    assert found.actions == ()
    running = tmp_path / "running"
    running.mkdir()
    with closing(prepared(running)) as storage:
        append_unchecked(storage, state)
        with pytest.raises((StoreError, FormatError)) as error:
            storage.storage.finish_transaction("tx")
        assert error.value.code == code
        assert storage.storage.transactions["tx"].state == "committing"


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda s: s.delete("g"), "txn_reference_missing"),
        (
            lambda s: (s.delete("g"), s.register("orders", "g", 2)),
            "group_incarnation_mismatch",
        ),
        (
            lambda s: (s.delete("g"), s.register("orders", "g", 1)),
            "group_incarnation_mismatch",
        ),
    ],
)
def test_a_group_that_was_deleted_in_between(
    change: Callable[[Storage], object], code: str, tmp_path: Path
) -> None:
    """The coordinator does not let it happen; a directory put together from two moments has it."""
    directory_with(tmp_path, committing())
    held = (tmp_path / layout.JOURNAL).read_bytes()
    (tmp_path / layout.JOURNAL).unlink()
    storage = Storage(tmp_path)
    change(storage)
    storage.close()
    (tmp_path / layout.JOURNAL).write_bytes(held)
    refusal = plan_of(tmp_path).first_refusal
    assert refusal is not None
    assert refusal.code == code


def test_a_partition_that_the_group_was_not_registered_with(tmp_path: Path) -> None:
    storage = Storage(tmp_path)
    storage.storage.create_topic("orders", {"partitions": 2})
    storage.storage.create_topic("bills", {"partitions": 1})
    storage.register("orders", "g", 1)
    storage.storage.journal_append(asdict(committing(offsets=[offset(1, 1)])))
    storage.close()
    refusal = plan_of(tmp_path).first_refusal
    assert refusal is not None
    assert refusal.code == "invalid_partition"


@pytest.mark.parametrize("partition", range(4))
def test_a_decided_commit_with_a_missing_log_of_offsets(tmp_path: Path, partition: int) -> None:
    """The registration and the offsets of this group are in different partitions."""
    storage = Storage(tmp_path)
    storage.storage.create_topic("bills", {"partitions": 1})
    storage.register("bills", "g", 1)
    state = committing(messages=[], offsets=[offset(0, 1, topic="bills")])
    storage.storage.journal_append(asdict(state))
    storage.close()
    (tmp_path / layout.INTERNAL_TOPIC / layout.segment_log(partition, 0)).unlink()
    refusal = plan_of(tmp_path).first_refusal
    assert refusal is not None
    assert refusal.code == "declared_topic_partition_missing"


def test_a_duplicate_of_an_earlier_run_is_not_written_again(tmp_path: Path) -> None:
    with closing(prepared(tmp_path)) as storage:
        for revision in (3, 9):
            storage.storage.journal_append(asdict(committing(revision)))
            storage.storage.finish_transaction("tx")
            assert content(storage) == EXPECTED
