"""Apply the rule of :mod:`cursus.formats.arguments` to the arguments that only the client has."""

import math
import os
from collections.abc import Iterable, Mapping
from datetime import date
from typing import Any, Final

from cursus.client.errors import InvalidRequest
from cursus.formats.arguments import argument_error, read_seconds, to_flag, to_number, to_word, warn
from cursus.wire.compression import Compression
from cursus.wire.tls import client_context

#: From these numbers on, a duration is more likely Kafka's milliseconds than seconds.
_LIKELY_MILLISECONDS: Final = {
    "linger": 1000,
    "heartbeat": 1000,
    "commit": 1000,
    "timeout": 5000,
    "refresh": 5000,
    "handover_timeout": 5000,
}


class Seconds(float):
    """A duration that was converted from another unit, so that its unit is certain."""


def require_client(client: object, *, blocking: bool = False) -> None:
    """Refuse an address or the other kind of client. A wrapper or a mock of a client passes."""
    if not hasattr(client, "portal" if blocking else "ask"):
        module = "cursus.client.sync" if blocking else "cursus.client"
        raise argument_error("client", client, f'a {module}.Client, such as Client("host:9000")')


def read_topic(topic: Any) -> Any:
    """Return the only topic of a list, as Kafka's consumers take it, and anything else as it is."""
    return topic[0] if isinstance(topic, list | tuple) and len(topic) == 1 else topic


def read_offsets(offsets: Any, topic: str) -> dict[int, int]:
    """Return offsets by partition. As in Kafka's clients, a key can be ``(topic, partition)``."""
    expected = f"a mapping from partitions of {topic!r} to offsets, such as {{0: 42}}"
    if not hasattr(offsets, "items"):
        raise argument_error("offsets", offsets, expected)
    by_partition = {}
    for key, offset in offsets.items():
        partition = key[1] if isinstance(key, tuple) and key[:-1] == (topic,) else key
        if isinstance(partition, tuple) or isinstance(offset, tuple):
            text = f"offsets must be {expected}, but has the entry {key!r}: {offset!r}"
            raise InvalidRequest(text, code="invalid_field_value")
        by_partition[to_number(partition)] = to_number(offset)
    return by_partition


def read_address(address: Any) -> str:
    """Return ``host:port``, also for a list with one address and for a pair of host and port."""
    match address:
        case str(text) | [str(text)]:
            return text.strip()
        case [str(host), int(port)]:
            return f"[{host}]:{port}"
    raise argument_error("address", address, 'one string such as "host:9000"')


def read_tls(tls: Any) -> Any:
    """Return an SSL context or ``None``. A text such as ``"false"`` never turns encryption off."""
    if to_flag(tls) is True:
        return client_context()
    if tls and isinstance(tls, str | int | os.PathLike | Mapping):
        expected = 'True, False or an SSL context such as client_context("ca.pem")'
        raise argument_error("tls", tls, expected)
    return tls or None


def read_compression(compression: Any) -> Compression:
    """Return the method with this name. Raises ``KeyError`` for an unknown name."""
    name = compression or "none"
    if isinstance(name, str) and name.strip().upper() in Compression.__members__:
        return Compression[name.strip().upper()]
    error = argument_error("compression", compression, "none, gzip, snappy or lz4")
    raise KeyError(str(error)) if isinstance(name, str | bytes) else error


def read_interval(name: str, value: Any, default: float, *, needed: bool = True) -> Any:
    """Return the seconds of a setting, for which other libraries take -1 to mean "never"."""
    seconds = read_seconds(name, value, default, needed=needed)
    if isinstance(seconds, int | float) and seconds < 0:
        warn(name, value, "a duration", "it counts as 0 seconds")
    check_unit(name, value)
    return seconds


