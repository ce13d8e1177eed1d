"""Parse broker addresses and open connections for the client. A failure names its cause.

The cause can be an unknown host name, a port on which nothing listens, a port that requires TLS, an
expired certificate, or a server that is not a Cursus broker.

Source: docs/spec/wire-v2.md, sections 1, 3 and 11.
"""

import _thread
import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from typing import Any, Final

import msgspec

from cursus.client.errors import AuthenticationFailed, ConnectionFailed
from cursus.client.network.connection import BrokerConnection
from cursus.formats.arguments import ArgumentError
from cursus.wire.arguments import command_payload
from cursus.wire.command import CommandPayload
from cursus.wire.compression import Compression
from cursus.wire.errors import WireError
from cursus.wire.frame import Command
from cursus.wire.negotiation import Offer
from cursus.wire.tls import TlsLayer

DEFAULT_PORT: Final = 9000
CONNECT_SECONDS: Final = 5.0
#: Share of the connection time that is reserved for :meth:`BrokerConnection.probe`.
_PROBE_FRACTION: Final = 0.1
#: OpenSSL error numbers for a rejected certificate.
_EXPIRED, _WRONG_HOST = {9, 10}, {62, 63, 64}
# The first bytes that a TLS server and an HTTP server send in response to our protocol.
_TLS_ALERT, _HTTP = b"\x15\x03", b"HTTP/"
_TLS_REQUIRED_MESSAGE: Final = "the broker expects TLS on this port, and the client does not use it"
_RESET_ERRORS: Final = (ConnectionResetError, BrokenPipeError)


class Address(msgspec.Struct, frozen=True):
    """The address of a broker, with the TLS settings and credentials to use there."""

    host: str = "localhost"
    port: int = DEFAULT_PORT
    tls: ssl.SSLContext | None = None
    principal: str = ""
    token: str = ""
    compression: Compression = Compression.NONE

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __repr__(self) -> str:
        return f"Address({self})"  # do not print the token


def parse_address(text: str) -> tuple[str, int]:
    """Parse ``host``, ``host:port`` or ``[::1]:port``. Raises ``ArgumentError``."""
    if any(character in text for character in "/@,"):
        raise ArgumentError(  # without the text, because a URL may contain a token
            "the address must be one host and port, such as localhost:9000, and not a URL or a "
            "list; leave out a scheme such as tcp://, a login and a path"
        )
    host, colon, port = text.rpartition(":")
    if not colon or (":" in host and not host.startswith("[")):
        host = text
        port = str(DEFAULT_PORT)
    host = host.strip("[]")
    if not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise ArgumentError(f"{text!r} is not an address such as localhost:9000")
    return host, int(port)


#: Opens the transport for a connection. Raises the same errors as ``loop.create_connection``.
Dial = Callable[[Address, Callable[[], BrokerConnection], float], Awaitable[object]]


async def dial(
    address: Address, make_connection: Callable[[], BrokerConnection], seconds: float
) -> None:
    """Connect over TCP, with TLS if the address requires it."""
    loop = asyncio.get_running_loop()  # its TCP transports set TCP_NODELAY
    if address.tls is None:
        await loop.create_connection(make_connection, sock=await _connect_socket(address))
    else:
        layer = TlsLayer(make_connection(), address.tls, address.host)
        await loop.create_connection(lambda: layer, sock=await _connect_socket(address))
        await layer.handshake(seconds)


async def _connect_socket(address: Address) -> socket.socket:
    """Connect to the first IP address of the host that accepts. Raises ``OSError``."""
    errors: list[OSError] = []
    for family, kind, protocol, _name, target in await _resolve_host(address):
        with ExitStack() as unless_connected:
            try:
                sock = unless_connected.enter_context(socket.socket(family, kind, protocol))
                sock.setblocking(False)
                await asyncio.get_running_loop().sock_connect(sock, target)
            except OSError as error:
                errors.append(error)
                continue
            unless_connected.pop_all()
            return sock
    # A refusal says more than the error of an address family that this machine lacks.
    refusals = [error for error in errors if isinstance(error, ConnectionRefusedError)]
    raise (refusals or errors or [socket.gaierror("the host has no address")])[0]


async def _resolve_host(address: Address) -> Sequence[tuple[Any, ...]]:
    """Look up the host in a thread of its own.

    The event loop would use its thread pool. Python shuts that down when the main thread ends,
    before other threads and ``atexit`` functions have sent their last records.
    """
    target = address.host, address.port
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            socket.inet_pton(family, address.host)
            return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", target)]
    result: Future[Sequence[tuple[Any, ...]]] = Future()
    result.set_running_or_notify_cancel()

    def resolve() -> None:
        try:
            result.set_result(socket.getaddrinfo(*target, type=socket.SOCK_STREAM))
        except Exception as error:
            result.set_exception(error)

    try:  # Thread.start() would wait, and under gevent run other greenlets inside this task
        _thread.start_new_thread(resolve, ())
    except RuntimeError:  # the process has reached its limit of threads
        resolve()
    return await asyncio.wrap_future(result)


