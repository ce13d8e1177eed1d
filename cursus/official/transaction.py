"""Transactions with the API of the official client (``cursus-client``).

This module wraps :class:`cursus.client.sync.Transaction`, with a new one for each transaction.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

from cursus.client import Fenced, TransactionAborted, Unavailable, sync
from cursus.formats.arguments import read_integer
from cursus.official.config import ConnectionConfig, connection_options
from cursus.official.connecting import Connection, call_seconds, official_errors
from cursus.official.errors import (
    ProducerFencedError,
    ValidationError,
    to_broker_error,
)
from cursus.official.types import Key, ProducerSession, TransactionStatus, text_of

__all__ = ["ProducerSession", "TransactionStatus", "TransactionalProducer"]


@contextmanager
def _abort_as_broker_error() -> Iterator[None]:
    """Raise an abort as a plain :class:`BrokerError`, even if a network failure has caused it.

    After a connection error or a retryable one, programs would retry their commit for ever. A
    commit raises ``Unavailable`` only if a lack of disk space has aborted the transaction.
    """
    try:
        yield
    except (TransactionAborted, Unavailable) as error:
        aborted = to_broker_error(error)
        aborted.retryable = False
        raise aborted from error


class TransactionalProducer:
    """Publishes records and commits offsets in one atomic transaction.

    Each transaction gets a new epoch automatically. A producer that was fenced stays fenced until
    the program calls :meth:`init_producer_id`. Every call retries its requests for at most
    ``timeout_ms``, so ``max_retries`` and ``backoff_ms`` have no effect.
    """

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
        options = connection_options(
            ConnectionConfig(compression_type, tls_cert_path, tls_key_path, principal, auth_token)
        )
        self._connection = Connection(
            brokers, options, call_seconds(timeout_ms, max_retries, backoff_ms)
        )
        self._transaction: sync.Transaction | None = None
        self._fencing_error: ProducerFencedError | None = None

    @contextmanager
    def _convert_errors_and_track_epoch(self) -> Iterator[None]:
        """Convert the errors of a call, and keep the producer ID and the epoch up to date."""
        with official_errors():
            try:
                yield
            except Fenced as error:
                self._fencing_error = ProducerFencedError(
                    error.code,
                    error_class="fencing",
                    retryable=False,
                    message=error.message,
                    fields=error.fields,
                    response=str(error),
                )
                raise self._fencing_error from error
            finally:
                if self._transaction is not None and self._transaction.inner.producer_id:
                    inner = self._transaction.inner
                    self.producer_id, self.epoch = inner.producer_id, inner.epoch

    def _replace_transaction(self) -> sync.Transaction:
        """Close the previous transaction, and create the object for the next one.

        A transaction that was inherited through a fork belongs to the parent, and is not closed.
        """
        if self._transaction is not None and not self._transaction.portal.inherited:
            self._transaction.close()
        self._transaction = self._connection.ensure_connected().transaction(
            text_of(self.transactional_id)
        )
        return self._transaction

    def _require_transaction(self) -> sync.Transaction:
        if self._transaction is None:
            text = "there is no transaction; call begin_transaction() first"
            raise ValidationError(
                "transaction_not_open", error_class="validation", retryable=False, message=text
            )
        return self._transaction

    def init_producer_id(self) -> ProducerSession:
        """Get a new epoch, so that the broker refuses earlier producers with the same ID."""
        with self._connection.lock, self._convert_errors_and_track_epoch():
            self._replace_transaction().initialise()
        self._fencing_error = None
        return ProducerSession(self.transactional_id, self.producer_id, self.epoch)

    def begin_transaction(self) -> None:
        """Begin a transaction."""
        if self._fencing_error is not None:
            raise self._fencing_error
        with self._connection.lock, self._convert_errors_and_track_epoch():
            transaction = self._transaction
            # An open transaction refuses to begin again, so its records are not lost silently.
            if transaction is None or transaction.inner.state not in {"new", "open"}:
                transaction = self._replace_transaction()
            transaction.begin()

    def publish(
        self, topic: str, message: str, *, partition: int | None = -1, key: Key | None = ""
    ) -> None:
        """Add a record to the transaction. After a refusal, the transaction cannot commit."""
        number = -1 if partition is None else read_integer("partition", partition)
        explicit_partition = None if number < 0 else number
        with self._convert_errors_and_track_epoch():
            self._require_transaction().send(
                topic, text_of(message), key=text_of(key), partition=explicit_partition
            )

    def send_offsets_to_transaction(
        self, topic: str, group: str, member: str, generation: int, offsets: dict[int, int]
    ) -> None:
        """Add the offsets of a consumer group to the transaction."""
        with self._convert_errors_and_track_epoch():
            self._require_transaction().send_offsets(topic, group, member, generation, offsets)

    def commit_transaction(self) -> None:
        """Commit the transaction, which makes its records visible.

        After a :class:`cursus.errors.ConnectionError`, call this method again to get the result.
        """
        with self._convert_errors_and_track_epoch(), _abort_as_broker_error():
            self._require_transaction().commit()

    def abort_transaction(self) -> None:
        """Abort the transaction and discard its records."""
        with self._convert_errors_and_track_epoch():
            self._require_transaction().abort()

    @contextmanager
    def transaction(self) -> Iterator[Self]:
        """Return a context manager that runs its block in a transaction."""
        with self:
            yield self

    def status(self) -> TransactionStatus:
        """Return the state of the last transaction."""
        with official_errors():
            client = self._connection.ensure_connected()
            status = client.transaction_status(text_of(self.transactional_id))
        return TransactionStatus(
            status.transactional_id, status.state, status.messages, status.offsets
        )

    def close(self) -> None:
        """Abort the open transaction, if there is one, and close the connection."""
        self._transaction = None
        self._connection.close()

    def __enter__(self) -> Self:
        self.begin_transaction()
        return self

    def __exit__(self, *_exception: Any) -> None:
        if self._transaction is not None:
            with self._convert_errors_and_track_epoch(), _abort_as_broker_error():
                self._transaction.__exit__(*_exception)
