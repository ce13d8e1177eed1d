"""The startup check and the engine on a log in which a rebuild has given up offsets."""

import pytest
from msgspec import structs
from support.four_segments import COMPACT, fetch_page, fill, locate, start
from support.given_up_offsets import FAR, give_up, jump_from
from support.store_help import plan_of

from cursus.formats.metadata.checkpoints import ProducerEntry, encode_producers
from cursus.formats.record import Record
from cursus.formats.segment.loss_record import Loss, create_records
from cursus.storage.errors import WriteRefusedError

SHORT = [Loss(8, 11, "damaged"), Loss(12, 12, "doubtful")]
KEPT = [*range(8), *range(13, 40)]
LOST = (*SHORT, Loss(40, FAR - 1, "unknown_end"))


def prepare(path, **topic):
    with start(path) as runtime:
        fill(runtime.storage, **topic)
    give_up(path, "t", SHORT, jump_from(40))


def list_codes(path):
    return {it.code for it in plan_of(path).findings if it.severity != "info"}


def test_loss_records_are_neither_records_nor_transactions(tmp_path):
    prepare(tmp_path)
    with start(tmp_path) as runtime:
        plan, storage = runtime.plan, runtime.storage
        assert (plan.verdict, plan.transaction_epochs) == ("starts_clean", {})
        assert plan.partitions["t", 0].log.lost_offsets == LOST
        assert not plan.partitions["t", 0].has_markers
        assert not storage.producers("t", 0).state
        assert storage.publish("t", 0, [Record()]) == range(FAR, FAR + 1)
        log = storage.partition("t", 0)
        assert [it.offset for it in log.records()] == [*KEPT, FAR]
        assert [it.offset for it in log.read(8, max_records=1)] == [13]
        assert fetch_page(storage, 0, committed=True) == (36, FAR + 1)
        pages = [fetch_page(storage, offset, committed=False) for offset in (0, 8, 40, 5000)]
        assert pages == [(8, 8), (27, 40), (1, FAR + 1), (1, FAR + 1)]
        [forged] = create_records(Loss(FAR + 1, FAR + 1, "missing"), "t", 0)
        for append in (log.append_batch, lambda it: storage.publish("t", 0, it)):
            with pytest.raises(WriteRefusedError, match="only a rebuild"):
                append([structs.replace(forged, producer_id=b"other")])


def test_the_marker_of_a_long_loss_excuses_nothing_else(tmp_path):
    prepare(tmp_path)
    checkpoint = tmp_path / "t" / "partition_0.producers"
    checkpoint.write_bytes(encode_producers({"p": ProducerEntry(0, 5)}))
    assert list_codes(tmp_path) == {"producer_checkpoint_ahead_of_log"}
    checkpoint.unlink()
    for path in (tmp_path / "t").glob(f"{locate(tmp_path, FAR - 1).stem}.*"):
        path.unlink()
    assert list_codes(tmp_path) == {"segment_offsets_gap"}


def test_compaction_keeps_loss_records(tmp_path):
    prepare(tmp_path, make_key=lambda _: b"key", **COMPACT)
    with start(tmp_path) as runtime:
        assert runtime.storage.compact("t", 0).records_removed == 34
        runtime.storage.run(runtime.storage.partition("t", 0).inner.remove_empty_segments())
    log = plan_of(tmp_path).partitions["t", 0].log
    assert (log.lost_offsets, log.was_compacted, list_codes(tmp_path)) == (LOST, True, set())


def test_an_event_topic_goes_on_after_a_long_loss(tmp_path):
    with start(tmp_path) as runtime:
        fill(runtime.storage, version=1, event_sourcing=True)
    give_up(tmp_path, "t", jump=jump_from(40))
    with start(tmp_path) as runtime:
        runtime.storage.append_event("t", 0, Record(key=b"39", aggregate_version=2))
        assert runtime.storage.aggregates("t", 0).offsets(b"39", 1) == [39, FAR]
    assert list_codes(tmp_path) == set()
