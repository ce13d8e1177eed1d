"""Times as positions in a topic, for ``consume --from`` and ``offset reset --to``."""

import re
import time
from collections.abc import Iterable, Sequence
from typing import Final

from cursus.cli.output import print_message
from cursus.console.shell import quote_operands
from cursus.formats import timestamps
lazy from cursus.client import Client

EXPECTED_TIME: Final = f"a time like {timestamps.USER_TIME_EXAMPLE} (a time of day needs its zone)"
#: Unix seconds or milliseconds from 2001 on, and a date without its dashes.
_UNIX_TIME: Final = re.compile(r"([1-9][0-9]{9})(?:[0-9]{3})?")
_COMPACT_DATE: Final = re.compile(r"(20[0-9]{2})([0-9]{2})([0-9]{2})")


def parse_time(text: str | None) -> str | None:
    """Return the whole second in UTC that an option means, or ``None`` if it is not a time."""
    try:
        nanoseconds = timestamps.parse_user_time(text or "")
        return timestamps.format_rfc3339(nanoseconds - nanoseconds % timestamps.SECOND)
    except ValueError:
        return None


def guess_time(text: str) -> str | None:
    """Return the time that a number looks like. Use it only for a hint, because it is an offset."""
    if match := _UNIX_TIME.fullmatch(text):
        return timestamps.format_rfc3339(timestamps.from_unix_ns(int(match[1]) * timestamps.SECOND))
    if match := _COMPACT_DATE.fullmatch(text):
        return parse_time("-".join(match.groups()))
    return None


def warn_if_offset_looks_like_time(option: str, text: str, log_ends: Iterable[int]) -> None:
    """Name the form of a time, unless one of the logs is long enough to have this offset."""
    if (since := guess_time(text)) and all(end < int(text) for end in log_ends):
        print_message(
            f"warning: {option} {text} is an offset. If you mean a time, write {option} {since}"
        )


def is_in_future(since: str) -> bool:
    """Is a result of :func:`parse_time` later than the clock of this machine?"""
    return timestamps.parse(since) > timestamps.from_unix_ns(time.time_ns())


def format_with_zone(since: str) -> str:
    """Format a result of :func:`parse_time` for a message."""
    return since.replace("T", " ").replace("Z", " UTC")


def announce_time(since: str) -> None:
    """Show how a time was understood."""
    shown = format_with_zone(since)
    if is_in_future(since):
        print_message(f"warning: {shown} is in the future, so the log's present end is used")
    else:
        print_message(f"Using the offsets for {shown}.")


async def fetch_offsets_since(
    client: Client, topic: str, since: str, partitions: Sequence[int]
) -> dict[int, int]:
    """Return the offsets for a result of :func:`parse_time`, and show the time with its zone."""
    offsets = await client.offsets_since(topic, since, partitions=partitions or None)
    announce_time(since)
    return offsets


def describe_replay(topic: str, since: str) -> str:
    """Return the steps that let a new group read a topic from a time on."""
    return (
        f"To replay from that time, run `cursus group register {quote_operands('NEW', topic)}` and "
        f"`cursus offset reset NEW --to {since} --execute` for this broker, "
        "and then consume with the group NEW."
    )