async def connect(
    address: Address, deadline: float, dial_function: Dial = dial
) -> BrokerConnection:
    """Connect, negotiate and log in. Returns the open connection.

    Raises :class:`ConnectionFailed` or :class:`AuthenticationFailed`.
    """
    loop = asyncio.get_running_loop()
    compressions = (address.compression, Compression.NONE)
    # Propose the configured compression, with no compression as the fallback.
    offer = Offer(compressions if address.compression else compressions[:1])
    connection = BrokerConnection(loop, offer, str(address))
    seconds = max(min(deadline - loop.time(), CONNECT_SECONDS), 0.001)
    connected = False
    try:
        async with asyncio.timeout(seconds * (1 - _PROBE_FRACTION)):
            await dial_function(address, lambda: connection, seconds)
            connected = True
            await connection.opened
            if address.principal or address.token:
                await connection.ask(Command.AUTH, _encode_login(address), loop.time() + seconds)
    except AuthenticationFailed:
        connection.abort()
        raise
    except (OSError, WireError, ConnectionFailed) as error:
        if connected and isinstance(error, TimeoutError) and not connection.first_bytes:
            await connection.probe(seconds * _PROBE_FRACTION)
        connection.abort()
        diagnosis = None
        if dial_function is dial:
            diagnosis = await _probe_tls_mismatch(address, connection, error, connected, deadline)
        code, text = diagnosis or _diagnose(address, connection, error, connected, seconds)
        raise ConnectionFailed(text, code=code, host=str(address)) from error
    except BaseException:
        connection.abort()
        raise
    return connection


def _encode_login(address: Address) -> CommandPayload:
    login = {"principal": address.principal, "token": address.token}
    try:
        return command_payload(Command.AUTH, login)
    except WireError:  # its message quotes the token
        text = (
            "the principal or the token contains whitespace or 'message=', which the protocol "
            "cannot carry; a token file must have the token and nothing else"
        )
        raise AuthenticationFailed(text, code="authentication_failed", host=str(address)) from None


async def _probe_tls_mismatch(
    address: Address,
    connection: BrokerConnection,
    error: Exception,
    connected: bool,
    deadline: float,
) -> tuple[str, str] | None:
    """Return an error code and message if a second connection shows that only one side uses TLS."""
    if address.tls is None:
        closed_silently = (
            connected and not connection.first_bytes and isinstance(error, ConnectionError)
        )
        if closed_silently and await _speaks_tls(address, deadline):
            return "tls_required", _TLS_REQUIRED_MESSAGE
    else:
        reset_in_handshake = not connected and isinstance(error, _RESET_ERRORS)
        if reset_in_handshake and await _speaks_without_tls(address, deadline):
            return (
                "tls_not_expected",
                "the broker does not use TLS on this port, and the client does",
            )
    return None


async def _speaks_tls(address: Address, deadline: float) -> bool:
    """Check whether the server accepts TLS on this port.

    Call this after the server has closed a connection without TLS.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout_at(min(deadline, loop.time() + 1)):
            transport, _ = await loop.create_connection(
                asyncio.Protocol,
                sock=await _connect_socket(address),
                ssl=context,
                server_hostname=address.host,
            )
    except OSError:
        return False
    transport.abort()
    return True


async def _speaks_without_tls(address: Address, deadline: float) -> bool:
    """Check whether a broker negotiates without TLS on this port. No credentials are sent.

    Such a broker closes the connection during the TLS handshake, but so does one that is stopping.
    """
    loop = asyncio.get_running_loop()
    connection = BrokerConnection(loop, Offer((Compression.NONE,)), str(address))
    try:
        async with asyncio.timeout_at(min(deadline, loop.time() + 1)):
            await loop.create_connection(lambda: connection, sock=await _connect_socket(address))
            await connection.opened
    except OSError, WireError, ConnectionFailed:
        return False
    finally:
        connection.abort()
    return True


def _diagnose(
    address: Address,
    connection: BrokerConnection,
    error: Exception,
    connected: bool,
    seconds: float,
) -> tuple[str, str]:
    """Return the error code and message for a failed connection attempt.

    ``connected`` means that the transport was established, so that the negotiation has failed.
    """
    if isinstance(error, ConnectionFailed):
        return error.code, error.message
    if connection.first_bytes.startswith(_TLS_ALERT):
        return "tls_required", _TLS_REQUIRED_MESSAGE
    if connection.first_bytes.startswith(_HTTP):
        return "not_a_broker", "an HTTP server responds on this port, not a Cursus broker"
    if isinstance(error, ssl.SSLCertVerificationError):
        return _diagnose_certificate(address, error)
    if isinstance(error, socket.gaierror):
        text = f"the host name {address.host} cannot be resolved"
        if "," in address.host or "/" in address.host:
            text += '; address must be one "host:port", not a list or a URL'
        return "unknown_host", text
    if isinstance(error, ConnectionRefusedError):
        return "connection_refused", "connection refused: nothing listens on this port"
    if isinstance(error, TimeoutError):
        if not connected:
            return "no_answer", f"no response to the connection attempt within {seconds:.3g} s"
        text = (
            "connected, no response to the negotiation: the broker may be at its connection limit"
        )
        return "no_answer", text
    if isinstance(error, ssl.SSLError) and not connected:
        return (
            "tls_not_expected",
            f"the TLS handshake failed; the port may be without TLS ({error})",
        )
    if isinstance(error, WireError) and not error.code.startswith("frame_truncated"):
        return "not_a_broker", f"the response is not that of a Cursus broker ({error.message})"
    if connected:
        return "connection_lost", "the connection was closed during the negotiation"
    if address.tls is not None and isinstance(error, _RESET_ERRORS):
        return "connection_lost", "the connection was closed during the TLS handshake"
    return "connection_lost", str(error.args[-1] if error.args else error)


def _diagnose_certificate(address: Address, error: ssl.SSLCertVerificationError) -> tuple[str, str]:
    reason = getattr(error, "verify_message", "") or str(error)
    number = getattr(error, "verify_code", 0)
    if number in _EXPIRED:
        return "certificate_expired", f"the broker's certificate is not valid now ({reason})"
    if number in _WRONG_HOST:
        text = f"the broker's certificate is for another host name than {address.host}"
        return "wrong_host_name", f"{text} ({reason})"
    return "unknown_authority", f"the client does not trust the certificate's authority ({reason})"
