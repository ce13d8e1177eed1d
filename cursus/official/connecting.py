"""Open connections and convert errors for the classes that imitate the official client.

The official client is the ``cursus-client`` package of upstream Cursus. The modules directly below
``cursus``, such as ``cursus.official.producer``, offer its API on top of :mod:`cursus.client`.
"""

import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from cursus.client import (
    AuthenticationFailed,
    Client,
    ConnectionFailed,
    CursusError,
    Producer,
    sync,
)
from cursus.client.sync import ClientOptions
from cursus.formats.arguments import Seconds, argument_error
from cursus.official.config import (
    LOCAL,
    ConsumerConfig,
    ProducerConfig,
    connection_options,
    read_amount,
)
from cursus.official.errors import to_official_error

#: The time limit in seconds for calls of classes that have no setting for it.
CALL_SECONDS: Final = 10.0
#: How long the official producer and consumer wait for a response.
_RESPONSE_SECONDS: Final = 5.0
_FIRST_BACKOFF_MS: Final = 100


def total_backoff_seconds(max_retries: int, max_backoff_ms: int) -> float:
    """Return how long to retry a failed connection, in seconds.

    The result is the sum of all delays. Each delay is twice as long as the previous delay.
    """
    delays_ms = [min(_FIRST_BACKOFF_MS << n, max_backoff_ms) for n in range(min(max_retries, 50))]
    later_ms = (max_retries - 50) * max_backoff_ms if max_retries > 50 and max_backoff_ms else 0
    return max((sum(delays_ms) + later_ms) / 1000, 0.5)


def call_seconds(timeout_ms: int, max_retries: int, backoff_ms: int) -> float:
    """Return the time limit of a call: its timeout, or its retry delays if they take longer."""
    limit_ms = read_amount("timeout_ms", 5000 if timeout_ms is None else timeout_ms)
    retries = read_amount("max_retries", max_retries or 0)
    delay_ms = read_amount("backoff_ms", backoff_ms or 0)
    delays_ms = retries * delay_ms if delay_ms else 0  # infinity times 0 is NaN
    return Seconds(max(limit_ms, delays_ms) / 1000)


def connect_arguments(
    config: ProducerConfig | ConsumerConfig,
) -> tuple[Sequence[str], ClientOptions, float]:
    """Return the arguments of :func:`connect` for a producer or a consumer."""
    retry_seconds = total_backoff_seconds(config.max_retries, config.max_backoff_ms)
    response_seconds = max(_RESPONSE_SECONDS, getattr(config, "write_timeout_ms", 0) / 1000)
    options = connection_options(config)
    options["timeout"] = Seconds(response_seconds + retry_seconds)
    options["reconnect_timeout"] = max(300.0, retry_seconds)
    return config.brokers, options, retry_seconds


def _read_brokers(brokers: Sequence[str] | None) -> Sequence[str]:
    """Return the addresses to try. An empty value, as from an unset variable, is not localhost."""
    if brokers is None:
        return LOCAL
    entries = brokers.replace(",", " ").split() if isinstance(brokers, str) else brokers
    addresses = [entry for entry in entries if entry and str(entry).strip()]
    if not addresses:
        raise argument_error("brokers", brokers, 'a list of addresses, such as ["localhost:9000"]')
    return addresses


class _Candidates:
    """The brokers that are left to try, each with the time limit for connecting to it.

    Every broker first gets ``seconds``, so that a dead one does not delay the next. One that was
    only silent then gets the whole timeout of a request, if ``options`` has a longer one.
    """

    def __init__(self, brokers: Sequence[str] | None, options: ClientOptions, seconds: float):
        self.timeout = options.get("timeout", seconds)
        self._options = options
        self._left = [(address, seconds) for address in _read_brokers(brokers)]

    def get_next(self) -> tuple[str, ClientOptions]:
        address, seconds = self._left[0]
        return address, {**self._options, "timeout": Seconds(seconds)}

    def record_failure(self, error: AuthenticationFailed | ConnectionFailed) -> None:
        """Move on to the next broker, or raise the official form of the error."""
        if isinstance(error, AuthenticationFailed):
            raise to_official_error(error) from error
        address, seconds = self._left.pop(0)
        if error.code == "no_answer" and seconds < self.timeout:
            self._left.append((address, self.timeout))
        if not self._left:
            raise to_official_error(error) from error


