"""Apply the rule of :mod:`cursus.formats.arguments` to the arguments that only the client has."""

import ssl
from collections import UserString
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import partial
from typing import Any, Literal, cast

from cursus.client.network.requests import format_field
from cursus.client.network.responses import split_names
from cursus.formats.arguments import (
    ArgumentError,
    argument_error,
    read_integer,
    read_word,
    to_flag,
    to_number,
)
from cursus.wire.compression import Compression
from cursus.wire.tls import client_context


def require_client(client: object, *, blocking: bool = False) -> None:
    """Refuse an address or the other kind of client. A wrapper or a mock of a client passes."""
    if not hasattr(client, "portal" if blocking else "ask"):
        module = "cursus.client.sync" if blocking else "cursus.client"
        raise argument_error("client", client, f'a {module}.Client, such as Client("host:9000")')


def read_name(name: str, value: Any) -> str:
    """Return a name as the broker knows it. It can also be bytes, a number, an enum or a UUID."""
    if type(value) is str:
        return value
    if isinstance(value, list | tuple | set) and len(value) == 1:  # as Kafka's consumers take it
        return read_name(name, *value)
    is_text = isinstance(value, str | bytes | UserString | Enum)
    if value is None or isinstance(value, bool) or (isinstance(value, Iterable) and not is_text):
        raise argument_error(name, value, "one name")
    return format_field(value)


def read_names(name: str, value: Any) -> tuple[str, ...]:
    """Return a list of names. A text is one name, or several with commas between them."""
    if isinstance(value, str | bytes):
        return split_names(format_field(value))
    if isinstance(value, Mapping) or not isinstance(value, Iterable):
        raise argument_error(name, value, 'a list of names such as ["alice", "bob"]')
    return tuple(read_name(f"each entry of {name}", item) for item in value)


def read_topic(topic: Any) -> str:
    """Return the name of a topic."""
    return read_name("topic", topic)


def read_partitions(partitions: Any) -> tuple[int, ...]:
    """Return partition numbers. A single number is refused, because it could be a count."""
    listed = partitions.replace(",", " ").split() if isinstance(partitions, str) else partitions
    if isinstance(listed, bytes) or not isinstance(listed, Iterable):
        raise argument_error("partitions", partitions, "a list such as [0, 1]")
    numbers = tuple(read_integer("each entry of partitions", it, minimum=0) for it in listed)
    if not numbers:
        raise ArgumentError(
            "partitions is empty; list at least one partition, or pass None for all"
        )
    return numbers


def read_by_partition[Value](
    name: str, mapping: Any, topic: str, read_value: Callable[[str, Any], Value]
) -> dict[int, Value]:
    """Return values by partition. As in Kafka's clients, a key can be ``(topic, partition)``."""
    if not hasattr(mapping, "items"):
        raise argument_error(name, mapping, "a mapping from partitions to offsets, such as {0: 42}")
    by_partition = {}
    for key, value in mapping.items():
        partition = to_number(key[1] if isinstance(key, tuple) and key[:-1] == (topic,) else key)
        if type(partition) is not int or partition < 0:
            raise argument_error(f"each key of {name}", key, f"a partition of {topic!r}, such as 0")
        if partition in by_partition:
            raise ArgumentError(f"{name} has two entries for partition {partition}; remove one")
        by_partition[partition] = read_value(f"{name}[{partition}]", value)
    return by_partition


def read_offsets(offsets: Any, topic: str) -> dict[int, int]:
    """Return the offsets of a commit, by partition."""
    return read_by_partition("offsets", offsets, topic, partial(read_integer, minimum=0))


def read_optional[Value](read: Callable[[str, Any], Value], name: str, value: Any) -> Value | None:
    """Apply ``read`` to an argument that ``None`` leaves out of a request."""
    return None if value is None else read(name, value)


def read_address(address: Any) -> str:
    """Return ``host:port``, also for a list with one address and for a pair of host and port."""
    match address:
        case str(text) | [str(text)]:
            return text.strip()
        case [str(host), int(port)]:
            return f"[{host}]:{port}"
    raise argument_error("address", address, 'one string such as "host:9000"')


def read_tls(tls: Any) -> ssl.SSLContext | None:
    """Return an SSL context or ``None``. A text such as ``"false"`` never turns encryption off."""
    if hasattr(tls, "wrap_bio"):  # gevent replaces the class SSLContext
        return cast(ssl.SSLContext, tls)
    if to_flag(tls) is True:
        return client_context()
    if tls in (None, False, ""):
        return None
    raise argument_error(
        "tls", tls, 'True, False or an SSL context such as client_context("ca.pem")'
    )


def read_login(principal: Any, token: Any) -> tuple[str, str]:
    """Return a principal and its token, or two empty texts for no login."""
    principal, token = _read_credential("principal", principal), _read_credential("token", token)
    if principal and not token:
        raise ArgumentError("principal needs a token, which is missing or empty; pass both or none")
    if token and not principal:
        raise ArgumentError("token needs a principal, which is missing or empty; pass both or none")
    return principal, token


def _read_credential(name: str, value: Any) -> str:
    """Return a principal or a token. The error does not show the value."""
    if not isinstance(value, str | None):
        raise ArgumentError(f"{name} must be a str, not {type(value).__name__}")
    return value or ""


def read_compression(compression: Any) -> Compression:
    """Return the method with this name."""
    names = [method.name.lower() for method in Compression]
    return Compression[read_word("compression", compression or "none", names).upper()]


def read_acks(acks: Any) -> Literal["0", "1", "all"]:
    """Return the text for ``acks``, which Kafka's clients take as a number."""
    number = to_number(acks)
    if acks is None or number == -1:
        return "all"
    text = str(number) if type(number) is int and number in {0, 1} else acks
    return cast(Literal["0", "1", "all"], read_word("acks", text, ("0", "1", "all")))
