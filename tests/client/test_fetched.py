"""A page gives the same records by column as one record at a time."""

from random import Random

import pytest

from cursus.client import batches
from cursus.client.batches import FetchedPage, Record
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.record import WireRecord

TEXTS = [b"", b"a", b"a\0", b"Paid", "é".encode(), b"\xff", b"long" * 20]
CHOICES = {
    **dict.fromkeys(["payload", "key", "producer_id", "event_type", "metadata"], TEXTS),
    **dict.fromkeys(["sequence", "aggregate_version"], (0, 1, 2**64 - 1)),
    **dict.fromkeys(["epoch", "timestamp"], (0, -1, 2**63 - 1)),
    "schema_version": (0, 2**32 - 1),
    "transactional_id": TEXTS,
    "transaction_state": (b"", b"open", b"aborted"),
    "transaction_marker": (b"", b"commit"),
    "control_type": (b"", b"transaction"),
    "control_key": (None, b"", b"k"),
}


def decode_page(data, end):
    page = FetchedPage(data, "bills")
    attributes = (
        page.first_data_offset,
        page.first_offset,
        page.next_offset,
        page.last_fingerprint,
        page.ends_in_transaction,
    )
    return attributes, page.find_records_end(end), page.records(end)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_columns_give_the_page_of_single_records(seed, monkeypatch):
    random = Random(seed)
    for _ in range(40):
        names = random.sample(list(CHOICES), random.choice([1, 3, len(CHOICES) - 1]))
        used = {name: random.sample(CHOICES[name], random.randint(1, 2)) for name in names}
        records = [
            WireRecord(offset=2 * n, **{name: random.choice(it) for name, it in used.items()})
            for n in range(random.randint(1, 30))
        ]
        data = encode_batch(Batch(BatchHead(b"bills", 3), records))
        end = random.choice([None, 7])
        monkeypatch.setattr(batches, "_MIN_COLUMNAR_DECODE", 2**31)
        expected = decode_page(data, end)
        monkeypatch.setattr(batches, "_MIN_COLUMNAR_DECODE", 1)
        assert decode_page(data, end) == expected


def test_a_page_of_events_is_not_decoded_one_by_one(monkeypatch):
    monkeypatch.delattr(batches, "decode_batch")
    event = {"key": b"cart", "event_type": b"Paid", "schema_version": 2, "metadata": b"{}"}
    sent = [WireRecord(offset=n, payload=b"1", aggregate_version=n + 1, **event) for n in range(20)]
    found = FetchedPage(encode_batch(Batch(BatchHead(b"bills", 3), sent)), "bills").records()
    event["event_type"] = "Paid"
    assert found == [
        Record("bills", 3, n, b"1", aggregate_version=n + 1, **event) for n in range(20)
    ]
