"""The state machine against recorded sessions, and against whatever may arrive."""

import asyncio
import random
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cursus.wire.batch import decode_batch
from cursus.wire.command import CommandPayload
from cursus.wire.compression import Compression
from cursus.wire.connection import (
    Announced,
    ClientConnection,
    Ended,
    Negotiated,
    Reply,
    Request,
    ServerConnection,
    State,
    Violation,
)
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.errors import VIOLATIONS
from cursus.wire.frame import MAX_PAYLOAD_BYTES, Command, Kind, Status, decode_frame, encode_frame
from cursus.wire.negotiation import Offer
from wire.sessions import receive, receive_all, session_files, session_steps
from wire.vectors import GOLDEN

CLIENT = (GOLDEN / "session_basic.client.bin").read_bytes()
SERVER = (GOLDEN / "session_basic.server.bin").read_bytes()


#: Commands that end a connection although they follow the protocol.
CLOSED_AFTER_THE_REPLY = {
    Command.JOIN_CLUSTER,
    Command.LEAVE_CLUSTER,
    Command.HEARTBEAT_CLUSTER,
    Command.STREAM,
}


def joined(pieces: tuple[bytes, bytes | memoryview]) -> bytes:
    return b"".join(pieces)


def requests_of(events: list[Any]) -> list[Request]:
    return [event for event in events if isinstance(event, Request)]


def test_the_basic_session_is_made_again_by_both_sides() -> None:
    server, client = ServerConnection(), ClientConnection()
    received = receive_all(server, [CLIENT])
    assert isinstance(received[0], Negotiated)
    assert isinstance(received[-1], Ended)
    requests = requests_of(received)
    assert [request.request_id for request in requests] == [1, 2, 3, 4, 5, 6, 7]

    sent = client.open()
    first = len(received[0].reply)
    assert receive(client, SERVER[:first]) == [Negotiated(Compression.NONE)]
    for request in requests:
        number, pieces = client.request(request.command, request.payload)
        assert number == request.request_id
        sent += joined(pieces)
    assert sent == CLIENT

    replies = receive_all(client, [SERVER[first:]])
    assert isinstance(replies.pop(), Ended)
    assert [reply.request_id for reply in replies] == [1, 2, 4, 5, 6, 7], "acks 0 is silent"
    by_id = {request.request_id: request for request in requests}
    answers = [joined(server.reply(by_id[reply.request_id], reply.payload)) for reply in replies]
    assert received[0].reply + b"".join(answers) == SERVER


@pytest.mark.parametrize("name", list(session_files()))
def test_recorded_sessions_are_decoded_and_encoded_again(name: str) -> None:
    """All bytes are fixed, but for those that a compressor made."""
    servers: dict[str, ServerConnection] = {}
    clients: dict[str, ClientConnection] = {}
    last: dict[str, Command] = {}
    checked = 0
    for step in session_steps(name):
        label = step["conn"]
        if step.get("connect"):
            servers[label], clients[label] = ServerConnection(), ClientConnection()
        server, client = servers[label], clients[label]
        for part in ("", "then_"):
            data = bytes.fromhex(step.get(f"{part}send_hex", ""))
            events = receive(server, data)
            replies = [bytes.fromhex(reply) for reply in step.get(f"{part}replies_hex", [])]
            if any(isinstance(event, Violation) for event in events):
                assert step["then"] == "closed"
                assert not replies
                continue
            if events and isinstance(events[0], Negotiated):
                client = clients[label] = ClientConnection(Offer((events[0].compression,)))
                assert [events[0].reply] == replies
                receive(client, events[0].reply)
                continue
            for request in requests_of(events):
                _, pieces = client.request(request.command, request.payload, request.request_id)
                if server.compression == Compression.NONE:
                    assert joined(pieces) in data
                if "replies_hex" not in step:  # any success will do
                    replies.append(joined(server.reply(request, b"OK")))
                last[label] = request.command
                checked += 1
            for reply in replies:
                checked += check_reply(server, client, reply)
        if step.get("then") == "closed" and server.state is not State.FAILED:
            # Closed by a rule of a command, not by one of the protocol.
            assert last[label] in CLOSED_AFTER_THE_REPLY
    assert checked > 5


