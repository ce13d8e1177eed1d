"""A client for a running broker.

:class:`Client`, :class:`Producer`, :class:`Consumer`, :class:`Transaction` and :class:`EventStore`
use asyncio. :mod:`cursus.client.sync` has the same classes for programs without asyncio.

Start with ``client``, which has the administrative calls. ``producer`` and ``consumer`` build on
the connections in ``network``.
"""

from cursus.client.batches import Extras, Record
from cursus.client.client import Client
from cursus.client.consumer.consumer import Consumer, PartitionStatus
from cursus.client.errors import (
    AuthenticationFailed,
    BrokerFailed,
    ClientClosed,
    CommitFenced,
    Conflict,
    ConnectionFailed,
    CursusError,
    Fenced,
    InvalidRequest,
    NotAccepted,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    RecordsLost,
    TransactionAborted,
    Unavailable,
    VersionConflict,
)
from cursus.client.events import AggregateSnapshot, Appended, EventStore, History
from cursus.client.network.responses import (
    Assignment,
    Deleted,
    Description,
    GroupMember,
    GroupStatus,
    PartitionOffsets,
    TopicDefinition,
    TransactionStatus,
    Truncated,
)
from cursus.client.placement import cursus_client_partitioner
from cursus.client.producer.producer import Producer
from cursus.client.producer.sender import Delivery, Receipt
from cursus.client.transaction import Transaction
from cursus.formats.arguments import ArgumentError

__all__ = [
    "AggregateSnapshot",
    "Appended",
    "ArgumentError",
    "Assignment",
    "AuthenticationFailed",
    "BrokerFailed",
    "Client",
    "ClientClosed",
    "CommitFenced",
    "Conflict",
    "ConnectionFailed",
    "Consumer",
    "CursusError",
    "Deleted",
    "Delivery",
    "Description",
    "EventStore",
    "Extras",
    "Fenced",
    "GroupMember",
    "GroupStatus",
    "History",
    "InvalidRequest",
    "NotAccepted",
    "NotFound",
    "OutcomeUnknown",
    "PartitionOffsets",
    "PartitionStatus",
    "PermissionDenied",
    "Producer",
    "Receipt",
    "Record",
    "RecordsLost",
    "TopicDefinition",
    "Transaction",
    "TransactionAborted",
    "TransactionStatus",
    "Truncated",
    "Unavailable",
    "VersionConflict",
    "cursus_client_partitioner",
]