def check_unit(name: str, value: Any) -> None:
    """Warn of a duration that looks like milliseconds. It still counts as seconds."""
    number = None if isinstance(value, Seconds) else to_number(value)
    # Whole hours, and numbers such as 9999 or a million, are ways to say "practically never".
    if (
        isinstance(number, int)
        and _LIKELY_MILLISECONDS.get(name, math.inf) <= number < 1_000_000
        and number % 100 == 0
        and number % 3600 != 0
    ):
        effect = f"it means {number / 60:,.0f} minutes; for {number} ms, pass {number / 1000:g}"
        warn(name, value, "in milliseconds but in seconds", effect)


def read_acks(acks: Any) -> Any:
    """Return the text for ``acks``, which Kafka's clients take as a number."""
    if acks is None or to_number(acks) == -1:
        return "all"
    if type(acks) is int and acks in {0, 1}:
        return str(acks)
    if not isinstance(acks, str):
        warn("acks", acks, '"0", "1" or "all"', "every record will fail")
    return to_word(acks, ("0", "1", "all"))


def read_commit(commit: Any, default: float) -> Any:
    """Return the seconds between automatic commits, or ``None`` for no such commits."""
    if commit is True:
        return 1  # seconds, so that a crash repeats few records
    if isinstance(commit, str):
        number = to_number(commit)
        if number == 0:  # this can mean "never" as well as "at once"
            raise argument_error("commit", commit, "False for no commits, or a number of seconds")
        if isinstance(number, str):
            commit = to_flag(to_word(commit, ("none", "null")))
            commit = {True: default, "none": None, "null": None}.get(commit, commit)
    return None if commit is None or commit is False else read_interval("commit", commit, default)


def read_partitions(partitions: Any) -> tuple[int, ...]:
    """Return partition numbers. A single number is refused, because it could be a count."""
    if isinstance(partitions, str):
        partitions = partitions.replace(",", " ").split()
    try:
        numbers = tuple(map(to_number, partitions))
    except TypeError as error:
        raise argument_error("partitions", partitions, "a list such as [0, 1]") from error
    if not numbers:
        warn("partitions", partitions, "None or a list of partitions", "nothing is read")
    return numbers


def check_start(start: Any) -> None:
    """Warn of a start that a consumer without a group ignores. To guess could skip records."""
    positions: Iterable[Any] = [start]
    if isinstance(start, Mapping):
        if not all(hasattr(key, "__float__") for key in start):
            effect = "partitions without such a key begin at their earliest record"
            warn("start", start, "a mapping with int keys", effect)
            return
        positions = start.values()
    for position in positions:
        if isinstance(position, int):
            if position >= 0 and not isinstance(position, bool):
                continue
            effect = "the broker will reject it"
        elif to_word(position, ["earliest"]) in ("earliest", "latest", None):
            continue
        else:
            effect = "reading begins at the earliest record"
            if isinstance(position, date):
                effect += "; for a time, pass the result of Client.offsets_since()"
        warn("start", position, '"earliest", "latest" or an int from 0 upwards', effect)
        return


def read_until(until: Any) -> bool:
    """Return whether the consumer stops at the end of the log."""
    stops = bool(to_word(until, ["end"]) == "end")
    if not stops and until is not False and until not in (None, ""):
        warn("until", until, '"end" or None', "the consumer does not stop")
    return stops


def read_reset(reset: Any) -> Any:
    """Return the reset policy. Only the exact word ``latest`` skips records."""
    policy = to_word(reset, ("earliest", "error", "none"))
    if policy == "none":  # Kafka's name
        return "error"
    if policy not in ("earliest", "latest", "error"):
        effect = "a consumer whose next records are deleted keeps asking for offset 0"
        warn("reset", reset, '"earliest", "latest" or "error"', effect)
    return policy


def read_committed_only(value: Any) -> bool:
    """Return the truth value, because following a text could expose aborted records."""
    if to_flag(value) != bool(value):
        warn("committed_only", value, "True or False", f"it counts as {bool(value)}")
    return bool(value)
