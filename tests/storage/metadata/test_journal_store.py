"""The journal while it is written: appends, compaction, expiry, and every failure inside them."""

import json
from pathlib import Path
from typing import Any

import pytest
from support.journal_vectors import GOLDEN, JOURNALS, OVERRIDES, VECTORS
from support.store_help import (
    NOW,
    OperationRecorder,
    append,
    files,
    plan_of,
    refusal_of,
    tree_of,
    write_empty_manifest,
)

from cursus import layout
from cursus.catalogue import look_up_error
from cursus.catalogue.findings import FormatError
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.journal import Transaction
from cursus.replay.changes.storage_state import JournalState
from cursus.storage.errors import StoreError
from cursus.storage.metadata import journal_store
from cursus.storage.metadata.journal_store import JournalStore, is_compaction_due

WEEK = 604_800 * timestamps.SECOND


def opened(
    directory: Path, recorder: OperationRecorder | None = None, now: int = NOW
) -> JournalStore:
    """Open what stands there, as a start does."""
    plan = plan_of(directory, now)
    return JournalStore.open(
        files(recorder), str(directory), JournalState.of(plan.journal), clock=lambda: now
    )


def on_disk(directory: Path) -> dict[str, Transaction]:
    return plan_of(directory).journal.transactions


def state(
    name: str = "tx", revision: int = 1, what: str = "aborted", at: int = NOW, **values: Any
) -> Transaction:
    fields = {"producer": f"txn-{name}", "created_at": at, "updated_at": at, **values}
    return tj.Transaction(id=name, revision=revision, state=what, **fields)


def staged(topic: str = "t", payload: str = "p") -> tj.StagedRecord:
    message = tj.Message(producer_id="txn-tx", sequence=1, payload=payload)
    return tj.StagedRecord(topic, 0, message)


def offset(topic: str = "t") -> tj.StagedOffset:
    return tj.StagedOffset(
        topic=topic,
        group="g",
        member="m",
        generation=1,
        partition=0,
        offset=3,
        registration_epoch=0,
    )


def journal(directory: Path) -> bytes:
    return (directory / layout.JOURNAL).read_bytes()


# -- vectors ---------------------------------------------------------------------------


def test_appends_are_byte_for_byte_those_of_the_vector(tmp_path: Path) -> None:
    expected = (GOLDEN / "journal" / "v1_states.journal").read_bytes()
    store = opened(tmp_path)
    position = 0
    while position < len(expected):
        length = int.from_bytes(expected[position : position + 4], "big")
        envelope = tj.decode(expected[position + 4 : position + 4 + length])
        assert envelope.transaction is not None
        append(store, envelope.transaction)
        position += length + tj.OVERHEAD
    assert journal(tmp_path) == expected
    assert (tmp_path / layout.JOURNAL).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "event", VECTORS["journal_compaction_trace"]["events"], ids=lambda e: str(e["append"])
)
def test_is_compaction_due_matches_the_trace_vector(event: dict[str, Any]) -> None:
    """The rule at every append of the trace. The frames of the trace are of version 3, with a
    watermark that this broker never writes, so their bytes cannot be made here."""
    due = is_compaction_due(
        event["records_before"],
        event["latest"],
        event["size_before"],
        event["latest_bytes_before"],
    )
    assert due == (event["records_after"] < event["records_before"])


def test_journal_is_compacted_after_256_superseded_frames(tmp_path: Path) -> None:
    """520 appends of one id: the trace of the vector without its watermark frame."""
    store = opened(tmp_path)
    compacted = []
    for number in range(1, 521):
        before = store.frames
        append(store, state(revision=number))
        if store.frames <= before:
            compacted.append(number)
            assert (before, store.frames) == (257, 2)
        assert store.size == len(journal(tmp_path))
    assert compacted == [258, 514]  # the vector has 257 and 512
    assert on_disk(tmp_path)["tx"].revision == 520


def test_journal_is_compacted_at_the_limit_of_superseded_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert is_compaction_due(2, 1, 16_777_216 + 100, 100)
    assert not is_compaction_due(2, 1, 16_777_215 + 100, 100)
    monkeypatch.setattr(journal_store, "MAX_SUPERSEDED_BYTES", 10_000)
    store = opened(tmp_path)
    sizes = []
    for number in range(1, 10):
        message = staged(payload="x" * 3000)
        append(store, state(revision=number, what="open", messages=[message]))
        sizes.append(store.frames)
    assert sizes == [1, 2, 3, 4, 2, 3, 4, 2, 3]


