"""Configuration classes with the fields and defaults of the official client (``cursus-client``)."""

from dataclasses import dataclass, field, fields
from typing import Any

from cursus.client.sync import ClientOptions
from cursus.formats.arguments import read_flag, read_number, warn_unused
from cursus.official.types import Acks, AutoOffsetReset, ConsumerMode, IsolationLevel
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


def read_fields(config: object, kind: Any, unused: tuple[str, ...] = ()) -> None:
    """Convert the switches and numbers of the dataclass ``kind``, and warn of unused settings."""
    for item in fields(kind):
        name, value = item.name, getattr(config, item.name)
        if name in unused:
            if value != item.default:
                warn_unused(name, f"in {kind.__name__}")
        elif isinstance(item.default, bool):
            setattr(config, name, read_flag(name, value))
        elif isinstance(item.default, int | float) and type(value) is not type(item.default):
            # Only the commit interval, the one float, has a meaning for None.
            default = item.default if isinstance(item.default, int) else None
            setattr(config, name, read_number(name, value, default, needed=False))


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
    #: The following settings have no effect, as in the official client.
    command_timeout_ms: int = 5000
    max_inflight_requests: int = 5
    leader_staleness_ms: int = 30000

    def __post_init__(self) -> None:
        unused = ("command_timeout_ms", "max_inflight_requests", "leader_staleness_ms")
        read_fields(self, ProducerConfig, unused)


@dataclass
class ConsumerConfig:
    """Settings of a consumer."""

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
    metadata_refresh_interval_ms: int = 30000
    max_retries: int = 3
    max_backoff_ms: int = 10000
    compression_type: str = "none"
    tls_cert_path: str | None = None
    tls_key_path: str | None = None
    principal: str | None = None
    auth_token: str | None = None
    #: The following settings have no effect, as in the official client.
    command_timeout_ms: int = 5000
    session_timeout_ms: int = 30000
    max_poll_records: int = 100
    batch_size: int = 100

    def __post_init__(self) -> None:
        unused = ("command_timeout_ms", "session_timeout_ms", "max_poll_records", "batch_size")
        read_fields(self, ConsumerConfig, (*unused, "consumer_id", "metadata_refresh_interval_ms"))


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

    ``None`` and an empty text mean absent. Raises ``ValueError`` for an invalid setting.
    """
    login = config.principal, config.auth_token
    is_incomplete_login = None in login and any(login)
    if is_incomplete_login:
        raise ValueError("principal and auth_token are given together or not at all")
    compression = config.compression_type or "none"
    if compression not in {"none", "gzip", "snappy", "lz4"}:
        raise ValueError(f"compression_type {config.compression_type!r} is unknown")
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
    elif config.tls_key_path:
        warn_unused("tls_key_path", "without tls_cert_path, so the connection is not encrypted")
    return options
