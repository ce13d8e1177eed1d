"""Ask the broker where the records since a time begin, for ``Client.offsets_since``.

Source: docs/spec/README.md, decision 108.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from cursus.client.errors import BrokerFailed
from cursus.client.network import responses
from cursus.client.network.backoff import log
from cursus.console.name_lists import join_first
from cursus.formats import timestamps
from cursus.formats.arguments import argument_error

_START: Final = re.compile(r"(\d+):(\d+):(\d+)")


def read_second(time: datetime | str) -> int:
    """Return the second since 1970 that contains ``time``. Raises ``ArgumentError``.

    A number is refused, because it could be an offset, seconds or Kafka's milliseconds.
    """
    text = time.isoformat() if isinstance(time, datetime) else time
    if isinstance(text, str):
        with suppress(ValueError):
            since_1970 = timestamps.parse_user_time(text) - timestamps.from_unix_ns(0)
            return max(since_1970 // timestamps.SECOND, 0)
    expected = f"a datetime with a time zone, or a string like {timestamps.USER_TIME_EXAMPLE}"
    raise argument_error("time", text, expected)


def parse_starts(answers: Sequence[bytes], host: str) -> dict[int, int]:
    """Return the offsets in responses to ``LIST_OFFSETS``, and warn if they are not exact."""
    starts, with_untimed, shortened = {}, [], []
    for answer in answers:
        fields = responses.parse_fields(answer)
        if "since" not in fields:  # other brokers ignore this field of the request
            text = "this broker cannot find records by time"
            raise BrokerFailed(text, code="time_search_unsupported", host=host)
        earliest = {item.partition: item.earliest for item in responses.parse_offsets(answer)}
        for numbers in _START.findall(fields["since"]):
            partition, start, untimed = map(int, numbers)
            starts[partition] = start
            name = f"{fields['topic']} partition {partition}"
            if untimed:
                with_untimed.append(f"{untimed:,} in {name}")
            if 0 < start == earliest[partition]:
                shortened.append(f"{name} begins at offset {start}")
    if with_untimed:
        text = "the first records have no time, so they are included although they may be older: %s"
        log.warning(text, join_first(with_untimed))
    if shortened:
        text = "the log does not reach back to that time, so later records may have expired: %s"
        log.warning(text, join_first(shortened))
    return starts
