"""Whole batches to record frames and back: columns must do what single records do."""

import random
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cursus.catalogue.findings import FormatError
from cursus.formats.record import MAX_TEXT, Record, decode, encode_frame
from cursus.formats.segment.frames import find_complete_frames
from cursus.wire.batch import Batch, BatchHead, decode_batch, encode_batch
from cursus.wire.columnar import stored_frames
from cursus.wire.columnar.records import read_records
from cursus.wire.columnar.stored_frames import (
    convert_batch_to_frames,
    decode_frames_to_columns,
    encode_columns_as_batch,
)
from cursus.wire.columnar.uniform_batch import BatchProducerInfo
from cursus.wire.errors import WireError
from cursus.wire.record import WireRecord, from_stored, to_stored
from wire.strategies import batches


def outcome(function: Any, data: bytes) -> Any:
    """The frames that a function gives, or the code and place of its error."""
    try:
        found = function(data)
    except (WireError, FormatError) as error:
        return type(error), error.code, error.position
    assert found.frames.start[-1] == len(found.frames.data)
    assert found.producer_info == summarize_producers(decode_batch(data).records)
    return found.head, found.frames.data.tobytes(), found.frames.start.tolist()


def summarize_producers(records: Sequence[WireRecord]) -> BatchProducerInfo:
    """What the records of a batch say of their producers, one record after the other."""
    if not records:
        return BatchProducerInfo(frozenset(), b"", 0, 0, 0, False, False, False)
    first, last = records[0], records[-1]
    return BatchProducerInfo(
        producers=frozenset(record.producer_id for record in records),
        producer=last.producer_id,
        epoch=last.epoch,
        first_sequence=first.sequence,
        last_sequence=last.sequence,
        has_one_producer=len({(record.producer_id, record.epoch) for record in records}) == 1,
        is_consecutive=all(b.sequence == a.sequence + 1 for a, b in pairwise(records)),
        transactional=any(
            r.transactional_id or r.transaction_state or r.transaction_marker or r.control_type
            for r in records
        ),
    )


def encode_fetch_response(head: BatchHead, *runs: bytes) -> bytes:
    """The batch that carries the frames of each run."""
    return bytes(
        encode_columns_as_batch(
            head, [decode_frames_to_columns(find_complete_frames(run)) for run in runs]
        )
    )


@pytest.mark.slow
@given(batches(lowest_epoch=-1))
@settings(max_examples=60, deadline=None)
def test_a_batch_becomes_the_frames_of_its_records(batch: Batch) -> None:
    data = encode_batch(batch)
    wanted = outcome(stored_frames.convert_record_by_record, data)
    assert outcome(convert_batch_to_frames, data) == wanted
    if wanted[0] == FormatError:
        assert wanted[1] == "encode_epoch_negative"
    else:
        assert wanted[1] == b"".join(encode_frame(to_stored(r, 0)) for r in batch.records)


@pytest.mark.slow
@given(batches(min_size=1))
@settings(max_examples=60, deadline=None)
def test_good_records_take_the_columnar_path(batch: Batch) -> None:
    """Otherwise the comparisons of this module would compare a function with itself."""
    data = encode_batch(batch)
    position = len(data) - sum(4 + len(part) for part in parts_of(batch))
    assert read_records(data, position, len(batch.records), batch.head) is not None


def parts_of(batch: Batch) -> list[bytes]:
    empty = encode_batch(Batch(batch.head, []))
    return [encode_batch(Batch(batch.head, [record]))[len(empty) + 4 :] for record in batch.records]


@pytest.mark.slow
@given(batches(min_size=1), st.integers(0, 2**64 - 50))
@settings(max_examples=60, deadline=None)
def test_frames_are_numbered_and_become_a_batch_again(batch: Batch, first: int) -> None:
    frames = convert_batch_to_frames(encode_batch(batch)).frames
    frames.assign_offsets(first)
    raw = frames.data.tobytes()
    stored = [to_stored(record, first + n) for n, record in enumerate(batch.records)]
    assert raw == b"".join(map(encode_frame, stored))
    wanted = Batch(BatchHead(b"pattern*", 7), [from_stored(record) for record in stored])
    assert encode_fetch_response(wanted.head, raw) == encode_batch(wanted)


def some_batches() -> list[bytes]:
    """Batches of every shape: plain records, all fields, and both mixed."""
    plain = [WireRecord(payload=b"x" * n, producer_id=b"p", sequence=n, key=b"k") for n in range(9)]
    full = WireRecord(
        payload=b"x",
        timestamp=1,
        epoch=1,
        event_type=b"e",
        schema_version=1,
        aggregate_version=1,
        metadata=b"{}",
        transactional_id=b"t",
        transaction_state=b"open",
        transaction_marker=b"abort",
        control_type=b"transaction",
        control_version=2,
        control_coordinator_epoch=3,
        control_key=b"",
        control_value=b"v",
    )
    head = BatchHead(b"orders", 3)
    even = [WireRecord(payload=b"%d" % n, producer_id=b"p", sequence=n, key=b"k") for n in range(9)]
    lists = (plain, plain[:1] * 9, even, [full] * 4, [*plain, full, WireRecord()])
    return [encode_batch(Batch(head, records)) for records in lists]


