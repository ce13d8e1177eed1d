"""Commit an offset that the client refuses, as another library can."""

import asyncio

from cursus.client import Client
from cursus.restore.commits import commit_offsets


def commit_beyond_end(port, group, topic, offsets):
    async def commit():
        async with Client(f"127.0.0.1:{port}") as client:
            await commit_offsets(client, group, topic, offsets)

    asyncio.run(commit())
