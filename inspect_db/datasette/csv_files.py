"""Make the CSV files of our databases complete, and as safe as the output of ``--csv``.

Datasette has no hook for the cells of a CSV file. The rows cannot be changed before Datasette gets
them, because it uses their values to find the next rows and the labels of foreign keys. So the
cells are rewritten in the response. Datasette sends each row as a whole.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from tempfile import SpooledTemporaryFile
from typing import Any, Final

from cursus.console.display import cell_text

Send = Callable[[Any], Awaitable[None]]
#: More bytes than these wait in a temporary file, because a client can read slowly.
_IN_MEMORY: Final = 1 << 20
_CELL: Final = re.compile(r'"([^"]*(?:""[^"]*)*)"|[^,\r\n]+')
_NEGATIVE: Final = re.compile(r"-[0-9]+(?:\.[0-9]+)?(?:e[-+]?[0-9]+)?")
_CARRIED: Final = re.compile(r"\0((?:[0-9a-f]{2})*)")


def carried(data: bytes) -> str:
    """Text that takes bytes through Datasette's CSV writer. No stored text contains NUL."""
    return f"\0{data.hex()}"


def from_first_row(url: str) -> str:
    """Remove the page from the URL of a CSV file."""
    path, _, query = url.partition("?")
    return path + "?" + "&".join(it for it in query.split("&") if not it.startswith("_next="))


class _Enough(BaseException):
    """Ends a stream. Datasette would write any ``Exception`` into the file."""


async def collected(
    stream: Callable[[Send], Awaitable[None]],
    send: Send,
    cut: Callable[[int], None],
    *,
    most_bytes: int,
    most_lines: int | None,
    seconds: float,
) -> None:
    """Send a ``stream`` only after its end, so that the headers can say whether it is whole.

    If it fails or passes a limit, ``cut`` gets the number of lines that are sent.
    """
    end = time.monotonic() + seconds
    start: Any = None
    lines = 0
    with SpooledTemporaryFile(_IN_MEMORY) as file:

        async def keep(message: Any) -> None:
            nonlocal start, lines
            if message["type"] == "http.response.start" and message["status"] == 200:
                start = message
            elif start is None:
                await send(message)
            elif body := message.get("body"):
                failed = not body.endswith(b"\r\n")  # Datasette has written an error
                late = lines > 1 and time.monotonic() > end
                if failed or late or file.tell() + len(body) > most_bytes:
                    cut(lines)
                    raise _Enough
                file.write(body)
                lines += 1

        with suppress(_Enough):
            await stream(keep)
        if most_lines is not None and lines > most_lines:
            cut(lines)
        if start is not None:
            await send(start)
            file.seek(0)
            while part := file.read(1 << 16):
                await send({"type": "http.response.body", "body": part, "more_body": True})
            await send({"type": "http.response.body", "body": b""})


def neutralising(send: Send) -> Send:
    """Wrap the ASGI function ``send``, so that it rewrites each cell of a CSV response."""
    is_csv = False

    async def sent(message: Any) -> None:
        nonlocal is_csv
        if message["type"] == "http.response.start":
            kinds = [value for key, value in message["headers"] if key.lower() == b"content-type"]
            is_csv = message["status"] == 200 and not any(b"html" in kind for kind in kinds)
        elif is_csv and message.get("body"):
            text = message["body"].decode("utf-8", "surrogateescape")
            message = {**message, "body": _CELL.sub(_cell, text).encode()}
        await send(message)

    return sent


def _cell(match: re.Match[str]) -> str:
    text = match[0] if match[1] is None else match[1].replace('""', '"')
    if _NEGATIVE.fullmatch(text):
        return text
    if binary := _CARRIED.fullmatch(text):
        text = bytes.fromhex(binary[1]).decode("utf-8", "surrogateescape")
    text = cell_text(text)
    return '"{}"'.format(text.replace('"', '""')) if not text or re.search('[",]', text) else text
