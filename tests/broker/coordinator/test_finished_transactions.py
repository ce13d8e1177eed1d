"""Finished transactions leave their records in the journal, and every rewrite finds them there."""

import gc
import json
import struct
import tracemalloc
import zlib
from contextlib import closing

import pytest
from msgspec.structs import asdict
from support.group_storage import SETTINGS, Storage
from support.store_help import NOW

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.replay.startup import plan
from cursus.storage.errors import StoreError

LONG_AGO = NOW - 8 * 86_400 * timestamps.SECOND


def aborted(name, at=NOW, **payloads):
    """A transaction with one record for each topic of ``payloads``."""
    messages = [
        tj.StagedRecord(topic, 0, tj.Message(sequence=1, key="k", payload=payload))
        for topic, payload in payloads.items()
    ]
    times = {"created_at": at, "updated_at": at}
    return tj.Transaction(
        name, producer="p", revision=3, state="aborted", messages=messages, **times
    )


def prepared(place, *frames):
    with closing(Storage(place)) as storage:
        for topic in ("kept", "gone"):
            storage.storage.create_topic(topic, {"partitions": 1})
    (place / layout.JOURNAL).write_bytes(b"".join(frames))


def documents(place):
    """The transactions in the journal, read without the product."""
    data, found = (place / layout.JOURNAL).read_bytes(), []
    while data:
        end = 4 + int.from_bytes(data[:4], "big")
        assert data[end : end + 4] == struct.pack(">I", zlib.crc32(data[4:end]))
        found.append(json.loads(data[4:end])["transaction"])
        data = data[end + 4 :]
    return found


def payloads(place):
    return {
        item["id"]: [record["Message"]["Payload"] for record in item.get("messages", [])]
        for item in documents(place)
    }


@pytest.mark.slow
def test_neither_a_start_nor_a_running_broker_holds_their_records(tmp_path):
    states = [aborted(f"t{n:02}", kept=f"{n:02}" * 250_000) for n in range(40)]
    prepared(tmp_path, *map(tj.encode_frame, [aborted("old", LONG_AGO, kept="x"), *states[:20]]))
    gc.collect()
    tracemalloc.start()
    try:
        with closing(Storage(tmp_path, lambda _: None, judge=False)) as storage:
            assert [item.kind for item in storage.runtime.plan.actions] == ["expire_transaction"]
            _, at_startup = tracemalloc.get_traced_memory()
            for n in range(20, 40):
                storage.storage.journal_append(asdict(aborted(f"t{n}", kept=f"{n}" * 250_000)))
            storage.storage.compact_journal()
            held, _ = tracemalloc.get_traced_memory()
            assert len(storage.storage.transactions["t07"].messages) == 1
    finally:
        tracemalloc.stop()
    assert (at_startup < 5_000_000, held < 2_000_000) == (True, True), (at_startup, held)
    assert (tmp_path / layout.JOURNAL).read_bytes().endswith(b"".join(map(tj.encode_frame, states)))


def test_records_survive_a_deleted_topic_and_several_compactions(tmp_path):
    prepared(tmp_path, tj.encode_frame(aborted("z", kept="before <é>", gone="before")))
    with closing(Storage(tmp_path)) as storage:
        storage.storage.journal_append(asdict(aborted("a", gone="since", kept="since")))
        storage.storage.compact_journal()
        storage.storage.journal_append(asdict(aborted("m", gone="only")))
        storage.storage.delete_topic("gone")
        storage.storage.compact_journal()
    assert payloads(tmp_path) == {"a": ["since"], "m": [], "z": ["before <é>"]}
    assert [item["revision"] for item in documents(tmp_path)] == [4, 4, 4]


def test_a_frame_in_another_spelling_is_written_in_ours(tmp_path):
    ours = tj.encode_frame(aborted("t", kept="value"))
    payload = json.dumps({**json.loads(ours[4:-4]), "unknown": 1}).encode()
    prepared(
        tmp_path, struct.pack(f">I{len(payload)}sI", len(payload), payload, zlib.crc32(payload))
    )
    with closing(Storage(tmp_path)) as storage:
        storage.storage.compact_journal()
    assert (tmp_path / layout.JOURNAL).read_bytes() == ours


def test_a_start_can_replace_the_journal_twice(tmp_path):
    """First for an expiry, and then for a truncation that a crash interrupted."""
    states = aborted("z", kept="stays", gone="goes"), aborted("a", LONG_AGO, kept="expires")
    prepared(tmp_path, *map(tj.encode_frame, (*states, aborted("m", kept="too"))))
    manifest = json.loads((tmp_path / layout.MANIFEST).read_text())
    (topic,) = (item for item in manifest["topics"] if item["name"] == "gone")
    topic.update(revision=2, lifecycle_epoch=2)
    (tmp_path / layout.MANIFEST).write_text(json.dumps(manifest))
    (tmp_path / "gone" / layout.LIFECYCLE_EPOCH_TEMP).write_text("2\n")
    with LogDirectory.at(str(tmp_path)) as evidence:
        foreseen = plan(evidence, SETTINGS.startup, NOW).actions
    assert [item.kind for item in foreseen] == ["expire_transaction", "resume_truncation"]
    with closing(Storage(tmp_path, judge=False)) as storage:
        assert storage.runtime.plan.actions == foreseen
        assert payloads(tmp_path) == {"a": [], "m": ["too"], "z": ["stays"]}
        storage.storage.compact_journal()
    assert payloads(tmp_path) == {"a": [], "m": ["too"], "z": ["stays"]}


def test_a_compaction_does_not_hide_a_damaged_frame(tmp_path):
    prepared(tmp_path, tj.encode_frame(aborted("t", kept="value")))
    path = tmp_path / layout.JOURNAL
    with closing(Storage(tmp_path)) as storage:
        path.write_bytes(damaged := path.read_bytes().replace(b"value", b"valuf"))
        with pytest.raises(StoreError, match='transaction "t" has changed on disk'):
            storage.storage.compact_journal()
    assert path.read_bytes() == damaged


def test_an_outline_is_never_written():
    with pytest.raises(ValueError, match="only in the journal"):
        tj.encode_frame(tj.summarize_finished(aborted("t", kept="value")))
