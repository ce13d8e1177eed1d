"""What the startup concludes when a checkpoint and its log disagree."""

import json
from dataclasses import replace

import pytest
from support import interleaved_logs
from support.store_help import plan_of

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.formats.segment import compaction_marker
from cursus.replay.checks.producers import ProducerIndex


def write_log(log_dir, checkpoint):
    """Producers a, b and c have one record each, with epoch 1 and sequence 1, in two segments."""
    records = [
        Record(b"orders", offset=offset, producer_id=name, epoch=1, sequence=1)
        for offset, name in enumerate([b"a", b"b", b"c"])
    ]
    segments = interleaved_logs.write(log_dir, records, bases=(0, 1))
    (log_dir / "orders" / layout.producers_file_name(0)).write_text(json.dumps(checkpoint))
    return segments


def check_partition(log_dir):
    return plan_of(log_dir).partitions["orders", 0]


@pytest.mark.parametrize(
    ("epoch", "sequence", "missing", "findings"),
    [(1, 1, [], 0), (1, 3, [(1, 2), (1, 3)], 1), (2, 1, [(2, 1)], 1)],
)
def test_the_log_wins_over_a_producer_checkpoint(epoch, sequence, missing, findings, tmp_path):
    write_log(tmp_path, {"b": {"epoch": epoch, "seq": sequence}})
    producers = check_partition(tmp_path).producers
    assert producers.effective["b"] == ProducerEntry(1, 1, offset=1)
    assert len(producers.findings) == findings
    assert list(producers.list_missing_sequences("b")) == missing
    assert list(producers.list_missing_sequences("a")) == []
    assert list(replace(producers, checkpoint=None).list_missing_sequences("b")) == []


def test_a_checkpoint_is_not_compared_with_a_log_that_cannot_be_opened(tmp_path):
    write_log(tmp_path, {"b": {"epoch": 1, "seq": 3}})
    log = check_partition(tmp_path).log
    with LogDirectory.at(str(tmp_path)) as evidence:
        assert ProducerIndex("orders", 0).finish(evidence, log, openable=False).findings == ()


def test_an_unlisted_producer_is_forgotten_only_in_a_compacted_segment(tmp_path):
    closed, _ = write_log(tmp_path, {})
    size = closed.stat().st_size
    closed.with_name(layout.compaction_marker(closed.name, size)).write_bytes(
        compaction_marker.encode()
    )
    assert list(check_partition(tmp_path).producers.effective) == ["b", "c"]


def test_a_version_4_checkpoint_counts_only_for_offsets_in_the_log(tmp_path):
    entries = {f"at {offset}": {"epoch": 1, "seq": 1, "offset": offset} for offset in range(4)}
    closed, _ = write_log(tmp_path, {"version": 4, "covered_offset": 3, "producers": entries})
    closed.unlink()
    closed.with_name(layout.segment_index(0, 0)).unlink(missing_ok=True)
    assert list(check_partition(tmp_path).producers.effective) == ["at 1", "at 2", "b", "c"]


def test_a_torn_tail_below_the_high_watermark_counts_the_lost_records(tmp_path):
    _, active = write_log(tmp_path, {})
    active.write_bytes(active.read_bytes()[:10])
    [torn] = [it for it in plan_of(tmp_path).findings if it.lost]
    assert (torn.path, torn.lost.records, torn.lost.bytes) == (f"orders/{active.name}", 2, 10)
    assert torn.message.endswith("lost 2 records")
