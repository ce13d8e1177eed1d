"""Records and batches for property tests."""

from hypothesis import strategies as st

from cursus.wire.batch import Batch, BatchHead
from cursus.wire.record import WireRecord

U64 = st.integers(0, 2**64 - 1)
I64 = st.integers(-(2**63), 2**63 - 1)
TEXT = st.binary(max_size=20)


def zero_or(strategy: st.SearchStrategy[int]) -> st.SearchStrategy[int]:
    """Zero half of the time, which means absent."""
    return st.just(0) | strategy


def records(topic: bytes, partition: int, lowest_epoch: int = 0) -> st.SearchStrategy[WireRecord]:
    """Records of one partition, with any of their fields."""
    return st.builds(
        WireRecord,
        topic=st.just(topic),
        partition=st.just(partition),
        offset=zero_or(U64),
        payload=st.binary(max_size=300),
        timestamp=zero_or(I64),
        producer_id=st.sampled_from([b"", b"p1", b"producer-2"]),
        sequence=zero_or(U64),
        epoch=zero_or(st.integers(lowest_epoch, 2**63 - 1)),
        key=st.just(b"") | TEXT,
        event_type=st.just(b"") | TEXT,
        schema_version=zero_or(st.integers(0, 2**32 - 1)),
        aggregate_version=zero_or(U64),
        metadata=st.just(b"") | TEXT,
        transactional_id=st.just(b"") | TEXT,
        transaction_state=st.sampled_from([b"", b"open", b"committed", b"aborted"]),
        transaction_marker=st.sampled_from([b"", b"commit", b"abort"]),
        control_type=st.sampled_from([b"", b"transaction"]),
        control_version=zero_or(st.integers(-(2**15), 2**15 - 1)),
        control_coordinator_epoch=zero_or(I64),
        control_key=st.none() | TEXT,
        control_value=st.none() | TEXT,
    )


@st.composite
def uniform_records(
    draw: st.DrawFn, topic: bytes, partition: int, min_size: int
) -> list[WireRecord]:
    """Records of one producer, whose payloads and keys have the same length."""
    payload, key = draw(st.integers(0, 100)), draw(st.integers(0, 9))
    record_strategy = st.builds(
        WireRecord,
        topic=st.just(topic),
        partition=st.just(partition),
        payload=st.binary(min_size=payload, max_size=payload),
        producer_id=st.just(draw(st.sampled_from([b"", b"p1"]))),
        sequence=st.integers(0, 9) if draw(st.booleans()) else st.just(0),
        key=st.binary(min_size=key, max_size=key),
    )
    return draw(st.lists(record_strategy, min_size=min_size, max_size=12))


@st.composite
def batches(draw: st.DrawFn, lowest_epoch: int = 0, min_size: int = 0) -> Batch:
    """Batches whose records are all different, or identical, uniform in size, or simple."""
    topic, partition = draw(st.binary(max_size=10)), draw(st.integers(0, 2**31 - 1))
    record_strategy = records(topic, partition, lowest_epoch)
    kind = draw(st.sampled_from(["any", "same", "simple", "uniform"]))
    if kind == "any":
        batch_records = draw(st.lists(record_strategy, min_size=min_size, max_size=5))
    elif kind == "same":
        batch_records = [draw(record_strategy)] * draw(st.integers(min_size, 40))
    elif kind == "uniform":
        batch_records = draw(uniform_records(topic, partition, min_size))
    else:
        simple_record = st.builds(
            WireRecord,
            topic=st.just(topic),
            partition=st.just(partition),
            payload=st.binary(max_size=300),
            producer_id=st.just(b"p1"),
            sequence=U64,
            key=TEXT,
        )
        batch_records = draw(st.lists(simple_record, min_size=min_size, max_size=12))
    head = draw(
        st.builds(
            BatchHead,
            topic=st.just(topic),
            partition=st.just(partition),
            acks=st.sampled_from(["", "0", "none", "1", "-1", "all"]),
            idempotent=st.booleans(),
            first_sequence=st.integers(1, 2**64 - 1),
            last_sequence=st.integers(1, 2**64 - 1),
        )
    )
    return Batch(head, batch_records)
