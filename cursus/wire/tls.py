"""TLS between a TCP transport and a protocol, with the flow control of plain TCP.

::

    protocol  <-- plain text -->  TlsLayer  <-- TLS records -->  TCP transport

:mod:`ssl` does the cryptography and checks the certificates. This module only moves bytes. The TLS
transport of asyncio (``ssl=``) does not offer what broker and client rely on:

* It does not count the bytes that wait in the TCP transport below it. A producer with ``acks=0``
  would disconnect before its records were sent. The broker would not notice a client that does not
  read, nor count the memory of that client's response.
* It closes the connection as soon as the peer closes its side, even if a response is outstanding.

Source: docs/spec/wire-v2.md, section 1.
"""

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final, cast

#: Bytes that are encrypted at a time. OpenSSL's buffer keeps the largest size that it ever had.
_CHUNK_BYTES: Final = 1 << 16


def client_context(cafile: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies the chain and the host name.

    It trusts the certificates in ``cafile``, or else those that Python's OpenSSL trusts. An
    authority needs no key usage, which plain ``openssl req -x509`` omits, and may be an
    intermediate one.
    """
    context = ssl.create_default_context(cafile=cafile)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """The transport of ``protocol``, and the protocol of a TCP transport.

    A client gives the ``server_hostname`` that the certificate must name. A server gives none.
    ``protocol`` is connected only if the handshake succeeds.
    """

    def __init__(
        self,
        protocol: asyncio.BufferedProtocol,
        context: ssl.SSLContext,
        server_hostname: str | None = None,
    ) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._protocol = protocol
        #: Buffers for the encrypted bytes from and to the TCP transport.
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(
            self._incoming,
            self._outgoing,
            server_side=server_hostname is None,
            server_hostname=server_hostname,
        )
        self._tcp: asyncio.Transport
        self._handshake_ended = asyncio.Event()
        self._error: Exception | None = None
        self._established = self._paused = self._at_eof = False

    async def handshake(self, seconds: float) -> None:
        """Wait for the handshake. If it fails, close the connection and raise ``OSError``."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._handshake_ended.wait()
        finally:
            if not self._established:
                self.abort()
        if not self._established:
            raise self._error or TimeoutError(f"no TLS handshake within {seconds:.3g} s")

    # -- calls from the TCP transport ------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the handshake."""
        self._tcp = cast(asyncio.Transport, transport)  # that of uvloop is no subclass
        self._advance()

    def data_received(self, data: bytes) -> None:
        """Decrypt received bytes. Bytes after the peer's close_notify are ignored."""
        if not self._at_eof:
            self._incoming.write(data)
            self._advance()

    def eof_received(self) -> bool:
        """End the input. A missing close_notify hides nothing, as each frame has a length."""
        if self._established:
            self._end_input()
        return self._established

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the protocol, or end the handshake with an error."""
        error = self._error or exc
        if self._established:
            self._protocol.connection_lost(error)
        else:
            self._error = error or ConnectionResetError("the peer closed the connection")
            self._handshake_ended.set()

    def pause_writing(self) -> None:
        """Tell the protocol that bytes are waiting to be sent."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Tell the protocol that the bytes were sent."""
        self._protocol.resume_writing()

    def _advance(self) -> None:
        """Continue the handshake, then give the protocol as much plain text as it takes."""
        try:
            if not self._established:
                self._ssl.do_handshake()
                self._established = True
                self._handshake_ended.set()
                self._protocol.connection_made(self)
            while self.is_reading() and (self._incoming.pending or self._ssl.pending()):
                self._decrypt()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._fail(error)
        except Exception as error:
            self._fail(error)
            raise
        self._flush_outgoing()
        # TCP resumes only now, so that input cannot pile up here, and EOF cannot overtake it.
        if self.is_reading():
            self._tcp.resume_reading()

    def _decrypt(self) -> None:
        buffer = memoryview(self._protocol.get_buffer(-1))
        if not buffer:
            raise RuntimeError("get_buffer() returned an empty buffer")
        data = self._ssl.read(min(len(buffer), _CHUNK_BYTES))
        if data:
            buffer[: len(data)] = data
            self._protocol.buffer_updated(len(data))
        else:
            self._end_input()

    def _end_input(self) -> None:
        if not self._at_eof:
            self._at_eof = True
            if not self._protocol.eof_received():
                self.close()

    def _flush_outgoing(self) -> None:
        if self._outgoing.pending and not self.is_closing():
            self._tcp.write(self._outgoing.read())

    def _fail(self, error: Exception) -> None:
        self._error = error
        self._flush_outgoing()  # the alert that tells the peer why
        self.abort()

    # -- calls from the protocol -----------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt ``data`` and pass all of it to the TCP transport."""
        rest = memoryview(data)
        try:
            while rest and not self.is_closing():
                rest = rest[self._ssl.write(rest[:_CHUNK_BYTES]) :]
                self._flush_outgoing()
        except ssl.SSLError as error:
            self._fail(error)

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that the kernel has not taken yet."""
        return self._tcp.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the limits of the TCP transport, which has the only write buffer."""
        self._tcp.set_write_buffer_limits(high, low)

    def is_reading(self) -> bool:
        """Does the protocol take more input?"""
        return not (self._paused or self._at_eof or self.is_closing())

    def pause_reading(self) -> None:
        """Give the protocol no more input."""
        self._paused = True
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        """Continue with the input that has already arrived."""
        if self._paused:
            self._paused = False
            self._loop.call_soon(self._advance)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return ``ssl_object``, or a property of the TCP transport."""
        return self._ssl if name == "ssl_object" else self._tcp.get_extra_info(name, default)

    def is_closing(self) -> bool:
        """Is the connection closed, or about to close?"""
        return self._tcp.is_closing()

    def close(self) -> None:
        """Send the remaining bytes and close_notify. Do not wait for the peer's close_notify."""
        if not self.is_closing():
            with suppress(ssl.SSLError):
                self._ssl.unwrap()
            self._flush_outgoing()
            self._tcp.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._tcp.abort()
