"""The yardstick: simple code that decodes every field of every record in a segment.

Do not change this code. It uses no other code of the project, and its speed must stay the same.
Results from different machines and years can then be compared, because each result is a multiple of
the time that this code needs.

Like the plain scan of a segment, it reads 1 MiB at a time and collects batches of 4,096 records. It
does not check anything.
"""

import asyncio
import os
import struct

from fastcrc.crc32 import iscsi as crc32c

WINDOW = 1 << 20
BATCH = 4096

_U32 = struct.Struct(">I")
_U16 = struct.Struct(">H")
_PARTITION_OFFSET = struct.Struct(">IQ")
_SEQUENCE_EPOCH_PAYLOAD = struct.Struct(">QQI")
_SCHEMA_AGGREGATE = struct.Struct(">IQ")
_CONTROL = struct.Struct(">hq")


def walk(path: str) -> tuple[int, int]:
    """Decode every record of a segment. Return the record count and the sum of the offsets."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        size = os.fstat(descriptor).st_size
        count = total = position = start = 0
        buffer = b""
        batch = []
        while position < size:
            at = position - start
            if at + 4 > len(buffer):
                buffer, start, at = os.pread(descriptor, WINDOW, position), position, 0
            (length,) = _U32.unpack_from(buffer, at)
            if at + 4 + length > len(buffer):
                want = max(WINDOW, 4 + length)
                buffer, start, at = os.pread(descriptor, want, position), position, 0
            batch.append((position, length, decode(buffer, at + 4)))
            position += 4 + length
            if len(batch) == BATCH:
                count += len(batch)
                total += sum(item[2][2] for item in batch)
                batch = []
        count += len(batch)
        total += sum(item[2][2] for item in batch)
        return count, total
    finally:
        os.close(descriptor)


def decode(data: bytes, at: int) -> tuple:  # type: ignore[type-arg]
    """Return the twenty fields of the record that starts at position ``at``."""
    u16 = _U16.unpack_from
    (n,) = u16(data, at + 4)
    at += 6
    topic = data[at : at + n]
    at += n
    partition, offset = _PARTITION_OFFSET.unpack_from(data, at)
    at += 12
    (n,) = u16(data, at)
    at += 2
    producer_id = data[at : at + n]
    at += n
    sequence, epoch, n = _SEQUENCE_EPOCH_PAYLOAD.unpack_from(data, at)
    at += 20
    payload = data[at : at + n]
    at += n
    (n,) = u16(data, at)
    at += 2
    event_type = data[at : at + n]
    at += n
    schema_version, aggregate_version = _SCHEMA_AGGREGATE.unpack_from(data, at)
    at += 12
    (n,) = u16(data, at)
    at += 2
    metadata = data[at : at + n]
    at += n
    (n,) = u16(data, at)
    at += 2
    key = data[at : at + n]
    at += n
    (n,) = u16(data, at)
    at += 2
    transactional_id = data[at : at + n]
    at += n
    (n,) = u16(data, at)
    at += 2
    transaction_state = data[at : at + n]
    at += n
    (n,) = u16(data, at)
    at += 2
    transaction_marker = data[at : at + n]
    at += n
    (n,) = u16(data, at)
    at += 2
    control_type = data[at : at + n]
    at += n
    control_version, coordinator_epoch = _CONTROL.unpack_from(data, at)
    at += 10
    (n,) = u16(data, at)
    at += 2
    control_key = data[at : at + n]
    at += n
    (n,) = u16(data, at)
    at += 2
    control_value = data[at : at + n]
    return (
        topic,
        partition,
        offset,
        producer_id,
        sequence,
        epoch,
        payload,
        event_type,
        schema_version,
        aggregate_version,
        metadata,
        key,
        transactional_id,
        transaction_state,
        transaction_marker,
        control_type,
        control_version,
        coordinator_epoch,
        control_key,
        control_value,
    )


def copy_and_checksum(data: bytes, into: memoryview) -> int:
    """Copy bytes once, and compute their CRC32C. Every payload needs at least this work."""
    into[:] = data
    return crc32c(data)


class Echo(asyncio.Protocol):
    """A minimal server, which checks the payload of each frame and sends the frame back.

    If a frame is larger than 64 KiB, the server stores it and sends it as the response to all later
    frames.
    """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, which sends the responses."""
        self._transport = transport
        self._data = self._kept = b""

    def data_received(self, data: bytes) -> None:
        """Respond to every complete frame."""
        data = self._data + data
        while len(data) >= 32:
            size, _, checksum = struct.unpack_from(">III", data, 20)
            if len(data) < 32 + size:
                break
            frame, data = data[: 32 + size], data[32 + size :]
            if frame[6] > 2 and crc32c(frame[32:]) != checksum:
                self._transport.abort()  # type: ignore[attr-defined]
            if size > 1 << 16:
                self._kept = frame
            self._transport.write(self._kept or frame)  # type: ignore[attr-defined]
        self._data = data
