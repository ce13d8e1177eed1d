"""Compare Cursus with Redis Streams, which also syncs its log before each answer.

Redis runs with ``appendfsync always``. Both servers have their own processes and use the same disk,
and both are used through their asyncio clients. The records have 200 bytes and go to one partition
or one stream. ``of_redis`` is our rate divided by the rate of Redis. The two take short turns, so
that other load affects both.
"""

import asyncio
import shutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from bench.harness import Benchmark, Figures, Goal, Scale
from bench.server import CALLERS, served
from cursus.client import Client, Consumer, Producer

if TYPE_CHECKING:
    from redis.asyncio import Redis

_VALUE: Final = bytes(200)
_TOPIC: Final = "orders"
#: Commands in one pipeline of Redis, and entries in one answer to XREAD.
_PIPELINE: Final = 1000
_TURNS: Final = 4


class Ours:
    """The work with Cursus."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._producer = Producer(client)

    async def send(self, count: int) -> None:
        """Wait for the answer to each record."""
        for _ in range(count):
            await self._producer.send(_TOPIC, _VALUE)

    async def publish(self, count: int) -> None:
        """Send records in bulk."""
        for _ in range(count):
            await self._producer.put(_TOPIC, _VALUE)
        await self._producer.flush()

    async def consume(self, count: int) -> None:
        """Read all records."""
        async with Consumer(self._client, _TOPIC, until="end") as consumer:
            while records := await consumer.get_many():
                count -= len(records)
        assert count == 0


class Theirs:
    """The same work with Redis."""

    def __init__(self, client: Redis) -> None:
        self._client = client

    async def send(self, count: int) -> None:
        """Wait for the answer to each record."""
        for _ in range(count):
            await self._client.xadd(_TOPIC, {"v": _VALUE})

    async def publish(self, count: int) -> None:
        """Send records in bulk."""
        for _ in range(count // _PIPELINE):
            pipeline = self._client.pipeline(transaction=False)
            for _ in range(_PIPELINE):
                pipeline.xadd(_TOPIC, {"v": _VALUE})
            await pipeline.execute()

    async def consume(self, count: int) -> None:
        """Read all records."""
        last = b"0"
        while streams := await self._client.xread({_TOPIC: last}, count=_PIPELINE):
            entries: Any = streams[0][1]  # type: ignore[index]
            count -= len(entries)
            last = entries[-1][0]
        assert count == 0


Work = Callable[[Ours | Theirs, int], Awaitable[object]]


def _one_at_a_time(side: Ours | Theirs, count: int) -> Awaitable[object]:
    return side.send(count)


def _in_tasks(side: Ours | Theirs, count: int) -> Awaitable[object]:
    return asyncio.gather(*(side.send(count // CALLERS) for _ in range(CALLERS)))


def _publish(side: Ours | Theirs, count: int) -> Awaitable[object]:
    return side.publish(count)


def _consume(side: Ours | Theirs, count: int) -> Awaitable[object]:
    return side.consume(count)


def benchmarks() -> list[Benchmark]:
    """The benchmarks beside Redis. Without Redis, there are none."""
    missing = [name for name in ("redis", "hiredis") if find_spec(name) is None]
    missing += [] if shutil.which("redis-server") else ["redis-server"]
    if missing:
        print(f"the benchmarks 'peer' are skipped; install {', '.join(missing)}", file=sys.stderr)
        return []
    return [
        Benchmark(f"peer {name}", partial(_compare, work, counts), [Goal("of_redis", least)])
        for name, work, counts, least in (
            ("one send at a time", _one_at_a_time, (20, 500), 0.8),
            ("64 tasks", _in_tasks, (CALLERS, 50 * CALLERS), 2.5),
            ("bulk publishing", _publish, (_PIPELINE, 30 * _PIPELINE), 10),
            ("consuming", _consume, (_PIPELINE, 100 * _PIPELINE), 1.8),
        )
    ]


@contextmanager
def _redis(place: Path) -> Iterator[int]:
    """Run a Redis server until the end of the ``with`` block, and return its port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    words = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(place)]
    words += ["--appendonly", "yes", "--appendfsync", "always"]
    words += ["--save", "", "--auto-aof-rewrite-percentage", "0"]  # no work in the background
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as server:
        try:
            while not _listens(port):
                assert server.poll() is None, "redis-server has ended"
                time.sleep(0.01)
            yield port
        finally:
            server.terminate()


def _listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def _compare(work: Work, counts: tuple[int, int], scale: Scale) -> Figures:
    """Measure the rates of both. ``counts`` are the records of a quick turn and of a full turn."""
    from redis.asyncio import Redis

    count = counts[not scale.quick]

    async def rate(side: Ours | Theirs) -> float:
        started = time.perf_counter()
        await work(side, count)
        return count / (time.perf_counter() - started)

    async def main(our_port: int, their_port: int) -> list[list[float]]:
        async with (
            Client(f"127.0.0.1:{our_port}") as client,
            Redis(host="127.0.0.1", port=their_port) as redis,
        ):
            await client.create_topic(_TOPIC, 1)
            sides = Ours(client), Theirs(redis)
            for side in sides:  # fill the log, or open the connections and files
                await (_publish if work is _consume else work)(side, count)
            turns = 1 if scale.quick else _TURNS * scale.runs
            return [[await rate(side) for side in sides] for _ in range(turns)]

    with scale.place() as place, served(place / "log_dir") as server, _redis(place) as port:
        rates = asyncio.run(main(server.port, port))
    return {
        "cursus_records_per_s": statistics.median(ours for ours, _ in rates),
        "redis_records_per_s": statistics.median(theirs for _, theirs in rates),
        "of_redis": statistics.median(ours / theirs for ours, theirs in rates),
    }
