"""Records that the broker pushes: a recorded session judges the bytes, a real broker the rest."""

import asyncio
import signal
from pathlib import Path
from typing import NamedTuple

import pytest
from support.broker_process import BrokerProcess
from support.transports import Transport
from wire.sessions import session_steps

from client.help import run
from cursus.client import (
    BrokerFailed,
    Client,
    Consumer,
    CursusError,
    Fenced,
    InvalidRequest,
    NotFound,
    Producer,
)
from cursus.client.consumer.fetcher import StreamSource

RECORDED = session_steps("transcripts/stream.jsonl")


#: The offsets and values that the recorded broker pushes.
RECORDS = [(0, "hello world"), (1, "x"), (2, "x"), (3, "x"), (4, "x"), (5, "in txn"), (6, "in txn")]
KEEP_ALIVE = None


class ReplayedStream(NamedTuple):
    pages: list[list[tuple[int, str]] | None]  # the records of each frame, or KEEP_ALIVE
    error: CursusError | None
    requests_match_recording: bool


async def replay_stream(connection: str) -> ReplayedStream:
    """Read a stream from a server that sends the recorded responses of ``connection``."""
    session = [step for step in RECORDED if step["conn"] == connection]
    frames = sum(len(step["replies_hex"]) for step in session[1:])
    sent_as_recorded: list[bool] = []
    serving: list[asyncio.Task[None]] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving.append(asyncio.current_task())  # type: ignore[arg-type]
        for step in session:
            wanted = bytes.fromhex(step["send_hex"])
            sent_as_recorded.append(await reader.readexactly(len(wanted)) == wanted)
            writer.writelines(map(bytes.fromhex, step["replies_hex"]))
        await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    client = Client(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
    request_fields = dict(session[1]["request"]["fields"])
    stream, offset, pages = StreamSource(client, request_fields), 0, []
    try:
        for _ in range(frames):
            page = await stream.read_page(offset, asyncio.get_running_loop().time() + 60)
            if page is None:
                pages.append(KEEP_ALIVE)
                continue
            pages.append([(record.offset, record.value.decode()) for record in page.records()])
            if page.next_offset is not None:
                offset = page.next_offset
        error = None
    except CursusError as caught:
        error = caught
    await stream.close()
    await client.close()
    server.close()
    await asyncio.wait(serving)
    return ReplayedStream(pages, error, all(sent_as_recorded))


def test_stream_delivers_records_and_a_keep_alive_until_another_replaces_it() -> None:
    async def main() -> None:
        stream = await replay_stream("a")
        assert stream.pages == [RECORDS, KEEP_ALIVE]
        assert isinstance(stream.error, Fenced)
        assert (stream.error.code, stream.error.fields["offset"]) == ("replaced", "7")
        assert stream.requests_match_recording

    run(main())


def test_stream_with_one_record_per_frame_gives_one_page_per_record() -> None:
    async def main() -> None:
        stream = await replay_stream("s8")
        assert stream.pages == [[record] for record in RECORDS]
        assert stream.error is None
        assert stream.requests_match_recording

    run(main())


@pytest.mark.parametrize(
    ("connection", "kind", "code"),
    [("s5", InvalidRequest, "invalid_stream_syntax"), ("s6", BrokerFailed, "command_failed")],
)
def test_rejected_stream_raises_the_error_code_of_the_broker(
    connection: str, kind: type[CursusError], code: str
) -> None:
    async def main() -> None:
        stream = await replay_stream(connection)
        assert stream.pages == []
        assert isinstance(stream.error, kind)
        assert stream.error.code == code

    run(main())


@pytest.mark.slow
def test_pushed_records_arrive_over_a_restart_and_are_committed(
    tmp_path: Path, transport: Transport
) -> None:
    async def main() -> None:
        async with Client(broker.address, tls=broker.tls) as client, Producer(client) as producer:
            await client.create_topic("t", 2)
            async with Consumer(client, "t", group="g", push=True, heartbeat=60) as consumer:
                values = []
                for n in range(40):
                    if n == 20:
                        await asyncio.to_thread(broker.kill, signal.SIGTERM)
                        await asyncio.to_thread(broker.start)
                    await producer.send("t", str(n), partition=n % 2)
                    values.append(int((await consumer.get(60)).value))
                assert values == list(range(40))
            assert [await client.committed("g", "t", part) for part in (0, 1)] == [20, 20]

    with BrokerProcess(tmp_path / "logs", transport=transport) as broker:
        run(main())


@pytest.mark.slow
def test_a_slow_reader_of_a_stream_holds_little_and_misses_nothing(served: BrokerProcess) -> None:
    """What is not taken stays at the broker, which ends the stream after a while."""

    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            await client.create_topic("t", 1)
            async with Producer(client) as producer:
                for n in range(300):
                    await producer.put("t", str(n).ljust(100_000))
            async with Consumer(client, "t", push=True) as consumer:
                first = await consumer.get(60)
                await asyncio.sleep(0.2)
                assert sum(len(link._buffered_frames) for link in client._open_connections) <= 2
                for link in client._open_connections:
                    if link._buffered_frames:
                        link.abort()  # as after the deadline of the broker
                records = [first, *[await consumer.get(60) for _ in range(299)]]
                assert [int(record.value) for record in records] == list(range(300))

    run(main())


def test_a_stream_ends_with_its_topic(served: BrokerProcess) -> None:
    """Offsets count from 0 again after a truncation, so nobody may read on without a word."""

    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            with pytest.raises(ValueError, match="has no end"):
                Consumer(client, "t", push=True, until="end")
            async with Consumer(client, "t", push=True) as consumer:
                await producer.send("t", "x")
                assert (await consumer.get(60)).offset == 0
                await client.truncate_topic("t", (await client.topic("t")).revision)
                with pytest.raises(NotFound, match="deleted or truncated"):
                    await consumer.get(60)

    run(main())
