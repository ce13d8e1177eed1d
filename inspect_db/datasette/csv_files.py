"""Post-process Datasette's CSV responses, for :mod:`inspect_db.datasette.middleware`.

Each cell is escaped as in the output of ``--csv``, so that a spreadsheet cannot take it for a
formula. Datasette has no hook for the cells of a CSV file. The rows cannot be changed before
Datasette gets them, because it uses their values to find the next rows and the labels of foreign
keys. So the cells are rewritten in the response, in which each message has whole rows.

The download of a table is also buffered, so that its headers can say whether it is complete.
"""

import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from tempfile import SpooledTemporaryFile
from typing import Any, Final

from cursus.console.display import cell_text

Send = Callable[[Any], Awaitable[None]]
#: A larger response is buffered in a temporary file, because a client can read slowly.
_IN_MEMORY: Final = 1 << 20
#: One cell of a CSV line. Group 1 is the content of a quoted cell.
_CELL: Final = re.compile(r'"([^"]*(?:""[^"]*)*)"|[^,\r\n]+')
#: A negative number begins like a formula, but must not be escaped.
_NEGATIVE: Final = re.compile(r"-[0-9]+(?:\.[0-9]+)?(?:e[-+]?[0-9]+)?")
_BLOB_CELL: Final = re.compile(r"\0((?:[0-9a-f]{2})*)")


def encode_blob_cell(data: bytes) -> str:
    """Encode bytes as NUL and hexadecimal digits, because Datasette's CSV writer needs text.

    No stored text contains NUL, so :func:`_escape_cell` can recognise the value and decode it.
    """
    return f"\0{data.hex()}"


def from_first_row(url: str) -> str:
    """Remove the page token from the URL of a CSV file, so that it begins with the first row."""
    path, _, query = url.partition("?")
    return path + "?" + "&".join(item for item in query.split("&") if not item.startswith("_next="))


class _StopStream(BaseException):
    """Ends a stream. Datasette would write any ``Exception`` into the file."""


async def send_buffered(
    stream: Callable[[Send], Awaitable[None]],
    send: Send,
    on_truncated: Callable[[int], None],
    *,
    max_bytes: int,
    max_lines: int | None,
    seconds: float,
) -> None:
    """Buffer the response of ``stream``, and send it when it has ended.

    If the stream fails or exceeds a limit, ``on_truncated`` is called with the number of lines that
    will be sent. That happens before the headers are sent, so they can report it.
    """
    deadline = time.monotonic() + seconds
    start: Any = None
    lines = 0
    with SpooledTemporaryFile(_IN_MEMORY) as file:

        async def buffer(message: Any) -> None:
            nonlocal start, lines
            if message["type"] == "http.response.start" and message["status"] == 200:
                start = message
            elif start is None:
                await send(message)
            elif body := message.get("body"):
                failed = not body.endswith(b"\r\n")  # Datasette has written an error
                late = lines > 1 and time.monotonic() > deadline
                if failed or late or file.tell() + len(body) > max_bytes:
                    on_truncated(lines)
                    raise _StopStream
                file.write(body)
                lines += body.count(b"\r\n")  # the line breaks in cells are escaped

        with suppress(_StopStream):
            await stream(buffer)
        if max_lines is not None and lines > max_lines:
            on_truncated(lines)
        if start is not None:
            await send(start)
            file.seek(0)
            while block := file.read(1 << 16):
                await send({"type": "http.response.body", "body": block, "more_body": True})
            await send({"type": "http.response.body", "body": b""})


def with_escaped_cells(send: Send) -> Send:
    """Wrap the ASGI function ``send``, so that it rewrites each cell of a CSV response."""
    is_csv = False

    async def send_escaped(message: Any) -> None:
        nonlocal is_csv
        if message["type"] == "http.response.start":
            kinds = [value for key, value in message["headers"] if key.lower() == b"content-type"]
            is_csv = message["status"] == 200 and not any(b"html" in kind for kind in kinds)
        elif is_csv and message.get("body"):
            text = message["body"].decode("utf-8", "surrogateescape")
            message = {**message, "body": _CELL.sub(_escape_cell, text).encode()}
        await send(message)

    return send_escaped


def _escape_cell(match: re.Match[str]) -> str:
    text = match[0] if match[1] is None else match[1].replace('""', '"')
    if _NEGATIVE.fullmatch(text):
        return text
    if binary := _BLOB_CELL.fullmatch(text):
        text = bytes.fromhex(binary[1]).decode("utf-8", "surrogateescape")
    text = cell_text(text)
    return '"{}"'.format(text.replace('"', '""')) if not text or re.search('[",]', text) else text