@pytest.mark.slow
def test_damaged_batches_fail_alike() -> None:
    """Seeded, so that a failure repeats."""
    chance, good, codes = random.Random(31), some_batches(), set()
    for _ in range(6000):
        data = bytearray(chance.choice(good))
        for _ in range(chance.randint(1, 3)):
            at = chance.randrange(len(data))
            data[at] = chance.choice([0, 1, 2, 127, 128, 255, data[at] ^ 1 << chance.randrange(8)])
        if chance.random() < 0.1:
            del data[chance.randrange(len(data)) :]
        wanted = outcome(stored_frames.convert_record_by_record, bytes(data))
        assert outcome(convert_batch_to_frames, bytes(data)) == wanted
        codes.add(wanted[1] if isinstance(wanted[0], type) else "")
    assert len(codes) > 12, sorted(codes)


def test_frames_of_several_places_become_one_batch() -> None:
    """A fetch leaves out what a consumer may not see, and a pattern joins topics."""
    kinds = [
        Record(b"orders", 1, 5, b"p", 1, 0, b"plain", key=b"k"),
        Record(b"orders", 1, 7, payload=b"event", event_type=b"Opened", schema_version=1),
        Record(b"bills", 0, 0, payload=b"plain"),
    ]
    runs = [encode_frame(record) * 2 for record in kinds]
    head = BatchHead(b"*", 0)
    found = decode_batch(encode_fetch_response(head, *runs))
    assert [(r.offset, r.payload, r.topic) for r in found.records] == [
        (record.offset, record.payload, b"*") for record in kinds for _ in range(2)
    ]
    assert found.head.first_sequence == 1
    assert decode_batch(encode_fetch_response(head)).records == []


def test_a_consumer_gets_the_rows_that_it_may_see() -> None:
    records = [Record(b"orders", 1, n, payload=b"x" * n) for n in range(9)]
    columns = decode_frames_to_columns(find_complete_frames(b"".join(map(encode_frame, records))))
    visible = columns.offset % np.uint64(3) != 0
    found = decode_batch(
        bytes(encode_columns_as_batch(BatchHead(b"orders", 1), [columns.rows(visible)]))
    )
    assert [record.offset for record in found.records] == [1, 2, 4, 5, 7, 8]
    assert [len(record.payload) for record in found.records] == [1, 2, 4, 5, 7, 8]


def test_frames_that_were_read_in_part_end_with_the_last_complete_one() -> None:
    one, other = encode_frame(Record(payload=b"a")), encode_frame(Record(payload=b"other"))
    for frames, count in ((one * 3, 3), (one + other + one, 3)):
        for cut in range(1, len(one)):
            found = find_complete_frames(frames[:-cut])
            assert (len(found), found.start[-1]) == (count - 1, len(frames) - len(one))
    assert len(find_complete_frames(b"")) == 0


def test_a_damaged_frame_is_never_sent() -> None:
    good = encode_frame(Record(b"orders", 1, payload=b"a"))
    bad = bytearray(good * 2)
    bad[len(good) + 4] ^= 1
    with pytest.raises(FormatError) as caught:
        decode_frames_to_columns(find_complete_frames(bytes(bad)))
    assert caught.value.code == "unsupported_record_format"
    bad = bytearray(good * 2)
    bad[4] ^= 1
    with pytest.raises(FormatError):
        decode_frames_to_columns(find_complete_frames(bytes(bad)))


def test_a_record_that_no_segment_can_hold_is_refused() -> None:
    head = BatchHead(b"orders", 1)
    for record in (
        WireRecord(key=bytes(MAX_TEXT + 1)),
        WireRecord(epoch=-1),
        WireRecord(producer_id=bytes(MAX_TEXT + 1)),
    ):
        with pytest.raises(FormatError):
            convert_batch_to_frames(encode_batch(Batch(head, [record] * 40)))
    longest = convert_batch_to_frames(
        encode_batch(Batch(head, [WireRecord(key=bytes(MAX_TEXT))] * 2))
    )
    assert (
        len(decode(longest.frames.data.tobytes(), 4, int(longest.frames.start[1])).key) == MAX_TEXT
    )


def test_a_length_that_lies_costs_nothing() -> None:
    """100,000 records in a payload that has room for none."""
    data = bytearray(encode_batch(Batch(BatchHead(b"orders", 1), [])))
    data[-4:] = (100_000).to_bytes(4, "big")
    with pytest.raises(WireError) as caught:
        convert_batch_to_frames(bytes(data))
    assert (caught.value.code, caught.value.position) == ("truncated", len(data))
