"""The exceptions of the official client.

Programs that were written for the official client catch these exceptions. The classes in
:mod:`cursus.client` raise more detailed exceptions, which are available as ``__cause__``.
"""

from __future__ import annotations

from collections.abc import Mapping

from cursus.client import errors as client
from cursus.client.errors import CursusError
from cursus.wire.error_codes import classify

__all__ = [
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
]


class ConnectionError(CursusError):
    """The connection failed, or the broker refused a consumer or an event store."""


class ProtocolError(CursusError):
    """The broker sent an invalid answer, or the negotiation or the login failed."""


class BrokerError(CursusError):
    """The broker refused a request."""

    def __init__(
        self,
        code: str,
        error_class: str = "",
        retryable: bool = False,
        message: str = "",
        fields: Mapping[str, str] | None = None,
        *,
        response: str = "",
    ) -> None:
        super().__init__(message or code, code=code, fields=fields)
        self.error_class = error_class
        self.retryable = retryable
        self.response = response

    def can_retry(self, *, idempotent: bool) -> bool:
        """Check whether the request can safely be sent again.

        A request that is not ``idempotent`` can safely be sent again only if the broker has not
        executed it.
        """
        untouched = self.error_class == "routing" or self.fields.get("outcome") == "not_accepted"
        return self.retryable and (idempotent or untouched)


class AuthenticationRequiredError(BrokerError):
    """The broker requires a login."""


class AuthorizationDeniedError(BrokerError):
    """The principal does not have permission for the request."""

    @property
    def topic(self) -> str:
        """The topic whose policy denied the request, or ``""`` if the broker named none."""
        return self.fields.get("topic", "")

    @property
    def operation(self) -> str:
        """``read`` or ``write``, or ``""`` if the broker named no operation."""
        return self.fields.get("operation", "")


class ValidationError(BrokerError):
    """The request is invalid."""


class ProducerFencedError(BrokerError):
    """Another producer has replaced this producer."""


class ProducerClosedError(CursusError):
    """``send()`` was called before ``start()`` or after ``close()``."""


class ConsumerClosedError(CursusError):
    """This client never raises this exception. It exists because programs may import it."""


class TopicNotFoundError(CursusError):
    """This client never raises this exception. It exists because programs may import it."""


class NotLeaderError(CursusError):
    """This client never raises this exception. It exists because programs may import it."""


_BY_CLASS = {"validation": ValidationError, "authorization": AuthorizationDeniedError}
_BY_CODE = {
    "authentication_required": AuthenticationRequiredError,
    "producer_fenced": ProducerFencedError,
    "stale_producer_epoch": ProducerFencedError,
}


def official(error: CursusError, *, refusals: bool = True) -> CursusError:
    """Convert an error to the exception that the official client would raise.

    If the broker refused a request, the result is a :class:`BrokerError`. With ``refusals=False``,
    it is a :class:`ConnectionError`.
    """
    if isinstance(error, BrokerError | ConnectionError | ProtocolError):
        return error
    if isinstance(error, client.RecordsLost) and isinstance(error.__cause__, CursusError):
        return official(error.__cause__, refusals=refusals)
    found: CursusError
    login = (
        isinstance(error, client.AuthenticationFailed) and error.code != "authentication_required"
    )
    if login or error.code in {"not_a_broker", "bad_answer"}:
        found = ProtocolError(error.message, code=error.code, fields=error.fields, host=error.host)
    elif isinstance(error, client.TransactionAborted) and refusals:
        kind, _ = classify(error.code)
        found = BrokerError(
            error.code, kind.name.lower(), False, error.message, error.fields, response=str(error)
        )
    elif isinstance(error, client.ConnectionFailed | client.OutcomeUnknown) or not refusals:
        text = f"{error.code}: {error}"
        found = ConnectionError(text, code=error.code, fields=error.fields)
    else:
        kind, retryable = classify(error.code)
        name = kind.name.lower()
        made = _BY_CODE.get(error.code) or _BY_CLASS.get(name, BrokerError)
        found = made(error.code, name, retryable, error.message, error.fields, response=str(error))
    return found
