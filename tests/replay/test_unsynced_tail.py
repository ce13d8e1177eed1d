"""What a power cut leaves at the end of a file is removed, unless it may have been durable."""

import os
import shutil

import pytest
from support.power_cuts import (
    AUDIT,
    CARTS,
    COMMITS,
    DEBITS,
    EVENT_INDEX,
    EVENT_KEYS,
    SNAPSHOTS,
    append_zeros,
    build_store,
    zero_from,
)
from support.rides import copy, kinds, verdict_document
from support.tellers import cut_unnoticed, list_frames, run_teller

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.startup_report import count_losses
from cursus.cli import storage as storage_cli
from cursus.formats.record import Record
from cursus.formats.zero_tail import find_unwritten_blocks, is_unwritten_append
from cursus.layout import JOURNAL
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    return build_store(tmp_path_factory.mktemp("store") / "logs")


@pytest.fixture
def logs(store, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return copy(store, tmp_path / "logs")


def start(logs):
    """Return the code of the refusal, or the codes of the losses that the broker reports."""
    with BlockingRuntime.start(logs) as runtime:
        if runtime.diagnostics:
            return runtime.diagnostics.code
        return sorted(code for _, code in count_losses(runtime.plan))


def set_checkpoint(logs, segment, text):
    (logs / f"{segment.partition('_segment')[0]}.hwm").write_text(f"{text}\n")


def hide_frames(logs, topic, offset, base=0):
    """Zero a log from an offset on, as if its checkpoints had lagged."""
    path, frames = list_frames(logs, topic, base)
    zero_from(path, frames[offset - base][0])
    set_checkpoint(logs, str(path), offset)


@pytest.mark.parametrize(
    ("frames", "tail", "is_unwritten"),
    [
        (b"r" * 100, bytes(4), True),
        (b"r" * 100, bytes(3996), True),
        (b"r" * 100, bytes(3997), False),
        (b"r" * 100, bytes(40) + b"r", False),
        (b"r" * 100, b"", False),
        (b"", bytes(40), False),
        (b"r" * 508, bytes(40), True),
        (b"r" * 509, bytes(40), False),
        (b"r" * 512, bytes(3584), False),
        (b"r" * 512 + bytes(22), bytes(40), False),
        (b"r" * 512 + bytes(40), bytes(3544), True),
        (b"r" * 512 + bytes(41), bytes(3543), False),
        (b"r" * 3584 + bytes(22), bytes(490), False),
        (b"r" * 4096 + bytes(22), bytes(4074), False),
        (b"r" * 513 + bytes(22), bytes(40), True),
    ],
    ids=lambda it: str(len(it)) if isinstance(it, bytes) else None,
)
def test_which_zeros_an_unwritten_append_leaves(frames, tail, is_unwritten):
    data = frames + tail
    found = is_unwritten_append(lambda size, at: data[at : at + size], len(frames), len(data))
    assert found == is_unwritten


def test_a_start_removes_and_logs_each_tail(logs, caplog):
    before = {it: (logs / it).read_bytes() for it in (AUDIT, CARTS, DEBITS, COMMITS, JOURNAL)}
    for path in before:
        append_zeros(logs / path, 40)
    with caplog.at_level("INFO"):
        assert start(logs) == []
    for path, data in before.items():
        assert (logs / path).read_bytes() == data
        assert f"{path}, 40 bytes from byte {len(data)}: " in caplog.text
    assert "only if the disk has lost a synced write" in caplog.text


@pytest.mark.parametrize("path", [AUDIT, COMMITS, JOURNAL])
def test_the_verdict_the_salvage_and_the_dump_agree(logs, path, capsys):
    append_zeros(logs / path)
    found = verdict_document(logs)
    assert (found["verdict"], found["data_may_be_missing"]) == ("starts_with_repairs", False)
    assert kinds(found) == ["crash"]
    assert "Upstream Cursus would refuse" in found["incidents"][0]["text"]
    report = salvage_with_report(str(logs), "saved")
    assert report.complete
    assert [it.offsets for it in report.groups_with_exact_offsets] == [{"audit": {0: 2}}]
    run(["dump", str(logs / path)])
    assert "A power cut can leave this" in " ".join("".join(capsys.readouterr()).split())


def test_zeros_after_the_snapshots_are_damage_that_does_not_stop_a_broker(logs, capsys):
    append_zeros(logs / SNAPSHOTS, 42)
    run(["dump", str(logs / SNAPSHOTS)])
    assert capsys.readouterr().out.count("aggregate_snapshot") == 1
    assert start(logs) == ["snapshot_zeroed"]
    with BlockingRuntime.start(logs) as runtime:
        assert runtime.storage.aggregates("carts", 0).snapshot(b"cart") == (3, b"3 teas")
    assert run(["verdict", str(logs)]) == 4


def test_the_inspections_of_cursus_storage_still_report_damage(logs, capfd):
    append_zeros(logs / AUDIT)
    assert storage_cli.main(["backup", "validate", "--log-dir", str(logs)]) == 1
    assert "invalid record length 0" in capfd.readouterr().err


@pytest.mark.parametrize("length", [2, 4, 200])
def test_a_half_written_commit_is_removed(logs, length):
    data = (logs / COMMITS).read_bytes()
    (logs / COMMITS).write_bytes(data + data[:length])
    assert run(["verdict", str(logs), "--strict"]) == 3
    with BlockingRuntime.start(logs) as runtime:
        assert runtime.storage.groups["billing"].offsets == {"audit": {0: 2}}
    assert (logs / COMMITS).read_bytes() == data


def test_a_log_whose_first_commit_is_torn_gets_its_missing_index(logs):
    log = logs / layout.INTERNAL_TOPIC / layout.segment_log(0, 0)
    log.write_bytes((logs / COMMITS).read_bytes()[:10])
    log.with_suffix(".index").unlink()
    with BlockingRuntime.start(logs) as runtime:
        assert [it.kind for it in runtime.plan.actions] == ["cut_log", "create_index"]


def test_a_truncated_commit_below_the_checkpoint_prevents_a_start(logs):
    os.truncate(logs / COMMITS, 600)
    assert start(logs) == "internal_metadata_tail_truncated"


@pytest.mark.parametrize("checkpoint", [4, "invalid", None])
def test_zeros_need_a_checkpoint_that_the_log_reaches(logs, checkpoint):
    append_zeros(logs / AUDIT)
    set_checkpoint(logs, AUDIT, checkpoint)
    if checkpoint is None:
        (logs / "audit/partition_0.hwm").unlink()
    assert start(logs) == "record_length_invalid"


def test_zeros_after_a_closed_segment_are_damage_because_the_roll_has_synced_it(logs):
    with run_teller(logs) as teller:
        teller.storage.partition("audit", 0).roll()
    append_zeros(logs / AUDIT)
    assert start(logs) == "record_length_invalid"


def by_a_commit(logs):
    hide_frames(logs, "audit", 1)


def by_a_later_index(logs):
    hide_frames(logs, "audit", 2)
    (logs / "audit" / layout.segment_index(0, 3)).touch()


def by_the_event_index(logs):
    hide_frames(logs, "carts", 2)
    (logs / SNAPSHOTS).unlink()


def by_the_size_of_the_event_index(logs):
    by_the_event_index(logs)
    zero_from(logs / EVENT_INDEX, 32)


def by_a_snapshot(logs):
    hide_frames(logs, "carts", 2)
    (logs / EVENT_INDEX).unlink()


def by_the_journal(logs):
    hide_frames(logs, "debits", 1)
    (logs / "debits/partition_0.producers").unlink()


def by_a_producer(logs):
    with run_teller(logs) as teller:
        teller.storage.publish("audit", 0, [Record(producer_id=b"till", sequence=1)])
    hide_frames(logs, "audit", 3)


def by_a_producer_after_a_gap(logs):
    os.truncate(logs / AUDIT, 250)
    with run_teller(logs) as teller:
        teller.storage.publish(
            "audit", 0, [Record(producer_id=b"till", sequence=n) for n in (1, 2)]
        )
    hide_frames(logs, "audit", 4, base=3)


def by_a_file_that_is_damaged(logs):
    append_zeros(logs / AUDIT)
    zero_from(logs / COMMITS, 0)


@pytest.mark.parametrize(
    "prove",
    [
        by_a_commit,
        by_a_later_index,
        by_the_event_index,
        by_the_size_of_the_event_index,
        by_a_snapshot,
        by_the_journal,
        by_a_producer,
        by_a_producer_after_a_gap,
        by_a_file_that_is_damaged,
    ],
)
def test_zeros_over_records_that_may_be_proven_prevent_a_start(logs, prove):
    prove(logs)
    with BlockingRuntime.start(logs) as runtime:
        assert (runtime.diagnostics.code, runtime.plan.first_cause.step) == (
            "record_length_invalid",
            2,
        )


@pytest.mark.parametrize("has_markers", [True, False])
def test_zeros_over_a_decision_that_the_logs_show_prevent_a_start(logs, has_markers):
    first_frame = 8 + int.from_bytes((logs / JOURNAL).read_bytes()[:4])
    zero_from(logs / JOURNAL, first_frame)
    for topic in () if has_markers else ("debits", "credits"):
        cut_unnoticed(logs, topic, 1)
    assert start(logs) == "journal_frame_length_invalid"


@pytest.mark.parametrize("frame_bytes", [100, 128, 512, 1024])
def test_a_zeroed_sector_is_never_cut_even_if_no_file_proves_its_records(logs, frame_bytes):
    with run_teller(logs) as teller:
        teller.recreate("audit")
        teller.publish("audit", ["x" * (frame_bytes - 89)] * (4096 // frame_bytes))
    set_checkpoint(logs, AUDIT, 0)
    zero_from(logs / AUDIT, 2560)
    assert start(logs) == "record_length_invalid"


def leave_unwritten_blocks(logs, sizes, zeros_from=4096, checkpoint=3):
    """Append records to the 300 bytes of audit. Each has 89 bytes besides its key and payload."""
    index = (logs / AUDIT).with_suffix(".index")
    entries = index.read_bytes()
    with run_teller(logs) as teller:
        teller.storage.publish("audit", 0, [Record(key=b"k", payload=b"x" * n) for n in sizes])
    index.write_bytes(entries)  # a broker adds entries only after the sync
    zero_from(logs / AUDIT, zeros_from)
    set_checkpoint(logs, AUDIT, checkpoint)


@pytest.mark.parametrize(
    ("sizes", "zeros_from", "kept_bytes"),
    [([7803], 4096, 300), ([20_000], 8192, 300), ([910] * 10, 4096, 3300)],
)
def test_a_record_that_ends_in_unwritten_blocks_is_removed(
    logs, sizes, zeros_from, kept_bytes, capsys
):
    leave_unwritten_blocks(logs, sizes, zeros_from)
    found = verdict_document(logs)
    assert (found["verdict"], kinds(found)) == ("starts_with_repairs", ["crash"])
    assert not found["data_may_be_missing"]
    run(["dump", str(logs / AUDIT)])
    assert "A power cut can leave this" in " ".join("".join(capsys.readouterr()).split())
    assert start(logs) == []
    assert (logs / AUDIT).stat().st_size == kept_bytes


@pytest.mark.parametrize(
    ("size", "zeros_from", "checkpoint"),
    [
        pytest.param(7802, 4096, 3, id="one zeroed block explains them"),
        pytest.param(20_000, 3584, 3, id="they begin inside a block"),
        pytest.param(20_000, 4096, 4, id="the checkpoint proves the record"),
    ],
)
def test_other_zeros_in_the_last_record_prevent_a_start(logs, size, zeros_from, checkpoint):
    leave_unwritten_blocks(logs, [size], zeros_from, checkpoint)
    assert start(logs) == "record_trailing_bytes"


def test_unwritten_blocks_do_not_excuse_damage_before_them(logs):
    leave_unwritten_blocks(logs, [100, 20_000])
    with open(logs / AUDIT, "r+b") as file:
        file.seek(304)
        file.write(b"?")
    assert start(logs) == "unsupported_record_format"


def test_a_valid_record_that_ends_in_zeros_stays_because_it_may_be_acknowledged(logs):
    record = Record(payload=b"x" * 20_000, producer_id=b"till", sequence=1)
    with run_teller(logs) as teller:
        teller.storage.create_topic("once", {"partitions": 1, "idempotent": True})
        teller.storage.publish("once", 0, [record])
    path = logs / "once" / layout.segment_log(0, 0)
    zero_from(path, 4096)
    set_checkpoint(logs, str(path), 0)
    (logs / "once/partition_0.producers").unlink()
    assert start(logs) == ["record_changed"]
    path.with_suffix(".crc").unlink()  # a record gets its slot only after its fsync
    assert start(logs) == []
    with run_teller(logs) as teller:
        teller.storage.publish("once", 0, [record])  # a retry counts as a duplicate
    assert path.read_bytes()[4096:] == bytes(15_996)


def test_an_orphan_beside_a_tail_needs_no_recovery(logs):
    append_zeros(logs / AUDIT)
    (logs / "new").mkdir()
    (logs / "new" / layout.segment_log(0, 0)).touch()
    assert kinds(verdict_document(logs)) == ["orphan", "crash"]
    shutil.rmtree(logs / "new")
    assert start(logs) == []


def test_an_index_entry_that_points_into_the_zeros_goes_with_them(logs):
    end, index = append_zeros(logs / AUDIT), logs / "audit" / layout.segment_index(0, 0)
    index.write_bytes((3).to_bytes(8) + end.to_bytes(8))
    assert start(logs) == []
    assert index.read_bytes()[:16] == bytes(16)


@pytest.mark.parametrize(
    ("path", "first", "stop"),
    [(EVENT_INDEX, 32, 96), (EVENT_INDEX, 0, 64), (EVENT_KEYS, 0, 14)],
)
def test_zeros_in_the_index_of_aggregates_are_no_loss(logs, path, first, stop):
    data = (logs / path).read_bytes()
    (logs / path).write_bytes(data[:first] + bytes(stop - first) + data[stop:])
    assert run(["verdict", str(logs)]) == 0
    assert "damaged_bytes" not in kinds(verdict_document(logs))
    with BlockingRuntime.start(logs) as runtime:
        assert not count_losses(runtime.plan)
        carts = runtime.storage.aggregates("carts", 0)
        assert (carts.version(b"cart"), carts.snapshot(b"cart")) == (3, (3, b"3 teas"))


def test_an_event_index_that_is_longer_than_its_log_is_still_a_loss(logs):
    append_zeros(logs / EVENT_INDEX, 32)
    assert start(logs) == ["stream_index_diverges_from_log"]


def test_a_tail_of_many_gigabytes_is_damage_without_being_read():
    def read(_length, _position):
        pytest.fail("the tail was read")

    assert find_unwritten_blocks(read, 100, 1 << 35) is None