def check_reply(server: ServerConnection, client: ClientConnection, data: bytes) -> int:
    (event,) = receive(client, data)
    assert isinstance(event, Reply)
    request = Request(event.request_id, event.command, b"")
    if event.status == Status.STREAM_END:
        assert isinstance(event.payload, bytes)
        again = joined(server.end_stream(request, event.payload))
    else:
        again = joined(server.reply(request, event.payload))
    if server.compression == Compression.NONE:
        assert again == data
    assert decode_frame(again, server.compression) == (
        decode_frame(again, server.compression)[0],
        decode_frame(data, server.compression)[1],
    )
    if isinstance(event.payload, bytes) and event.payload.startswith(b"CBV2"):
        decode_batch(event.payload)
    return 1


def session(compression: Compression, payloads: list[bytes]) -> bytes:
    """What a client sends that publishes single records with these messages."""
    client = ClientConnection(Offer((compression,)))
    sent = client.open()
    receive(client, receive(ServerConnection(), sent)[0].reply)
    for payload in payloads:
        fields = {"topic": "orders", "message": payload.decode("latin-1")}
        sent += joined(client.request(Command.PUBLISH, CommandPayload(fields))[1])
    return sent


def cut(data: bytes, places: list[int]) -> list[bytes]:
    borders = [0, *sorted(place % (len(data) + 1) for place in places), len(data)]
    return [data[a:b] for a, b in pairwise(borders)]


def comparable(events: list[Any]) -> list[Any]:
    return [
        (event.error.code, event.error.position) if isinstance(event, Violation) else event
        for event in events
    ]


@pytest.mark.slow
@given(
    st.sampled_from(list(Compression)),
    st.lists(st.binary(max_size=9000), max_size=4),
    st.lists(st.integers(0, 2**20), max_size=12),
    st.lists(st.tuples(st.integers(0, 2**20), st.integers(0, 255)), max_size=2),
)
@settings(max_examples=200, deadline=None)
def test_the_same_bytes_give_the_same_events_wherever_they_are_cut(
    compression: Compression,
    payloads: list[bytes],
    places: list[int],
    damage: list[tuple[int, int]],
) -> None:
    data = bytearray(session(compression, payloads))
    for at, value in damage:
        data[at % len(data)] = value
    whole = receive_all(ServerConnection(), [bytes(data)])
    pieces = cut(bytes(data), places)
    assert comparable(receive_all(ServerConnection(), pieces)) == comparable(whole)


@given(st.binary(max_size=200))
@settings(max_examples=200, deadline=None)
def test_any_bytes_give_events_or_one_violation(data: bytes) -> None:
    for connection in (ServerConnection(), ClientConnection()):
        check_end(receive_all(connection, [data]), len(data))


def check_end(events: list[Any], size: int) -> None:
    *before, last = events
    assert not any(isinstance(event, Violation | Ended) for event in before)
    if isinstance(last, Violation):
        assert last.error.code in VIOLATIONS
        assert 0 <= last.error.position <= size
    else:
        assert isinstance(last, Ended)


@pytest.mark.slow
def test_twenty_thousand_damaged_sessions() -> None:
    """Seeded, so that a failure repeats."""
    chance = random.Random(20260917)
    sessions = [CLIENT, *(session(item, [b"x" * 300, b"y"]) for item in Compression)]
    found = set()
    for _ in range(20_000):
        data = bytearray(chance.choice(sessions))
        for _ in range(chance.randint(1, 4)):
            at = chance.randrange(len(data))
            if chance.random() < 0.1:
                del data[at : at + chance.randint(1, 40)]
                data += b"\0" * (not data)
            else:
                data[at] = chance.choice([0, 1, 255, data[at] ^ 1 << chance.randrange(8)])
        events = receive_all(ServerConnection(), [bytes(data)])
        check_end(events, len(data))
        found.add(events[-1].error.code if isinstance(events[-1], Violation) else "")
    assert len(found) > 15, sorted(found)


def test_nothing_is_allocated_before_the_request_is_admitted() -> None:
    server = ServerConnection()
    receive(server, ClientConnection().open())
    header, _ = encode_frame(Kind.REQUEST, Command.PUBLISH, Status.NONE, 1, b"")
    large = MAX_PAYLOAD_BYTES.to_bytes(4, "big")
    room = server.get_buffer()
    room[:32] = header[:20] + large + large + header[28:]
    server.buffer_updated(32)
    announced = server.next_event()
    assert isinstance(announced, Announced)
    assert announced.header.encoded_length == MAX_PAYLOAD_BYTES
    assert len(server.get_buffer()) < 5000
    assert server.next_event() is None, "the caller has admitted it by asking"
    assert len(server.get_buffer()) == MAX_PAYLOAD_BYTES


