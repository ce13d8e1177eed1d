"""Measure how fast ``inspect-db serve`` responds while 50 clients overload the server.

Half of the clients send SQL that never finishes. The other half request responses of 900 MB. Some
clients disconnect early. Another client requests ordinary pages, and the benchmark measures the
response times of these pages. It also measures the memory of the server.
"""

import asyncio
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from bench.harness import Benchmark, Figures, Goal, Scale
from bench.index import memory_kib
from bench.pages import QUICK_RECORDS, make

CLIENTS: Final = 50
SECONDS: Final = 12
QUICK_SECONDS: Final = 1
PAGES: Final = ("", "topic/big", "topic/big/3", "verdict.json")
_NUMBERS: Final = "with recursive n (n) as (select 1 union all select n + 1 from n"
#: SQL statements that need too much time or memory.
HOSTILE: Final = (
    f"{_NUMBERS}) select max(n) from n",
    f"{_NUMBERS} limit 900) select printf('%.*c', 1000000, 'x') from n",
    "select group_concat(a.path) from files a, files b, files c, files d",
    f"{_NUMBERS} limit 900) select hex(zeroblob(500000)) from n",
)


@contextmanager
def served(database: Path, log_dir: Path) -> Iterator[tuple[str, int]]:
    """Run ``inspect-db serve``, and return its address and process ID."""
    words = ["serve", str(database), "--evidence", str(log_dir), "--port", "0", "--no-token"]
    command = [sys.executable, "-m", "inspect_db", *words]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            found = re.search(r"at http://([^/]+)", process.stderr.readline())
            assert found is not None
            yield found[1], process.pid
        finally:
            process.terminate()
            process.wait()


async def _get(address: str, path: str) -> tuple[int, int]:
    """Request a page, and return the status and the size of the response."""
    host, port = address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        writer.write(f"GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n".encode())
        status = int((await reader.readline()).split()[1])
        size = 0
        while data := await reader.read(1 << 20):
            size += len(data)
        return status, size
    finally:
        writer.close()


async def _client(address: str, number: int, end: float) -> None:
    """Send requests until ``end``. Every third client disconnects after half a second."""
    patience = 0.5 if number % 3 == 0 else 60.0
    path = f"/index.json?sql={quote(HOSTILE[number % len(HOSTILE)])}"
    while time.perf_counter() < end:
        with suppress(TimeoutError):
            await asyncio.wait_for(_get(address, path), patience)


async def _measure(address: str, process: int, seconds: float) -> Figures:
    end = time.perf_counter() + seconds
    crowd = [asyncio.ensure_future(_client(address, number, end)) for number in range(CLIENTS)]
    spent, peak = [], 0
    while time.perf_counter() < end:
        for page in PAGES:
            begin = time.perf_counter()
            status, _ = await _get(address, f"/-/cursus/index/{page}")
            spent.append((time.perf_counter() - begin) * 1000)
            assert status == 200, (page, status)
        peak = max(peak, memory_kib(process))
    for task in crowd:
        task.cancel()
    await asyncio.gather(*crowd, return_exceptions=True)
    return {
        "pages": float(len(spent)),
        "page_ms": statistics.median(spent),
        "slowest_page_ms": max(spent),
        "server_mib": peak / 1024,
    }


def measure(scale: Scale) -> Figures:
    """Measure the response times of ordinary pages, and the peak memory of the server."""
    length = QUICK_SECONDS if scale.quick else SECONDS
    with scale.place() as folder:
        database, log_dir = make(folder, QUICK_RECORDS)
        with served(database, log_dir) as (address, process):
            return asyncio.run(_measure(address, process, length))


def benchmarks() -> list[Benchmark]:
    """The benchmark of this module."""
    goals = (Goal("slowest_page_ms", at_most=3000), Goal("server_mib", at_most=600))
    return [Benchmark("crowd", measure, goals)]