async def connect(brokers: Sequence[str] | None, options: ClientOptions, seconds: float) -> Client:
    """Connect to the first broker in the list that responds.

    Raises :class:`cursus.errors.ConnectionError` if no broker responds, and
    :class:`cursus.errors.ProtocolError` if the login fails.
    """
    candidates = _Candidates(brokers, options, seconds)
    while True:
        address, options = candidates.get_next()
        try:
            client = await Client(address, **options).__aenter__()
        except (AuthenticationFailed, ConnectionFailed) as error:
            candidates.record_failure(error)
        else:
            client.timeout = candidates.timeout
            return client


def connect_sync(
    brokers: Sequence[str] | None, options: ClientOptions, seconds: float
) -> sync.Client:
    """Do the same as :func:`connect`, for programs without asyncio."""
    candidates = _Candidates(brokers, options, seconds)
    while True:
        address, options = candidates.get_next()
        try:
            client = sync.Client(address, **options).__enter__()
        except (AuthenticationFailed, ConnectionFailed) as error:
            candidates.record_failure(error)
        else:
            client.inner.timeout = candidates.timeout
            return client


def require_same_loop(component: Client | Producer) -> None:
    """Refuse a call from another event loop, before the caller changes anything."""
    try:
        component._affinity.check_call()
    except CursusError as error:
        raise to_official_error(error) from error


def may_close(component: Client | Producer) -> bool:
    """Return whether the caller should close ``component``, or leave it alone.

    The result is False in a forked child, because the connections still belong to the parent.
    Raises an error if another event loop is using ``component``.
    """
    try:
        return component._affinity.check_close()
    except CursusError as error:
        raise to_official_error(error) from error


@contextmanager
def official_errors(*, refusal_is_connection_error: bool = False) -> Iterator[None]:
    """Convert the errors of the block with :func:`cursus.official.errors.to_official_error`."""
    try:
        yield
    except CursusError as error:
        converted = to_official_error(
            error, refusal_is_connection_error=refusal_is_connection_error
        )
        if converted is error:
            raise
        raise converted from error


class Connection:
    """A client that connects on first use, and again after :meth:`close` or a fork.

    Programs for the official client often do not close their objects. So the client is also closed
    when this object is no longer used.
    """

    def __init__(self, brokers: Sequence[str] | None, options: ClientOptions, seconds: float):
        self._connect_arguments = (brokers, options, seconds)
        self._locks_by_pid: dict[int, threading.RLock] = {}
        self._client: sync.Client | None = None
        self._finalizer: Callable[[], object] = lambda: None

    @property
    def lock(self) -> threading.RLock:
        """The lock of this process.

        A forked child needs its own, because a thread of the parent may have held the lock during
        the fork, and would never release the child's copy.
        """
        return self._locks_by_pid.setdefault(os.getpid(), threading.RLock())

    def ensure_connected(self) -> sync.Client:
        """Return the connected client. Raises :class:`cursus.errors.ConnectionError`."""
        with self.lock:
            # A client works in a background thread, its ``portal``, which a fork does not copy.
            if self._client is None or self._client.portal.inherited:
                self._client = connect_sync(*self._connect_arguments)
                self._finalizer = weakref.finalize(self, _close_from_any_thread, self._client)
            return self._client

    def close(self) -> None:
        """Close the client, if it is connected."""
        with self.lock:
            self._client = None
            self._finalizer()


def _close_from_any_thread(client: sync.Client) -> None:
    if client.portal.is_current:
        # The garbage collector has called us in the client's own thread, which close() waits for.
        threading.Thread(target=client.close, daemon=True).start()
    else:
        client.close()
