"""Times as positions in a topic, for ``consume --from`` and ``offset reset --to``."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from cursus.cli.output import print_message
from cursus.console.shell import quote_operands
from cursus.formats import timestamps

if TYPE_CHECKING:
    from cursus.client import Client

EXPECTED_TIME: Final = f"a time like {timestamps.USER_TIME_EXAMPLE} (a time of day needs its zone)"


def parse_time(text: str | None) -> str | None:
    """Return the whole second in UTC that an option means, or ``None`` if it is not a time."""
    try:
        nanoseconds = timestamps.parse_user_time(text or "")
        return timestamps.format_rfc3339(nanoseconds - nanoseconds % timestamps.SECOND)
    except ValueError:
        return None


async def fetch_offsets_since(
    client: Client, topic: str, since: str, partitions: Sequence[int]
) -> dict[int, int]:
    """Return the offsets for a result of :func:`parse_time`, and show the time with its zone."""
    offsets = await client.offsets_since(topic, since, partitions=partitions or None)
    shown = since.replace("T", " ").replace("Z", " UTC")
    if timestamps.parse(since) > timestamps.from_unix_ns(time.time_ns()):
        print_message(f"warning: {shown} is in the future, so the log's present end is used")
    else:
        print_message(f"Using the offsets for {shown}.")
    return offsets


def describe_replay(topic: str, since: str) -> str:
    """Return the steps that let a new group read a topic from a time on."""
    return (
        f"To replay from that time, run `cursus group register {quote_operands('NEW', topic)}` and "
        f"`cursus offset reset NEW --to {since} --execute` for this broker, "
        "and then consume with the group NEW."
    )
