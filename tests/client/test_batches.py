"""The encoders for few and for many records write the same bytes as the general one."""

from random import Random

import pytest

from cursus.client.batches import Numbering, Outgoing, encode
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.record import WireRecord


@pytest.mark.parametrize("count", [1, 2, 16, 127, 128, 300])
@pytest.mark.parametrize("keyed", [0, 0.5, 1])
def test_every_encoder_writes_the_same_batch(count, keyed):
    random = Random(count)
    records, expected = Outgoing(), []
    for number in range(count):
        value = random.randbytes(random.choice([0, 1, 300]))
        key = random.randbytes(3) if random.random() < keyed else b""
        records.values.append(value)
        records.add_optional_fields(key, None)
        expected.append(
            WireRecord(payload=value, key=key, producer_id=b"me", sequence=7 + number, epoch=2)
        )
    head = BatchHead(b"bills", 3, "all", idempotent=True)
    found = encode(records, head, Numbering("me", 2, 7))
    assert bytes(found) == encode_batch(Batch(head, expected))
