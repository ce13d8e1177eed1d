"""Repeat a producer's requests on a new connection when their connection has gone silent.

A dead connection, a slow link and a slow fsync all look the same: no response arrives. So the first
attempt is never given up. A *copy* of the batch is sent as well, and the first acknowledgement
counts. Both have the same sequence numbers, so the broker ignores the one that arrives later.

On a slow link, a copy would take half of the bandwidth, and both attempts could miss the deadline.
The socket cannot show whether bytes still move, because the kernel, a tunnel or a proxy may have
buffered the whole batch. So the new connection first carries a *sample*, a padded read request with
a fortieth of the size. If that takes 0.5 seconds, the batch needs up to 20 seconds, and the copy
waits that long. A link that is faster for the first bytes of a connection defeats this estimate;
docs/client-reference.md, "Producers", gives the cost.

Source: docs/spec/wire-v2.md, section 8.2.
"""

import asyncio
from base64 import urlsafe_b64encode
from functools import partial
from random import Random
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from cursus.client.client import Client
from cursus.client.errors import CursusError, OutcomeUnknown, convert_error
from cursus.client.loop_affinity import cancel_and_wait
from cursus.client.network.backoff import log
from cursus.client.network.connection import BrokerConnection
from cursus.client.network.requests import LazyConnection, encode_command
from cursus.client.network.responses import TopicDefinition, parse_definition
from cursus.host.tasks import start_task
from cursus.wire.frame import Command, Payload

#: A connection is suspect after a third of the producer's timeout, or after this many seconds.
_MAX_SILENCE_SECONDS: Final = 10.0
_SAMPLE_DIVISOR: Final = 40
#: The time of a smaller sample would show only the latency.
_MIN_SAMPLE_BYTES: Final = 256


class _Publish(msgspec.Struct):
    """The first attempt to send a batch, and the state of its copies."""

    topic: str
    payload: Payload
    deadline: float
    connection: BrokerConnection
    response: asyncio.Future[bytes]
    copier: asyncio.Task[bytes | None] | None = None
    is_copy_pending: bool = False
    may_copy_be_stored: bool = False


class Failover:
    """Sends those requests of one producer that are safe to repeat. ``timeout`` is in seconds."""

    def __init__(self, client: Client, connection: LazyConnection, timeout: float) -> None:
        self._client = client
        self._lazy_connection = connection
        self._timeout = timeout
        self._patience = min(timeout / 3, _MAX_SILENCE_SECONDS)
        #: All partitions share a connection, and only one of them looks for its replacement.
        self._locks: WeakKeyDictionary[BrokerConnection, asyncio.Lock] = WeakKeyDictionary()

    async def publish(self, topic: str, payload: Payload, deadline: float) -> bytes:
        """Send a numbered batch, and return the response. Raises a :class:`CursusError`."""
        connection = await self._lazy_connection.get_connection(deadline)
        request = connection.submit(Command.PUBLISH, payload, expects_response=True)
        first = _Publish(topic, payload, deadline, connection, request.response)
        alarm_time = connection.silent_since + self._patience
        try:
            return await connection.wait_or_expire(
                request, deadline, alarm_time, partial(self._start_copier, first)
            )
        except CursusError as error:
            # This error says nothing about a copy.
            if first.copier and first.is_copy_pending and (response := await first.copier):
                return response
            if first.may_copy_be_stored and not isinstance(error, OutcomeUnknown):
                text = "the batch may have been stored through another connection"
                raise convert_error(error, OutcomeUnknown, text) from error
            raise
        finally:
            if first.copier is not None:
                await cancel_and_wait([first.copier])

    def _start_copier(self, first: _Publish) -> None:
        first.copier = start_task(self._send_copies(first))

    async def _send_copies(self, first: _Publish) -> bytes | None:
        """Send copies while the first attempt is waiting, and give it their acknowledgement."""
        async with self._locks.setdefault(first.connection, asyncio.Lock()):
            while self._lazy_connection.is_using(first.connection):
                await self._replace_if_silent(first.connection, first.topic)
        while not first.response.done():
            self._client.counters["cursus.producer.retries"] += 1
            first.is_copy_pending = True
            try:
                response = await self.publish(first.topic, first.payload, first.deadline)
            except CursusError as error:
                first.is_copy_pending = False
                is_unknown = isinstance(error, OutcomeUnknown)
                first.may_copy_be_stored |= is_unknown or (error.passing and may_be_written(error))
                if first.response.done() or not (is_unknown or error.passing):
                    break
                await asyncio.sleep(self._client.backoff.next_delay_after(error))
            else:
                if not first.response.done():
                    first.response.set_result(response)
                return response
        return None

    async def _replace_if_silent(self, old: BrokerConnection, topic: str) -> None:
        """Switch to a new connection if that one responds, and ``old`` should have by now.

        Until then, new batches still use ``old``, because the broker may accept no more clients.
        """
        now = asyncio.get_running_loop().time
        since = old.silent_since
        await asyncio.sleep(since + self._patience - now())
        if old.silent_since != since:
            return
        new = None
        try:
            new = await self._client.connect(now() + self._patience)
            # Count from now, because the whole link may have been down until this moment.
            due = now() + await self._estimate_transfer(new, topic, old.awaited_bytes)
            while old.silent_since == since and (rest := due - now()) > 0:
                await asyncio.sleep(min(rest + 0.001, self._patience))  # a timer may be early
            if old.silent_since == since and self._lazy_connection.is_using(old):
                self._lazy_connection.replace(new)
                text = "%s: no response to PUBLISH for %.1f s; trying another connection"
                log.warning(text, old.host, now() - since)
        except CursusError:  # if the first attempt fails too, it reports the outage
            await asyncio.sleep(self._patience / 10)
        finally:
            if new is not None and not self._lazy_connection.is_using(new):
                new.abort()

    async def _estimate_transfer(self, new: BrokerConnection, topic: str, size: int) -> float:
        """Send a sample, and return the seconds that a request of ``size`` bytes needs at most."""
        now = asyncio.get_running_loop().time
        sample_size = max(size // _SAMPLE_DIVISOR, _MIN_SAMPLE_BYTES)
        # Brokers ignore unknown fields. Random bytes keep their size on a compressed connection.
        padding = urlsafe_b64encode(Random(0).randbytes(sample_size)).rstrip(b"=")
        sample = encode_command(Command.METADATA, {"topic": topic, "padding": padding})
        start = now()
        await new.ask(Command.METADATA, sample, start + self._patience)
        return (now() - start) * size / sample_size

    async def look_up(self, topic: str) -> TopicDefinition:
        """Return the definition of a topic, even if the client's shared connection is silent."""
        first = start_task(self._client.topic(topic, timeout=self._timeout))
        second = start_task(self._look_up_later(topic))
        try:
            await asyncio.wait([first, second], return_when=asyncio.FIRST_COMPLETED)
            return (None if first.done() else second.result()) or await first
        finally:
            await cancel_and_wait([first, second])

    async def _look_up_later(self, topic: str) -> TopicDefinition | None:
        await asyncio.sleep(self._patience)
        own = LazyConnection(self._client)
        try:
            response = await self._client.ask(
                Command.METADATA, {"topic": topic}, timeout=self._timeout, shared=own
            )
            return parse_definition(response)
        except CursusError:
            return None
        finally:
            await own.close()


def may_be_written(error: CursusError) -> bool:
    """Check whether the records may be in the log although the broker reported an error."""
    return error.code == "broker_error" and error.fields.get("outcome") != "not_accepted"
