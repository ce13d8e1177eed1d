"""Configuration classes with the fields and defaults of the official client (``cursus-client``)."""

import math
import os
from dataclasses import dataclass, field, fields
from typing import Any, Final, cast

from cursus.client.sync import ClientOptions
from cursus.formats.arguments import (
    ArgumentError,
    argument_error,
    read_flag,
    read_integer,
    read_number,
    read_word,
    to_number,
)
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.official.types import Acks, AutoOffsetReset, ConsumerMode, IsolationLevel, text_of
from cursus.wire.tls import client_context

__all__ = [
    "Acks",
    "AutoOffsetReset",
    "ConnectionConfig",
    "ConsumerConfig",
    "ConsumerMode",
    "IsolationLevel",
    "ProducerConfig",
    "connection_options",
]


#: Broker addresses that are used if a program does not set any.
LOCAL = ["localhost:9000"]


def default_brokers() -> list[str]:
    """Return the default broker addresses."""
    return list(LOCAL)


#: The numbers that count something, each with its lowest value. The others are durations.
_COUNTS: Final = {
    "partitions": 1,
    "batch_size": 0,
    "buffer_size": 1,
    "commit_batch_size": 0,
    "max_retries": 0,
}
#: The durations for which 0 cannot work.
_POSITIVE: Final = ("heartbeat_interval_ms", "timeout_ms", "request_timeout_ms")
#: The metadata of a field that has no effect, and therefore takes any value.
_UNUSED: Final = {"unused": True}


def read_config[Config](config: object, kind: type[Config]) -> Config:
    """Return a checked ``kind``. Any other object that has its fields is copied into one."""
    if isinstance(config, kind):
        read_fields(config, kind)  # the program may have assigned fields since it created it
        return config
    names = [item.name for item in fields(cast(Any, kind)) if item.metadata != _UNUSED]
    if not all(hasattr(config, name) for name in names):
        expected = f"a cursus.{kind.__name__}, or an object with all of its fields"
        raise argument_error("config", config, expected)
    return kind(**{name: getattr(config, name) for name in names})


def read_fields(config: object, kind: Any) -> None:
    """Convert the switches and numbers of the dataclass ``kind``. Raises ``ArgumentError``."""
    for item in fields(kind):
        name, value = item.name, getattr(config, item.name)
        if item.metadata == _UNUSED:
            continue
        if isinstance(item.default, bool):
            setattr(config, name, read_flag(name, value, default=item.default))
        elif isinstance(item.default, int):
            setattr(config, name, read_amount(name, item.default if value is None else value))
        elif isinstance(item.default, float) and value is not None:  # None: no automatic commits
            setattr(config, name, read_amount(name, value))


def read_amount(name: str, value: object) -> Any:
    """Return a count or a duration. Other clients take -1 for "no limit", so it is refused."""
    if name in _COUNTS:
        if name != "partitions" and to_number(value) == math.inf:  # the other counts are limits
            return math.inf
        return read_integer(name, value, minimum=_COUNTS[name])
    number = read_number(name, value)
    if number <= 0 and name in _POSITIVE:
        raise argument_error(name, value, "above 0")
    if number < 0:
        raise argument_error(name, value, "0 or more")
    return number


@dataclass
class ProducerConfig:
    """Settings of a producer. ``partitions`` is the number of partitions of the topic."""

    topic: str
    brokers: list[str] = field(default_factory=default_brokers)
    partitions: int = 4
    auto_create_topics: bool = False
    acks: Acks | str = Acks.ONE
    idempotent: bool = False
    batch_size: int = 500
    buffer_size: int = 10000
    linger_ms: int = 100
    max_retries: int = 3
    max_backoff_ms: int = 10000
    write_timeout_ms: int = 5000
    flush_timeout_ms: int = 30000
    compression_type: str = "none"
    tls_cert_path: str | None = None
    tls_key_path: str | None = None
    principal: str | None = None
    auth_token: str | None = None
    command_timeout_ms: int = field(default=5000, metadata=_UNUSED)
    max_inflight_requests: int = field(default=5, metadata=_UNUSED)
    leader_staleness_ms: int = field(default=30000, metadata=_UNUSED)

    def __post_init__(self) -> None:
        read_fields(self, ProducerConfig)


@dataclass
class ConsumerConfig:
    """Settings of a consumer. ``group_id`` is required."""

    topic: str
    brokers: list[str] = field(default_factory=default_brokers)
    group_id: str | None = None
    consumer_id: str | None = None
    mode: ConsumerMode | str = ConsumerMode.STREAMING
    auto_offset_reset: AutoOffsetReset | str = AutoOffsetReset.EARLIEST
    isolation_level: IsolationLevel | str = IsolationLevel.READ_UNCOMMITTED
    immediate_commit: bool = False
    commit_batch_size: int = 100
    auto_commit_interval_s: float = 5.0
    heartbeat_interval_ms: int = 3000
    metadata_refresh_interval_ms: int = field(default=30000, metadata=_UNUSED)
    max_retries: int = 3
    max_backoff_ms: int = 10000
    compression_type: str = "none"
    tls_cert_path: str | None = None
    tls_key_path: str | None = None
    principal: str | None = None
    auth_token: str | None = None
    command_timeout_ms: int = field(default=5000, metadata=_UNUSED)
    session_timeout_ms: int = field(default=30000, metadata=_UNUSED)
    max_poll_records: int = field(default=100, metadata=_UNUSED)
    batch_size: int = field(default=100, metadata=_UNUSED)

    def __post_init__(self) -> None:
        read_fields(self, ConsumerConfig)


def require_group(config: ConsumerConfig) -> str:
    """Return the name of a consumer's group. Raises ``ArgumentError`` if there is none.

    The official client then uses one group for all programs, which take each other's records.
    """
    if not config.group_id:
        raise ArgumentError(
            "ConsumerConfig needs a group_id, because consumers without one would share a group "
            "and take each other's records; give each program its own, or pass "
            f'group_id="{DEFAULT_GROUP}" to keep the offsets that it has committed without one'
        )
    return text_of(config.group_id)


@dataclass(frozen=True)
class ConnectionConfig:
    """The connection settings that all classes share."""

    compression_type: str = "none"
    tls_cert_path: str | None = None
    tls_key_path: str | None = None
    principal: str | None = None
    auth_token: str | None = None


def connection_options(config: ProducerConfig | ConsumerConfig | ConnectionConfig) -> ClientOptions:
    """Convert these settings to arguments for :class:`cursus.client.Client`.

    ``None`` and an empty text mean absent. Raises ``ArgumentError`` for an invalid setting.
    """
    if bool(config.principal) != bool(config.auth_token):
        raise ArgumentError("principal and auth_token are given together or not at all")
    for name in ("tls_cert_path", "tls_key_path"):
        if (path := getattr(config, name)) and not isinstance(path, str | bytes | os.PathLike):
            raise argument_error(name, path, "the path of a file")
    if config.tls_key_path and not config.tls_cert_path:
        raise ArgumentError(
            "tls_key_path needs tls_cert_path, which enables TLS; pass the path of the "
            "certificate too, or remove tls_key_path to connect without encryption"
        )
    methods = ("none", "gzip", "snappy", "lz4")
    compression = read_word("compression_type", config.compression_type or "none", methods)
    options = ClientOptions(
        compression=compression,
        principal=config.principal or "",
        token=config.auth_token or "",
    )
    if config.tls_cert_path:
        context = client_context()
        context.load_verify_locations(config.tls_cert_path)
        if config.tls_key_path:
            context.load_cert_chain(config.tls_cert_path, config.tls_key_path)
        options["tls"] = context
    return options
