"""Manage topics with the API of the official client (``cursus-client``).

This is a thin wrapper around :class:`cursus.client.sync.Client`.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, field

from cursus.client import sync
from cursus.client.network import responses
from cursus.client.topics import define_topic
from cursus.official.config import (
    ConnectionConfig,
    connection_options,
    default_brokers,
    read_config,
    read_fields,
)
from cursus.official.connecting import call_seconds, connect_sync, official_errors
from cursus.official.types import TopicCleanupPolicy


@dataclass
class AdminConfig:
    """The connection settings of an :class:`AdminClient`."""

    brokers: list[str] = field(default_factory=default_brokers)
    max_retries: int = 3
    retry_backoff_ms: int = 100
    request_timeout_ms: int = 5000
    compression_type: str = "none"
    tls_cert_path: str | None = None
    tls_key_path: str | None = None
    principal: str | None = None
    auth_token: str | None = None

    def __post_init__(self) -> None:
        read_fields(self, AdminConfig)


@dataclass
class TopicDefinitionPatch:
    """New settings for a topic. A setting that is ``None`` is not changed."""

    partitions: int | None = None
    replication_factor: int | None = None
    idempotent: bool | None = None
    event_sourcing: bool | None = None
    cleanup_policy: TopicCleanupPolicy | str | None = None
    retention_hours: int | None = None
    retention_bytes: int | None = None
    partitioner: str | None = None
    auth_policy: str | None = None
    read_acl: list[str] | None = None
    write_acl: list[str] | None = None


@dataclass
class TopicDefinition:
    """The definition of a topic."""

    topic: str
    revision: int
    lifecycle_epoch: int
    partitions: int
    replication_factor: int
    idempotent: bool
    event_sourcing: bool
    cleanup_policy: str
    retention_hours: int
    retention_bytes: int
    partitioner: str
    auth_policy: str
    read_acl: list[str]
    write_acl: list[str]


@dataclass
class DeleteTopicOptions:
    """Options of :meth:`AdminClient.delete_topic`.

    With ``if_exists``, a missing topic is not an error.
    """

    if_exists: bool = False


@dataclass
class DeleteTopicResult:
    """The result of deleting a topic. ``deleted`` is False if the topic did not exist."""

    topic: str
    deleted: bool
    cleanup_pending: bool


@dataclass
class TruncateTopicOptions:
    """Options of :meth:`AdminClient.truncate_topic`.

    The broker refuses the request if the revision of the topic is not ``expected_revision``.
    """

    expected_revision: int


@dataclass
class TruncateTopicResult:
    """The state of a topic after all its records were removed."""

    topic: str
    truncated: bool
    revision: int
    lifecycle_epoch: int
    leo: int
    hwm: int
    cleanup_pending: bool


class AdminClient:
    """Creates, changes and deletes topics. Each call opens a new connection."""

    def __init__(self, config: AdminConfig | None = None) -> None:
        self._config = AdminConfig() if config is None else read_config(config, AdminConfig)

    def _run_with_client[Result](self, work: Callable[[sync.Client], Result]) -> Result:
        config = self._config
        connection_config = ConnectionConfig(
            config.compression_type,
            config.tls_cert_path,
            config.tls_key_path,
            config.principal,
            config.auth_token,
        )
        seconds = call_seconds(
            config.request_timeout_ms, config.max_retries, config.retry_backoff_ms
        )
        options = connection_options(connection_config)
        with official_errors(), connect_sync(config.brokers, options, seconds) as client:
            return work(client)

    def create_topic(self, topic: str, definition: TopicDefinitionPatch) -> TopicDefinition:
        """Create a topic, or return the existing one if it has the given settings."""
        return self._run_with_client(
            lambda client: _convert_definition(client.create_topic(topic, **asdict(definition)))
        )

    def update_topic(self, topic: str, patch: TopicDefinitionPatch) -> TopicDefinition:
        """Change an existing topic."""
        settings = asdict(patch)
        # A patch can restate settings that never change, for which alter_topic() has no options.
        return self._run_with_client(
            lambda client: _convert_definition(
                client.portal.call(define_topic(client.inner, topic, settings, "alter"))
            )
        )

    def delete_topic(
        self, topic: str, options: DeleteTopicOptions | None = None
    ) -> DeleteTopicResult:
        """Delete a topic."""
        missing_ok = options is not None and options.if_exists
        result = self._run_with_client(
            lambda client: client.delete_topic(topic, missing_ok=missing_ok)
        )
        return DeleteTopicResult(topic, result.deleted, result.cleanup_pending)

    def truncate_topic(self, topic: str, options: TruncateTopicOptions) -> TruncateTopicResult:
        """Remove all records of a topic."""
        revision = options.expected_revision
        result = self._run_with_client(lambda client: client.truncate_topic(topic, revision))
        return TruncateTopicResult(
            topic=topic,
            truncated=result.truncated,
            revision=result.revision,
            lifecycle_epoch=result.lifecycle_epoch,
            leo=result.leo,
            hwm=result.hwm,
            cleanup_pending=result.cleanup_pending,
        )


def _convert_definition(definition: responses.TopicDefinition) -> TopicDefinition:
    return TopicDefinition(
        topic=definition.topic,
        revision=definition.revision,
        lifecycle_epoch=definition.lifecycle_epoch,
        partitions=definition.partitions,
        replication_factor=definition.replication_factor,
        idempotent=definition.idempotent,
        event_sourcing=definition.event_sourcing,
        cleanup_policy=definition.cleanup_policy,
        retention_hours=definition.retention_hours,
        retention_bytes=definition.retention_bytes,
        partitioner=definition.partitioner,
        auth_policy=definition.auth_policy,
        read_acl=list(definition.read_acl),
        write_acl=list(definition.write_acl),
    )