#: Vectors of what stands in a journal, for the broker that opens it.
OPENS = [
    vector
    for vector in JOURNALS
    if OVERRIDES.get(vector["name"], vector["v1_broker"])["outcome"] in {"ok", "repaired"}
]


@pytest.mark.parametrize("vector", OPENS, ids=lambda v: str(v["name"]))
def test_open_truncates_a_torn_tail_and_appends_after_it(
    vector: dict[str, Any], tmp_path: Path
) -> None:
    data = (GOLDEN / "journal" / vector["file"]).read_bytes()
    (tmp_path / layout.JOURNAL).write_bytes(data)
    expected = OVERRIDES.get(vector["name"], vector["v1_broker"])
    store = opened(tmp_path)
    end = expected.get("truncated_to", len(data))
    assert journal(tmp_path) == data[:end]
    assert store.size == end
    assert [s["id"] for s in expected["state"]] == sorted(store.transactions)
    append(store, state("later"))
    assert journal(tmp_path) == data[:end] + tj.encode_frame(state("later"))
    assert plan_of(tmp_path).journal.torn_tail is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "vector", [v for v in JOURNALS if v not in OPENS], ids=lambda v: str(v["name"])
)
def test_a_refused_journal_is_not_touched(vector: dict[str, Any], tmp_path: Path) -> None:
    data = (GOLDEN / "journal" / vector["file"]).read_bytes()
    (tmp_path / layout.JOURNAL).write_bytes(data)
    plan = plan_of(tmp_path)
    assert plan.first_refusal is not None
    assert (plan.openings, plan.after) == ((), None)


# -- opening -----------------------------------------------------------------------------


def test_the_first_start_makes_an_empty_journal_and_syncs_its_name(tmp_path: Path) -> None:
    recorder = OperationRecorder()
    store = opened(tmp_path, recorder)
    assert recorder.kinds() == [f"create {layout.JOURNAL}", f"sync_directory {tmp_path.name}"]
    assert journal(tmp_path) == b""
    store.close()
    recorder.operations.clear()
    opened(tmp_path, recorder)
    assert recorder.kinds() == [f"fsync {layout.JOURNAL}", f"sync_directory {tmp_path.name}"]


def test_invalid_transaction_state_is_not_written(tmp_path: Path) -> None:
    store = opened(tmp_path)
    huge = staged(payload="x" * tj.MAX_PAYLOAD_BYTES)
    for wrong, code in (
        (state(""), "txn_identity_invalid"),
        (state(revision=0), "txn_revision_missing"),
        (state(what="prepare_commit"), "txn_state_invalid"),
        (state(at=timestamps.ZERO), "txn_timestamps_invalid"),
        (state(epoch=-1), "txn_epoch_negative"),
        (state(what="open", messages=[huge]), "journal_payload_too_large"),
    ):
        with pytest.raises(FormatError) as error:
            append(store, wrong)
        assert error.value.code == code
    assert journal(tmp_path) == b""
    assert not store.transactions


# -- failures, the process lives on --------------------------------------------------------


@pytest.mark.parametrize(
    ("good_operations", "is_lasting", "next_operations"),
    [
        pytest.param(0, False, ["write", "fsync"], id="write fails"),
        pytest.param(1, False, ["write", "fsync"], id="fsync fails"),
        pytest.param(1, True, ["truncate", "fsync", "write", "fsync"], id="removal fails too"),
    ],
)
def test_failed_append_is_truncated_before_the_next(
    tmp_path: Path, good_operations: int, is_lasting: bool, next_operations: list[str]
) -> None:
    recorder = OperationRecorder(dead=is_lasting)
    store = opened(tmp_path, recorder)
    append(store, state("a"))
    recorder.fail_at = len(recorder.operations) + good_operations
    with pytest.raises(StoreError) as error:
        append(store, state("long", what="open", messages=[staged(payload="x" * 900)]))
    assert error.value.code == "journal_write_unavailable"
    assert set(store.transactions) == {"a"}
    recorder.operations.clear()
    recorder.dead = False
    append(store, state("b"))
    assert recorder.kinds() == [f"{kind} {layout.JOURNAL}" for kind in next_operations]
    assert journal(tmp_path) == tj.encode_frame(state("a")) + tj.encode_frame(state("b"))


