"""Transactions with the API of the official client.

The broker does not support transactions yet. Programs can create a :class:`TransactionalProducer`,
but all its methods raise :class:`cursus.errors.BrokerError`.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import NoReturn, Self

from cursus.config import ConnectionConfig, connection_options
from cursus.errors import BrokerError
from cursus.types import ProducerSession, TransactionStatus

__all__ = ["ProducerSession", "TransactionStatus", "TransactionalProducer", "unsupported"]


def unsupported(what: str) -> NoReturn:
    """Raise an error about a feature that the broker does not support yet."""
    text = f"this version of the Cursus broker does not support {what} yet"
    raise BrokerError("unsupported", "validation", False, text)


class TransactionalProducer:
    """Publishes records and commits offsets in one atomic transaction."""

    def __init__(
        self,
        transactional_id: str,
        brokers: list[str] | None = None,
        *,
        compression_type: str = "none",
        tls_cert_path: str | None = None,
        tls_key_path: str | None = None,
        principal: str | None = None,
        auth_token: str | None = None,
        timeout_ms: int = 5000,
        max_retries: int = 3,
        backoff_ms: int = 100,
    ) -> None:
        self.transactional_id = transactional_id
        self.producer_id = ""
        self.epoch = 0
        connection_options(
            ConnectionConfig(compression_type, tls_cert_path, tls_key_path, principal, auth_token)
        )

    def init_producer_id(self) -> ProducerSession:
        """Get a new epoch, so that the broker refuses earlier producers with the same ID."""
        unsupported("transactions")

    def begin_transaction(self) -> None:
        """Begin a transaction."""
        unsupported("transactions")

    def publish(self, topic: str, message: str, *, partition: int = -1, key: str = "") -> None:
        """Add a record to the transaction."""
        unsupported("transactions")

    def send_offsets_to_transaction(
        self, topic: str, group: str, member: str, generation: int, offsets: dict[int, int]
    ) -> None:
        """Add the offsets of a consumer group to the transaction."""
        unsupported("transactions")

    def commit_transaction(self) -> None:
        """Commit the transaction, which makes its records visible."""
        unsupported("transactions")

    def abort_transaction(self) -> None:
        """Abort the transaction and discard its records."""
        unsupported("transactions")

    def transaction(self) -> AbstractContextManager[Self]:
        """Return a context manager that runs its block in a transaction."""
        unsupported("transactions")

    def status(self) -> TransactionStatus:
        """Return the state of the last transaction."""
        unsupported("transactions")

    def __enter__(self) -> Self:
        unsupported("transactions")

    def __exit__(self, *_exception: object) -> None:
        """Do nothing, because ``__enter__`` always raises an error."""
