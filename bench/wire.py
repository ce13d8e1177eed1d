"""Measure how fast the protocol code encodes and decodes batches, and handles small requests.

The time for a batch is compared with the time to copy its bytes and compute their CRC32C. If all
records have the same size, the expected time is 10 times as long. For records of random sizes,
receiving a batch is expected to take 45 times as long, and sending a batch 60 times as long. The
goals are upper limits.
"""

import random
import statistics
import time
from collections.abc import Callable
from typing import Any, Final

from bench import yardstick
from bench.harness import Benchmark, Figures, Goal, Scale, in_turns, ratio
from cursus.formats.segment.frames import find_complete_frames
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.columnar.stored_frames import (
    convert_batch_to_frames,
    decode_frames_to_columns,
    encode_columns_as_batch,
)
from cursus.wire.command import CommandPayload
from cursus.wire.compression import Compression
from cursus.wire.connection import ClientConnection, Request, ServerConnection
from cursus.wire.frame import Command, Kind, Status, decode_frame, encode_frame
from cursus.wire.record import WireRecord

RECORDS: Final = 1000
SIZE: Final = 200
TOPIC: Final = b"orders"
ROUNDS: Final = 200


def benchmarks() -> list[Benchmark]:
    """The benchmarks of the protocol."""
    return [
        Benchmark(
            "wire batch of one shape",
            lambda scale: batch(scale, even=True),
            (Goal("in_to_yardstick", at_most=20), Goal("out_to_yardstick", at_most=20)),
        ),
        Benchmark(
            "wire batch of random sizes",
            lambda scale: batch(scale, even=False),
            (Goal("in_to_yardstick", at_most=60), Goal("out_to_yardstick", at_most=80)),
        ),
        Benchmark("wire request", request),
    ]


def _records(even: bool) -> list[WireRecord]:
    """Records with payloads of 200 bytes if ``even`` is true, otherwise of 0 to 400 bytes."""
    chance = random.Random(1)
    return [
        WireRecord(
            TOPIC,
            payload=chance.randbytes(SIZE if even else chance.randrange(2 * SIZE + 1)),
            producer_id=b"py-7f1a2fea9510",
            sequence=number + 1,
            epoch=1,
            key=b"customer-%03d" % number if even else b"customer-%d" % chance.randrange(2000),
        )
        for number in range(RECORDS)
    ]


def batch(scale: Scale, even: bool) -> Figures:
    """Convert a publish request to stored records, and stored records to a fetch response."""
    payload = encode_batch(Batch(BatchHead(TOPIC), _records(even)))
    sent = b"".join(encode_frame(Kind.REQUEST, Command.PUBLISH, Status.NONE, 1, payload))
    stored = convert_batch_to_frames(payload).frames.data.tobytes()
    head = BatchHead(TOPIC)
    room = memoryview(bytearray(len(payload)))

    def arrives() -> None:
        _, data = decode_frame(sent, Compression.NONE)
        convert_batch_to_frames(data).frames.assign_offsets(7)

    def leaves() -> None:
        data = encode_columns_as_batch(
            head, [decode_frames_to_columns(find_complete_frames(stored))]
        )
        encode_frame(Kind.RESPONSE, Command.CONSUME, Status.OK, 1, data)

    spent = in_turns(
        scale.runs * (1 if scale.quick else ROUNDS),
        yardstick=lambda: yardstick.copy_and_checksum(payload, room),
        arrives=arrives,
        leaves=leaves,
    )
    return {
        "yardstick_us": statistics.median(spent["yardstick"]) * 1e6,
        "in_to_yardstick": ratio(spent, "arrives", "yardstick"),
        "out_to_yardstick": ratio(spent, "leaves", "yardstick"),
    }


def request(scale: Scale) -> Figures:
    """Measure the processor time for decoding a small publish request and encoding its response."""
    server, client = ServerConnection(), ClientConnection()
    _receive(client, _receive(server, client.open())[0].reply)
    fields = {"topic": "orders", "producerId": "p1", "acks": "1", "message": "m" * 100}
    frame = b"".join(client.request(Command.PUBLISH, CommandPayload(fields))[1])

    def answer() -> None:
        event = _receive(server, frame)[-1]
        assert isinstance(event, Request)
        server.reply(event, b'{"status":"OK","last_offset":42,"seq_start":1,"seq_end":1}')

    rounds = 10 if scale.quick else 5000
    return {"request_us": min(_processor_time(answer, rounds) for _ in range(scale.runs)) * 1e6}


def _receive(connection: ServerConnection | ClientConnection, data: bytes) -> list[Any]:
    connection.get_buffer()[: len(data)] = data
    connection.buffer_updated(len(data))
    return list(iter(connection.next_event, None))


def _processor_time(work: Callable[[], None], rounds: int) -> float:
    begin = time.thread_time()
    for _ in range(rounds):
        work()
    return (time.thread_time() - begin) / rounds
