"""Cursus, a message broker that stores each topic as a partitioned log.

This module exports the same names as the official client (the distribution ``cursus-client``), so
that existing programs continue to work. New programs should use :mod:`cursus.client`.

PYTEST_DONT_REWRITE keeps pytest from warning if this package was imported before it starts.
"""

from cursus.official import module_paths
lazy from cursus import config, errors, types  # noqa: F401
lazy from cursus.official.admin import (
    AdminClient,
    AdminConfig,
    DeleteTopicOptions,
    DeleteTopicResult,
    TopicDefinition,
    TopicDefinitionPatch,
    TruncateTopicOptions,
    TruncateTopicResult,
)
lazy from cursus.official.async_consumer import AsyncConsumer
lazy from cursus.official.async_eventstore import AsyncEventStore
lazy from cursus.official.async_producer import AsyncProducer
lazy from cursus.official.config import ConsumerConfig, ProducerConfig
lazy from cursus.official.consumer import Consumer
lazy from cursus.official.errors import (
    AuthenticationRequiredError,
    AuthorizationDeniedError,
    BrokerError,
    ConnectionError,
    ConsumerClosedError,
    CursusError,
    NotLeaderError,
    ProducerClosedError,
    ProducerFencedError,
    ProtocolError,
    TopicNotFoundError,
    ValidationError,
)
lazy from cursus.official.eventstore import EventStore
lazy from cursus.official.metrics import ClientMetrics, MetricsSnapshot, classify_error
lazy from cursus.official.offsets import OffsetClient, PartitionOffsetRange
lazy from cursus.official.producer import Producer
lazy from cursus.official.transaction import (
    ProducerSession,
    TransactionalProducer,
    TransactionStatus,
)
lazy from cursus.official.types import (
    AckResponse,
    Acks,
    AppendResult,
    AutoOffsetReset,
    ConsumerMode,
    Event,
    IsolationLevel,
    Message,
    Snapshot,
    StreamData,
    StreamEvent,
    TopicCleanupPolicy,
    TransactionalOffsetMetadata,
)

__version__ = "0.34.0"
__all__ = [
    "AckResponse",
    "Acks",
    "AdminClient",
    "AdminConfig",
    "AppendResult",
    "AsyncConsumer",
    "AsyncEventStore",
    "AsyncProducer",
    "AuthenticationRequiredError",
    "AuthorizationDeniedError",
    "AutoOffsetReset",
    "BrokerError",
    "ClientMetrics",
    "ConnectionError",
    "Consumer",
    "ConsumerClosedError",
    "ConsumerConfig",
    "ConsumerMode",
    "CursusError",
    "DeleteTopicOptions",
    "DeleteTopicResult",
    "Event",
    "EventStore",
    "IsolationLevel",
    "Message",
    "MetricsSnapshot",
    "NotLeaderError",
    "OffsetClient",
    "PartitionOffsetRange",
    "Producer",
    "ProducerClosedError",
    "ProducerConfig",
    "ProducerFencedError",
    "ProducerSession",
    "ProtocolError",
    "Snapshot",
    "StreamData",
    "StreamEvent",
    "TopicCleanupPolicy",
    "TopicDefinition",
    "TopicDefinitionPatch",
    "TopicNotFoundError",
    "TransactionStatus",
    "TransactionalOffsetMetadata",
    "TransactionalProducer",
    "TruncateTopicOptions",
    "TruncateTopicResult",
    "ValidationError",
    "classify_error",
]

module_paths.install()
