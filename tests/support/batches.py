"""Encode record batches for the server tests, which send them in publish requests."""

from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.record import WireRecord


def batch(*payloads: bytes, acks: str = "1", partition: int = 0) -> bytes:
    """Return an encoded batch for the topic ``orders``, with one record for each payload."""
    records = [WireRecord(payload=payload) for payload in payloads]
    return encode_batch(Batch(BatchHead(b"orders", partition, acks), records))
