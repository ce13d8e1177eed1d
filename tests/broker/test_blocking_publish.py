"""The blocking interface refuses to work inside a running event loop, and then changes nothing."""

import asyncio
from pathlib import Path

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record


def test_a_refused_publish_adds_nothing(tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path / "log_dir")) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("t", {"partitions": 1})

        async def inside() -> None:
            with pytest.raises(RuntimeError, match="another loop is running"):
                storage.publish("t", 0, [Record(payload=b"refused")])

        asyncio.run(inside())
        assert storage.publish("t", 0, [Record(payload=b"first")]) == range(1)
