"""Clients of the soak test that stall, trickle or do not read, and a monitor of the HTTP pages.

They use blocking sockets in threads. Their responses are checked on the event loop, which owns the
ledger.
"""

import asyncio
import http.client
import re
import socket
import time
from contextlib import closing

from server.running import RefusedError

from campaigns.simulation.ledger import check_invariant
from campaigns.soak.load import PATIENCE, Load
from cursus.client.network import responses
from cursus.wire.batch import decode_batch
from cursus.wire.command import CommandPayload
from cursus.wire.frame import Command

_END = re.compile(r'^cursus_partition_high_watermark\{(.*topic="events".*)\} (\S+)$', re.MULTILINE)


def _wait_for_the_end(connection: socket.socket, seconds: float) -> None:
    """Read until the broker closes the connection. Raises ``TimeoutError``."""
    connection.settimeout(seconds)
    try:
        while connection.recv(1 << 16):
            pass
    except TimeoutError:
        raise
    except OSError:
        pass  # a reset


class SlowClients:
    """Each public method is one visit. A visit that hesitates takes about ``seconds``."""

    def __init__(self, load: Load, seconds: float) -> None:
        self._load = load
        self._broker = load.broker
        self._seconds = seconds

    async def stall(self) -> None:
        """Stop in the TLS handshake, in a request or in an HTTP request."""
        place = self._load.rng.choice(["handshake", "request", "HTTP request"])
        # The broker may take a minute to end the connection. A short run has no time for this.
        stubborn = self._seconds >= 2 and self._load.rng.random() < 0.2
        seconds = PATIENCE if stubborn else self._seconds
        try:
            await asyncio.to_thread(self._stall, place, seconds)
            self._load.counts["stalled clients that the broker closed"] += 1
        except TimeoutError:
            check_invariant("answer", not stubborn, f"the broker never closes a stalled {place}")
        self._load.counts["stalled clients"] += 1

    def _stall(self, place: str, seconds: float) -> None:
        if place == "request":
            client = self._broker.client(timeout=PATIENCE)
            fields = {"topic": "events", "producerId": "stalled", "message": "x" * 200_000}
            request = b"".join(client.wire.request(Command.PUBLISH, CommandPayload(fields))[1])
            connection, part = client.socket, request[:100_000]
        else:
            port, part = self._broker.port, b"\x16\x03\x01\x02\x00\x01"
            if place == "HTTP request":
                port, part = self._broker.health_port, b"GET /ready HT"
            connection = socket.create_connection(("127.0.0.1", port), PATIENCE)
        with connection:
            connection.sendall(part)
            _wait_for_the_end(connection, seconds)

    async def trickle(self) -> None:
        """Send a request byte by byte."""
        before = self._load.events.known()
        answer = await asyncio.to_thread(self._trickle)
        self._load.events.listed(responses.parse_offsets(answer), before)
        self._load.counts["requests sent byte by byte"] += 1

    def _trickle(self) -> bytes:
        with self._broker.client(timeout=PATIENCE) as client:
            payload = CommandPayload({"topic": "events"})
            request = b"".join(client.wire.request(Command.LIST_OFFSETS, payload)[1])
            for byte in request:
                client.socket.sendall(bytes([byte]))
                time.sleep(self._seconds / len(request))
            return client.reply()

    async def read_late(self) -> None:
        """Ask for more than the socket can buffer, and read the answers late or never."""
        ledger = self._load.events
        partition = self._load.rng.randrange(ledger.partitions)
        first = max(0, ledger.marks[partition].end - 500)
        reads = self._load.rng.choice([0, 1, 12])
        if not ledger.marks[partition].end:
            return
        for batch in await asyncio.to_thread(self._fetch, partition, first, reads):
            records = decode_batch(batch).records
            check_invariant(
                "there", bool(records), f"events/{partition} has no record at offset {first}"
            )
            for due, record in enumerate(records, first):
                ledger.read(partition, due, record.offset, record.payload)
        self._load.counts["clients that read late or never"] += 1

    def _fetch(self, partition: int, first: int, reads: int) -> list[bytes]:
        with self._broker.client(timeout=PATIENCE) as client:
            client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            # A connection has a read position for each member, so each request needs its own.
            for number in range(32):
                client.begin(
                    "CONSUME", topic="events", partition=partition, offset=first, batch=500,
                    group="late", member=f"late-{number}", generation=0,
                )  # fmt: skip
            time.sleep(self._seconds)
            return [client.reply() for _ in range(reads)]

    async def ignore_a_stream(self) -> None:
        """Open a stream of large records, and read none of them."""
        await asyncio.to_thread(self._ignore, self._load.ticks.marks[0].end)
        self._load.counts["streams that nobody read"] += 1

    def _ignore(self, first: int) -> None:
        with self._broker.client(timeout=PATIENCE) as client:
            client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 12)
            client.begin("STREAM", topic="ticks", partition=0, group="deaf", offset=first)
            time.sleep(3 * self._seconds)

    async def monitor(self) -> None:
        """The broker is ready, and its metrics include all acknowledged events."""
        before = self._load.events.known()
        await asyncio.to_thread(self._get, self._broker.health_port, "/ready")
        page = await asyncio.to_thread(self._get, self._broker.metrics_port, "/metrics")
        ends = {labels: float(value) for labels, value in _END.findall(page)}
        for partition, marks in enumerate(before):
            found = [end for labels, end in ends.items() if f'partition="{partition}"' in labels]
            text = f"events/{partition} has records below {marks.end}, but the metrics say {found}"
            check_invariant("back", len(found) == 1 and found[0] >= marks.end, text)
        self._load.counts["scrapes"] += 1

    @staticmethod
    def _get(port: int, path: str) -> str:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            page = response.read().decode()
        if response.status != 200:
            raise http.client.HTTPException(f"{path} answers {response.status}: {page}")
        return page


#: The errors with which a restart can end a visit.
INTERRUPTIONS = (OSError, EOFError, RefusedError, http.client.HTTPException)
