"""Cursus, a message broker that stores each topic as a partitioned log.

This module exports the same names as the official client (the distribution ``cursus-client``), so
that existing programs continue to work. New programs should use :mod:`cursus.client`. Each name is
imported on first use, so that importing ``cursus`` is fast.

PYTEST_DONT_REWRITE keeps pytest from warning if this package was imported before it starts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

__version__ = "0.33.0"

#: The public names of the official client, grouped by the module that defines them in this project.
_NAMES = {
    "cursus.admin": (
        "AdminClient",
        "AdminConfig",
        "DeleteTopicOptions",
        "DeleteTopicResult",
        "TopicDefinition",
        "TopicDefinitionPatch",
        "TruncateTopicOptions",
        "TruncateTopicResult",
    ),
    "cursus.async_consumer": ("AsyncConsumer",),
    "cursus.async_eventstore": ("AsyncEventStore",),
    "cursus.async_producer": ("AsyncProducer",),
    "cursus.config": ("ConsumerConfig", "ProducerConfig"),
    "cursus.consumer": ("Consumer",),
    "cursus.errors": (
        "AuthenticationRequiredError",
        "AuthorizationDeniedError",
        "BrokerError",
        "ConnectionError",
        "ConsumerClosedError",
        "CursusError",
        "NotLeaderError",
        "ProducerClosedError",
        "ProducerFencedError",
        "ProtocolError",
        "TopicNotFoundError",
        "ValidationError",
    ),
    "cursus.eventstore": ("EventStore",),
    "cursus.metrics": ("ClientMetrics", "MetricsSnapshot", "classify_error"),
    "cursus.offsets": ("OffsetClient", "PartitionOffsetRange"),
    "cursus.producer": ("Producer",),
    "cursus.transaction": ("ProducerSession", "TransactionStatus", "TransactionalProducer"),
    "cursus.types": (
        "AckResponse",
        "Acks",
        "AppendResult",
        "AutoOffsetReset",
        "ConsumerMode",
        "Event",
        "IsolationLevel",
        "Message",
        "Snapshot",
        "StreamData",
        "StreamEvent",
        "TopicCleanupPolicy",
        "TransactionalOffsetMetadata",
    ),
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names}

if TYPE_CHECKING:  # type checkers need these imports
    from cursus.admin import *
    from cursus.async_consumer import *
    from cursus.async_eventstore import *
    from cursus.async_producer import *
    from cursus.config import *
    from cursus.consumer import *
    from cursus.errors import *
    from cursus.eventstore import *
    from cursus.metrics import *
    from cursus.offsets import *
    from cursus.producer import *
    from cursus.transaction import *
    from cursus.types import *
else:  # type checkers cannot read a computed list
    __all__ = list(_MODULES)


def __getattr__(name: str) -> Any:
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module 'cursus' has no attribute {name!r}")
    from importlib import import_module

    value = globals()[name] = getattr(import_module(module), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULES})