def test_a_violation_is_reported_once_and_never_left() -> None:
    server = ServerConnection()
    events = receive(server, b"GET / HTTP/1.1\r\nHost: localhost:9000\r\n\r\n")
    assert comparable(events) == [("bad_magic", 0)]
    assert receive(server, ClientConnection().open()) == []
    server.receive_eof()
    assert (server.state, server.next_event()) == (State.FAILED, None)


def test_requests_that_arrived_before_the_end_of_input_still_count() -> None:
    """A client may close its side as soon as it has sent everything."""
    server = ServerConnection()
    room = server.get_buffer()
    room[: len(CLIENT)] = CLIENT
    server.buffer_updated(len(CLIENT))
    server.receive_eof()
    events = list(iter(server.next_event, None))
    assert len(requests_of(events)) == 7
    assert isinstance(events[-1], Ended)


def test_an_accepted_stream_takes_the_connection_over() -> None:
    server, client = ServerConnection(), ClientConnection()
    receive(client, receive(server, client.open())[0].reply)
    fields = CommandPayload({"topic": "orders", "partition": "0", "group": "g"})
    (request,) = requests_of(receive(server, joined(client.request(Command.STREAM, fields)[1])))

    refused = receive(client, joined(server.reply(request, refusal("topic_not_found"))))
    assert [event.kind for event in refused] == [Kind.STREAM]
    assert isinstance(refused[0].payload, ErrorReply)
    assert (server.state, client.state) == (State.OPEN, State.OPEN)

    (request,) = requests_of(receive(server, joined(client.request(Command.STREAM, fields)[1])))
    late = joined(client.request(Command.LIST, CommandPayload())[1])
    for payload in (b"", b""):
        (event,) = receive(client, joined(server.reply(request, payload)))
        assert event.payload == payload
    assert receive(server, late * 200) == [], "pipelined requests are lost"
    with pytest.raises(RuntimeError):
        client.request(Command.LIST, CommandPayload())
    control = b"STREAM_CONTROL type=CLOSE reason=stopped offset=3"
    (event,) = receive(client, joined(server.end_stream(request, control)))
    assert (event.status, event.payload) == (Status.STREAM_END, control)
    assert (server.state, client.state) == (State.CLOSED, State.CLOSED)


def test_a_reply_out_of_order_is_a_violation() -> None:
    server, client = ServerConnection(), ClientConnection()
    receive(client, receive(server, client.open())[0].reply)
    sent = [joined(client.request(Command.LIST, CommandPayload())[1]) for _ in range(2)]
    first, second = requests_of(receive(server, b"".join(sent)))
    answers = [joined(server.reply(request, b"OK count=0 topics=")) for request in (second, first)]
    (event,) = receive(client, b"".join(answers))
    assert event.error.code == "unexpected_response"


class Echo(asyncio.BufferedProtocol):
    """A server as small as it can be: it answers every request with its payload's size."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.wire = ServerConnection()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self.wire.get_buffer()

    def buffer_updated(self, nbytes: int) -> None:
        self.wire.buffer_updated(nbytes)
        while event := self.wire.next_event():
            if isinstance(event, Negotiated):
                self.transport.write(event.reply)
            elif isinstance(event, Request):
                assert isinstance(event.payload, CommandPayload)
                size = str(len(event.payload.fields["message"])).encode()
                self.transport.writelines(self.wire.reply(event, b"OK size=" + size))
            elif isinstance(event, Violation):
                self.transport.abort()


@pytest.mark.parametrize("compression", Compression)
def test_it_serves_a_buffered_protocol(compression: Compression) -> None:
    async def run() -> list[Any]:
        server = await asyncio.get_running_loop().create_server(Echo, "127.0.0.1", 0)
        async with server:
            port = server.sockets[0].getsockname()[1]
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            client = ClientConnection(Offer((compression,)))
            writer.write(client.open())
            events: list[Any] = receive(client, await reader.read(1000))
            for size in (1, 5000, 3_000_000):
                fields = CommandPayload({"message": "m" * size})
                writer.writelines(client.request(Command.PUBLISH, fields)[1])
            while len(events) < 4:
                events += receive(client, await asyncio.wait_for(reader.read(1000), 30))
            writer.close()
            await writer.wait_closed()
            return events

    events = asyncio.run(run())
    assert [e.payload for e in events[1:]] == [b"OK size=1", b"OK size=5000", b"OK size=3000000"]
