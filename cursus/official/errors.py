"""The exceptions of the official client (``cursus-client``), and conversions to them.

The classes that imitate the official client are built on :mod:`cursus.client`, which has other,
more detailed exceptions. They convert each of those, and keep the original as ``__cause__``:

* :func:`to_official_error` is the usual conversion. It chooses the official class.
* :func:`to_broker_error` always gives a :class:`BrokerError`, even after a network failure.
* :func:`add_official_class` keeps the original class too, so that a program can catch either.

One failure can also need two official classes. If the broker refuses a consumer, one program
expects ``ConnectionError`` and another ``BrokerError``. :func:`merge_errors` then creates a class
that inherits from both, so that both ``except`` clauses match.
"""

from collections.abc import Mapping
from typing import Any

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


class ProducerClosedError(CursusError):
    """``send()`` was called before ``start()`` or after ``close()``."""


class ConsumerClosedError(CursusError):
    """This client never raises this exception. It exists because programs may import it."""


class TopicNotFoundError(CursusError):
    """This client never raises this exception. It exists because programs may import it."""


class NotLeaderError(CursusError):
    """This client never raises this exception. It exists because programs may import it."""


_COMBINED_CLASSES: dict[tuple[type, type], type[CursusError]] = {}
_BY_CLASS = {"validation": ValidationError, "authorization": AuthorizationDeniedError}
_BY_CODE = {
    "authentication_required": AuthenticationRequiredError,
    "producer_fenced": ProducerFencedError,
    "stale_producer_epoch": ProducerFencedError,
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
    connection_error = ConnectionError(
        f"{error.code}: {error}{_format_fields(error)}", code=error.code, fields=error.fields
    )
    if _is_network_failure(error) or isinstance(error, client.VersionConflict):
        return connection_error
    if isinstance(error, client.OutcomeUnknown) or refusal_is_connection_error:
        return merge_errors(connection_error, to_broker_error(error))
    cause = error.__cause__
    if isinstance(cause, CursusError) and _is_network_failure(cause):
        return merge_errors(to_broker_error(error), connection_error)
    return to_broker_error(error)


def _format_fields(error: CursusError) -> str:
    """Return the fields as in the official client's messages, which programs search."""
    pairs = [f"{name}={value}" for name, value in error.fields.items() if name != "reason"]
    return f" [{' '.join(pairs)}]" if pairs else ""


def _is_network_failure(error: CursusError) -> bool:
    # An error with the field ``outcome`` is a response of the broker, so the network has worked.
    unanswered = client.is_outcome_unknown(error) and "outcome" not in error.fields
    return unanswered or isinstance(error, client.ConnectionFailed)


def to_broker_error(error: CursusError) -> BrokerError:
    """Convert an error to the :class:`BrokerError` for its code."""
    kind, retryable = classify(error.code)
    name = kind.name.lower()
    error_type = _BY_CODE.get(error.code) or _BY_CLASS.get(name, BrokerError)
    if isinstance(error, client.TransactionAborted):
        retryable = False
    # Programs search the text for the code.
    code_suffix = "" if error.code in error.message else f" ({error.code})"
    code_suffix += _format_fields(error)
    return error_type(
        error.code,
        error_class=name,
        retryable=retryable,
        message=error.message + code_suffix,
        fields=error.fields,
        response=f"{error}{code_suffix}",
    )


def merge_errors(error: CursusError, other: CursusError) -> CursusError:
    """Return a copy of ``error`` that also has the class and the attributes of ``other``."""
    return _joined(type(error), type(other), error.args, vars(other) | vars(error), cause=None)


def _joined(
    first: type[CursusError],
    second: type[CursusError],
    args: tuple[Any, ...],
    state: Mapping[str, Any],
    cause: BaseException | None,
) -> CursusError:
    """Create an error that is an instance of both classes. Pickled errors name this function."""
    kind = _combine_classes(first, second)
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    error.__cause__ = cause
    return error


def _combine_classes(first: type[CursusError], second: type[CursusError]) -> type[CursusError]:
    """Return an exception class that inherits from both classes."""

    def reduce(error: CursusError) -> tuple[Any, ...]:  # pickle cannot find the class by its name
        _error_type, args, state, cause = CursusError.__reduce__(error)[1]
        return _joined, (first, second, args, state, cause)

    if issubclass(second, first):
        return second
    if (first, second) not in _COMBINED_CLASSES:
        members = {"__reduce__": reduce, "__module__": first.__module__}
        _COMBINED_CLASSES[first, second] = type(first.__name__, (first, second), members)
    return _COMBINED_CLASSES[first, second]


def add_official_class(error: CursusError) -> CursusError:
    """Give an error the official class, besides the class that it has."""
    if isinstance(error, client.ClientClosed):
        return merge_errors(error, ProducerClosedError(error.message))
    return merge_errors(error, to_official_error(error))