def test_an_append_that_failed_may_be_there_after_a_crash(tmp_path: Path) -> None:
    recorder = OperationRecorder(dead=True)
    store = opened(tmp_path, recorder)
    append(store, state("a"))
    recorder.fail_at = len(recorder.operations) + 1
    with pytest.raises(StoreError):
        append(store, state("b"))
    assert set(on_disk(tmp_path)) == {"a", "b"}
    write_empty_manifest(tmp_path)
    assert refusal_of(tmp_path) is None


def open_before_compaction(directory: Path, recorder: OperationRecorder) -> JournalStore:
    """Open a journal that compacts at its next append."""
    states = [state("old", revision=number) for number in range(1, 257)]
    states += [state("other"), state("old", revision=300)]
    (directory / layout.JOURNAL).write_bytes(b"".join(map(tj.encode_frame, states)))
    store = opened(directory, recorder)
    recorder.operations.clear()
    return store


def fail_compaction(directory: Path, recorder: OperationRecorder, step: int) -> JournalStore:
    """Fail one of the eight file operations that the next test lists."""
    store = open_before_compaction(directory, recorder)
    recorder.fail_at = step
    with pytest.raises(StoreError):
        append(store, state("new"))
    assert recorder.failed
    assert set(store.transactions) == {"old", "other"}
    recorder.fail_at = None
    recorder.operations.clear()
    return store


