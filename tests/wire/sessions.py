"""Recorded sessions, and ways to give their bytes to a connection."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

from cursus.wire.connection import ClientConnection, ServerConnection
from wire.vectors import GOLDEN

Connection = ServerConnection | ClientConnection


def session_steps(name: str) -> list[dict[str, Any]]:
    """The steps of a file of ``transcripts`` or ``clients``."""
    return [json.loads(line) for line in (GOLDEN / name).read_text("utf-8").splitlines()]


def session_files() -> Iterator[str]:
    """All recorded sessions."""
    for directory in ("transcripts", "clients"):
        for path in sorted((GOLDEN / directory).glob("*.jsonl")):
            yield f"{directory}/{path.name}"


def receive(connection: Connection, data: bytes) -> list[Any]:
    """The events after these bytes, which arrive in pieces as large as the connection takes."""
    events = []
    view = memoryview(data)
    while view:
        buffer = connection.get_buffer()
        count = min(len(buffer), len(view))
        assert count, "the connection has no room although all events were taken"
        buffer[:count] = view[:count]
        view = view[count:]
        connection.buffer_updated(count)
        while event := connection.next_event():
            events.append(event)
    return events


def receive_all(connection: Connection, pieces: Iterable[bytes]) -> list[Any]:
    """The events after all pieces and the end of input."""
    events = [event for piece in pieces for event in receive(connection, piece)]
    connection.receive_eof()
    return [*events, *iter(connection.next_event, None)]
