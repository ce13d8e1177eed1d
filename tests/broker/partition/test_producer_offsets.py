"""What a partition remembers of its producers, so that a retry gets its original offset."""

import pytest

from cursus.broker.partition.producer_state import Producers
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.storage.errors import WriteRefusedError
from cursus.wire.columnar.uniform_batch import BatchProducerInfo


def make_record(sequence, epoch=0):
    return Record(producer_id=b"p", epoch=epoch, sequence=sequence)


def make_batch(first, last, *, consecutive=True, producer=b"p"):
    return BatchProducerInfo(
        producers=frozenset({producer}),
        producer=producer,
        epoch=0,
        first_sequence=first,
        last_sequence=last,
        has_one_producer=True,
        is_consecutive=consecutive,
        transactional=False,
    )


@pytest.fixture
def producers():
    """Producer p wrote sequence 2 at offset 7 before the startup, which was at time 100."""
    return Producers("orders", lambda: 100, {"p": ProducerEntry(0, 2, 7)})


def test_offset_of_a_retry_depends_on_epoch_and_sequence(producers):
    assert [producers.offset_of(make_record(sequence)) for sequence in (1, 2)] == [None, 7]
    for offset, epoch, sequence in [(10, 0, 3), (11, 0, 4), (20, 0, 5), (21, 0, 7), (22, 1, 8)]:
        producers.track_records([make_record(sequence, epoch)], offset, idempotent=False)
    offsets = [producers.offset_of(make_record(sequence)) for sequence in range(2, 9)]
    assert offsets == [None, 10, 11, 20, None, 21, None]
    assert producers.offset_of(make_record(3, epoch=1)) is None


@pytest.mark.parametrize(("consecutive", "offset"), [(True, 11), (False, None)])
def test_offsets_inside_a_batch_need_consecutive_sequences(producers, consecutive, offset):
    producers.track_batch(make_batch(3, 5, consecutive=consecutive), 10, 3, idempotent=False)
    assert producers.offset_of(make_record(4)) == offset
    assert producers.state == {"p": ProducerEntry(0, 5, 12)}


@pytest.mark.parametrize(
    ("batch", "idempotent", "whole"),
    [
        (make_batch(3, 5), True, True),
        (make_batch(3, 5, consecutive=False), True, False),
        (make_batch(2, 5), True, False),
        (make_batch(2, 5, consecutive=False), False, True),
        (make_batch(0, 0, consecutive=False, producer=b""), True, True),
    ],
)
def test_a_batch_is_appended_whole_only_without_duplicates(producers, batch, idempotent, whole):
    flags = {"topic_idempotent": idempotent, "request_idempotent": False}
    assert producers.can_append_batch(batch, **flags) is whole


def test_a_batch_after_a_sequence_gap_is_refused(producers):
    with pytest.raises(WriteRefusedError, match="expected 3, got 4"):
        producers.can_append_batch(make_batch(4, 5), topic_idempotent=True, request_idempotent=True)


@pytest.mark.parametrize(
    ("sequence", "hwm", "changed", "offset"),
    [(3, 8, False, 7), (3, 9, True, 8), (2, 9, False, 7), (1, 9, False, 7)],
)
def test_the_checkpoint_takes_only_higher_durable_sequences(
    producers, sequence, hwm, changed, offset
):
    producers.track_records([make_record(sequence)], 8, idempotent=False)
    assert producers.on_durable(hwm) is changed
    assert producers.checkpoint_entries()["p"].offset == offset


@pytest.mark.parametrize(("end", "names"), [(7, []), (8, ["p"])])
def test_an_unlisted_producer_is_saved_before_its_record_is_removed(end, names):
    producers = Producers("orders", lambda: 0, {"p": ProducerEntry(0, 2, 7)}, unlisted=["p"])
    producers.include_unlisted_below(end)
    assert list(producers.checkpoint_entries()) == names


def test_the_startup_counts_as_activity_of_a_producer(producers):
    assert (producers.inactive_since(100), producers.inactive_since(101)) == (set(), {"p"})
