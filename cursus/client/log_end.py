"""Refuse to commit an offset beyond the end of a log.

The broker accepts such a commit, and no later one can move back. So the group would skip the
records that are yet to be written below that offset.
"""

from collections.abc import Mapping

from cursus.client.errors import InvalidRequest
from cursus.client.network.requests import ClientProtocol


async def require_within_log(
    client: ClientProtocol, topic: str, offsets: Mapping[int, int], timeout: float | None
) -> None:
    """Raise :class:`InvalidRequest` if one of these offsets, by partition, is beyond the end."""
    if not offsets:
        return
    for log in await client.offsets(topic, timeout=timeout):
        if (offset := offsets.get(log.partition, 0)) > log.leo:
            text = (
                f"offset {offset} is beyond the end {log.leo} of {topic} partition "
                f"{log.partition}, so the group would skip future records; nothing is committed"
            )
            raise InvalidRequest(text, code="invalid_offset")