def test_compaction_syncs_the_new_journal_and_its_name_before_the_append(tmp_path: Path) -> None:
    recorder = OperationRecorder()
    append(open_before_compaction(tmp_path, recorder), state("new"))
    assert recorder.kinds() == [
        f"create {layout.JOURNAL}.compact-0",
        f"write {layout.JOURNAL}.compact-0",
        f"write {layout.JOURNAL}.compact-0",
        f"fsync {layout.JOURNAL}.compact-0",
        f"rename {layout.JOURNAL}",
        f"sync_directory {tmp_path.name}",
        f"write {layout.JOURNAL}",
        f"fsync {layout.JOURNAL}",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("step", range(8))
def test_append_succeeds_after_an_io_error_in_a_compaction(tmp_path: Path, step: int) -> None:
    store = fail_compaction(tmp_path, OperationRecorder(), step)
    assert set(on_disk(tmp_path)) - {"new"} == {"old", "other"}
    append(store, state("new"))
    assert dict(store.transactions) == on_disk(tmp_path)
    assert store.transactions["old"].revision == 300
    assert store.size == len(journal(tmp_path))
    assert set(tree_of(tmp_path)) == {layout.JOURNAL}


def test_compaction_is_repeated_after_a_failed_directory_sync(tmp_path: Path) -> None:
    """A power failure could undo the first rename, and with it all later appends."""
    recorder = OperationRecorder()
    store = fail_compaction(tmp_path, recorder, step=5)
    append(store, state("new"))
    assert f"rename {layout.JOURNAL}" in recorder.kinds()


@pytest.mark.slow
@pytest.mark.parametrize("step", range(8))
def test_crash_in_a_compaction_loses_no_transaction(tmp_path: Path, step: int) -> None:
    fail_compaction(tmp_path, OperationRecorder(dead=True), step)
    write_empty_manifest(tmp_path)
    plan = plan_of(tmp_path)
    assert plan.verdict == "starts_clean"
    assert plan.journal.transactions["old"].revision == 300
    restarted = opened(tmp_path)
    append(restarted, state("new"))
    restarted.compact()
    assert set(on_disk(tmp_path)) == {"old", "other", "new"}


def test_a_leftover_of_a_compaction_is_neither_read_nor_removed(tmp_path: Path) -> None:
    leftover = tmp_path / layout.journal_compaction(0)
    leftover.write_bytes(b"half")
    store = opened(tmp_path)
    append(store, state())
    store.compact()
    assert leftover.read_bytes() == b"half"
    assert set(on_disk(tmp_path)) == {"tx"}


# -- expiry, deletion of topics --------------------------------------------------------------


def test_a_finished_transaction_lives_twice_its_expiration(tmp_path: Path) -> None:
    now = NOW
    write_empty_manifest(tmp_path)
    plan = plan_of(tmp_path)
    store = JournalStore.open(
        files(), str(tmp_path), JournalState.of(plan.journal), clock=lambda: now
    )
    done = state(what="committed", revision=7, messages=[staged()], offsets=[offset()], ready=False)
    append(store, done)
    append(store, state("going", what="open"))
    append(store, state("deciding", what="committing"))
    now = NOW + WEEK
    assert store.expire() == ()
    now += 1
    assert "expire_transaction" in [item.kind for item in plan_of(tmp_path, now).actions]
    assert store.expire() == ("tx",)
    tombstone = on_disk(tmp_path)["tx"]
    assert (tombstone.expired, tombstone.revision, tombstone.updated_at) == (True, 8, now)
    assert (tombstone.messages, tombstone.offsets, tombstone.state) == ([], [], "committed")
    assert store.expire() == ()
    now += WEEK + 1
    assert store.expire() == ("tx",)
    assert set(on_disk(tmp_path)) == {"going", "deciding"} == set(store.transactions)


def test_a_large_journal_is_not_rewritten_for_a_small_gain(tmp_path: Path) -> None:
    store = opened(tmp_path)
    append(store, state("large", what="open", messages=[staged(payload="x" * (2 << 20))]))
    store.append_all([(state("small"), journal_store.encode_checked(state("small")))] * 300)
    append(store, state("later", at=NOW + timestamps.SECOND))
    assert store.frames == 302
    assert store.expire(NOW + WEEK + 1) == ("small",)
    assert store.expire(NOW + WEEK + 2 * timestamps.SECOND) == ()
    assert store.expire(NOW + WEEK + WEEK // 50) == ("later",)


def test_expiry_is_tried_after_each_append_and_never_fails_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    now = NOW
    recorder = OperationRecorder()
    plan = plan_of(tmp_path)
    store = JournalStore.open(
        files(recorder), str(tmp_path), JournalState.of(plan.journal), clock=lambda: now
    )
    append(store, state("old"))
    now += WEEK + 1
    recorder.fail_at = len(recorder.operations) + 2  # behind the write and fsync of the append
    append(store, state("new", at=now))
    assert store.expiry_warning is not None
    [line] = caplog.messages
    assert line.startswith("old transactional IDs cannot be expired")
    assert line.endswith(store.expiry_warning)
    assert set(on_disk(tmp_path)) == {"old", "new"}
    assert not on_disk(tmp_path)["old"].expired
    append(store, state("newer", at=now))
    assert store.expiry_warning is None
    assert on_disk(tmp_path)["old"].expired


def test_a_deleted_topic_is_forgotten_by_finished_transactions_only(tmp_path: Path) -> None:
    store = opened(tmp_path)
    append(store, state("done", what="committed", messages=[staged(), staged("kept")]))
    append(store, state("gone", what="aborted", offsets=[offset()]))
    append(store, state("open", what="open", messages=[staged("kept")]))
    assert store.find_unfinished_ids("kept") == ["open"]
    with pytest.raises(StoreError) as error:
        store.forget_topic("kept")
    assert error.value.code == "topic_referenced"
    assert look_up_error(error.value.code)
    assert store.find_unfinished_ids("t") == []
    assert store.forget_topic("t") == ("done", "gone")
    assert store.forget_topic("t") == ()
    stored = on_disk(tmp_path)
    assert [item.topic for item in stored["done"].messages] == ["kept"]
    assert (stored["gone"].offsets, stored["gone"].revision) == ([], 2)
    assert [item.message.payload for item in stored["done"].messages] == ["p"]
    assert {name: tj.summarize_finished(item) for name, item in stored.items()} == dict(
        store.transactions
    )
    assert b'"Topic":"t"' not in journal(tmp_path)


def test_frames_hold_one_document_each(tmp_path: Path) -> None:
    store = opened(tmp_path)
    append(store, state("ü\u2028<", what="open", messages=[staged(payload="é\t\u0001")]))
    data = journal(tmp_path)
    length = int.from_bytes(data[:4], "big")
    assert length == len(data) - tj.OVERHEAD
    assert json.loads(data[4:-4])["transaction"]["id"] == "ü\u2028<"
