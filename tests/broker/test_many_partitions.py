"""Ten thousand partitions in a process that may open a thousand files."""

import asyncio
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from cursus.broker.runtime import Runtime
from cursus.formats.record import Record

pytestmark = pytest.mark.slow

PARTITIONS = 10_000
USED = range(0, PARTITIONS, 20)


@pytest.fixture
def _few_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, hard), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("_few_files")
def test_a_partition_costs_a_file_until_somebody_uses_it(tmp_path: Path) -> None:
    async def first() -> None:
        runtime = await Runtime.start(str(tmp_path))
        assert runtime.storage is not None
        await runtime.storage.lifecycle.create_topic("many", {"partitions": PARTITIONS})
        assert len(os.listdir(tmp_path / "many")) == PARTITIONS
        accepted = [runtime.storage.publish("many", at, [Record(payload=b"x")]) for at in USED]
        await asyncio.gather(*(each.durable() for each in accepted))
        await runtime.close()

    async def second() -> None:
        runtime = await Runtime.start(str(tmp_path))
        assert runtime.storage is not None, runtime.diagnostics
        assert runtime.plan.actions == ()
        for at in (0, 20, 21):
            log = runtime.storage.topics.partition("many", at).log
            found = [record.payload for record in await log.read(0)]
            assert found == ([b"x"] if at in USED else [])
        await runtime.close()

    asyncio.run(first())
    asyncio.run(second())
