"""The exceptions of the official client (``cursus-client``), and conversions to them.

The classes that imitate the official client are built on :mod:`cursus.client`, which has other,
more detailed exceptions. They convert each of those, and keep the original as ``__cause__``:

* :func:`to_official_error` is the usual conversion. It chooses the official class.
* :func:`to_broker_error` always gives a :class:`BrokerError`, even after a network failure.
* :func:`to_send_error` converts the error of a producer's ``send()``.

If the broker refuses a consumer or an event store, one program expects ``ConnectionError`` and
another ``BrokerError``. So :class:`RequestError` and its subclasses inherit from both.
"""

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
    """The broker sent an invalid response, or the negotiation or the login failed."""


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
        not_executed = self.error_class == "routing" or self.fields.get("outcome") == "not_accepted"
        return self.retryable and (idempotent or not_executed)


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


class RequestError(ConnectionError, BrokerError):
    """A failed request that programs may catch as either of the two classes."""


class _LoginRequiredRequestError(RequestError, AuthenticationRequiredError):
    pass


class _DeniedRequestError(RequestError, AuthorizationDeniedError):
    pass


class _InvalidRequestError(RequestError, ValidationError):
    pass


class _FencedRequestError(RequestError, ProducerFencedError):
    pass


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
#: For each class of refusals, its subclass that is a :class:`ConnectionError` too.
_AS_CONNECTION_ERROR: dict[type[BrokerError], type[BrokerError]] = {
    BrokerError: RequestError,
    AuthenticationRequiredError: _LoginRequiredRequestError,
    AuthorizationDeniedError: _DeniedRequestError,
    ValidationError: _InvalidRequestError,
    ProducerFencedError: _FencedRequestError,
}


def to_official_error(
    error: CursusError, *, refusal_is_connection_error: bool = False
) -> CursusError:
    """Convert an error to the exception that the official client would raise.

    If the broker refused a request, the result is a :class:`BrokerError`. With
    ``refusal_is_connection_error``, it is a :class:`ConnectionError` too, as in the official
    consumer and event store. A version conflict is only a :class:`ConnectionError`, because
    programs distinguish it from other refusals by this class.
    """
    if isinstance(error, BrokerError | ConnectionError | ProtocolError):
        return error
    if isinstance(error, client.RecordsLost) and isinstance(error.__cause__, CursusError):
        return to_official_error(
            error.__cause__, refusal_is_connection_error=refusal_is_connection_error
        )
    is_login_failure = (
        isinstance(error, client.AuthenticationFailed) and error.code != "authentication_required"
    )
    if is_login_failure or error.code in {"not_a_broker", "bad_answer"}:
        return ProtocolError(error.message, code=error.code, fields=error.fields, host=error.host)
    if _is_network_failure(error) or isinstance(error, client.VersionConflict):
        return ConnectionError(_format_connection_text(error), code=error.code, fields=error.fields)
    cause = error.__cause__
    is_connection_error = (
        refusal_is_connection_error
        or isinstance(error, client.OutcomeUnknown)
        or (isinstance(cause, CursusError) and _is_network_failure(cause))
    )
    return to_broker_error(error, is_connection_error=is_connection_error)


def to_send_error(error: CursusError) -> CursusError:
    """Convert an error of a producer's ``send()``."""
    if isinstance(error, client.ClientClosed):
        return client.convert_error(error, ProducerClosedError)
    return to_official_error(error)


def _format_connection_text(error: CursusError) -> str:
    return f"{error.code}: {error}{_format_fields(error)}"


def _format_fields(error: CursusError) -> str:
    """Return the fields as in the official client's messages, which programs search."""
    pairs = [f"{name}={value}" for name, value in error.fields.items() if name != "reason"]
    return f" [{' '.join(pairs)}]" if pairs else ""


def _is_network_failure(error: CursusError) -> bool:
    # An error with the field ``outcome`` is a response of the broker, so the network has worked.
    unanswered = isinstance(error, client.OutcomeUnknown) and "outcome" not in error.fields
    return unanswered or isinstance(error, client.ConnectionFailed)


def to_broker_error(error: CursusError, *, is_connection_error: bool = False) -> BrokerError:
    """Convert an error to the :class:`BrokerError` for its code."""
    kind, retryable = classify(error.code)
    name = kind.name.lower()
    error_type = _BY_CODE.get(error.code) or _BY_CLASS.get(name, BrokerError)
    if isinstance(error, client.TransactionAborted):
        retryable = False
    # Programs search the text for the code.
    code_suffix = "" if error.code in error.message else f" ({error.code})"
    code_suffix += _format_fields(error)
    message = error.message + code_suffix
    if is_connection_error:
        error_type, message = _AS_CONNECTION_ERROR[error_type], _format_connection_text(error)
    return error_type(
        error.code,
        error_class=name,
        retryable=retryable,
        message=message,
        fields=error.fields,
        response=f"{error}{code_suffix}",
    )
