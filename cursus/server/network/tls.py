"""TLS for the client port. Each reload of the certificate creates a new context.

New connections use the newest context, and existing connections keep their context. If the
certificate and the key do not match, the old context remains in use.

The pass phrase of an encrypted key is read only at startup. A reload runs on the event loop, so it
must never wait for input.

Source: docs/spec/broker.md, section 6.4.
"""

import getpass
import logging
import os
import re
import select
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from cursus.settings.certificate import load_tls_context
from cursus.settings.table import Config, ConfigError

log = logging.getLogger(__name__)

#: Seconds to wait for a pass phrase from a pipe, which may never send one.
_PIPE_SECONDS: Final = 2.0
_STDIN: Final = 0
#: Enough for TLS 1.2, and for TLS 1.3 with a second hello.
_HANDSHAKE_ROUNDS: Final = 3
#: The first line of a certificate, also behind characters that an editor does not show.
_BEGIN: Final = re.compile(rb"^(?:\xef\xbb\xbf|[ \t])*-----BEGIN CERTIFICATE-----", re.MULTILINE)


class _Validity(NamedTuple):
    expires_at: int
    lifetime: int


def require_regular_files(*paths: str) -> None:
    """Raise :class:`ConfigError` for a pipe or a terminal, which a reload would wait for."""
    for path in paths:
        if os.path.exists(path) and not os.path.isfile(path):
            raise ConfigError(f"{path} is not a regular file, so it is read only at startup")


def _count_certificates(path: str) -> int:
    """Return the number of certificates that a person sees in a file, or 0 for a pipe."""
    try:
        return len(_BEGIN.findall(Path(path).read_bytes())) if os.path.isfile(path) else 0
    except OSError:
        return 0


def _read_chain(context: ssl.SSLContext) -> list[_Validity]:
    """Return the validity of each certificate that is served, or nothing if that is unknown.

    A context does not show its certificates, and their file may be a pipe or already replaced. So
    this function gets them as a client does, with a handshake in memory.
    """
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client_context.check_hostname = False
    client_context.verify_mode = ssl.CERT_NONE
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client: Any = client_context.wrap_bio(to_client, to_server)
    server = context.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (client, server) * _HANDSHAKE_ROUNDS:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        # The public method does not decode the certificates.
        chain = []
        for item in client._sslobj.get_unverified_chain() or ():
            info = item.get_info()
            start, end = (ssl.cert_time_to_seconds(info[key]) for key in ("notBefore", "notAfter"))
            chain.append(_Validity(end, end - start))
    except ssl.SSLError, ValueError, AttributeError:
        return []  # a metric must not prevent a start
    return chain


class Certificate:
    """The TLS context for new connections, or ``None`` without TLS."""

    def __init__(self, config: Config) -> None:
        self._pass_phrase = b""
        self.context: ssl.SSLContext | None = None
        #: The Unix time at which the first certificate of the chain in use expires.
        self.expires_at: int | None = None
        #: The seconds for which that certificate was issued.
        self.lifetime: int | None = None
        self._is_incomplete = False
        if config.use_tls:
            self._load(config, self._read_pass_phrase)

    def _load(self, config: Config, pass_phrase: Callable[[], bytes]) -> None:
        self.context = load_tls_context(config, pass_phrase)
        chain = _read_chain(self.context)
        self.expires_at, self.lifetime = min(chain) if chain else (None, None)
        self._is_incomplete = 0 < len(chain) < _count_certificates(config.tls_cert_path)

    def warn_if_unverifiable(self) -> None:
        """Log a warning if clients will reject the certificate because of its age or its chain."""
        if self.context is None:
            return
        if self._is_incomplete:
            log.warning(
                "a certificate in tls_cert_path was skipped, so clients may fail to verify the "
                "chain; remove byte order marks and the spaces at the start of lines, and send "
                "the broker SIGHUP"
            )
        if self.expires_at is None:
            log.warning("the expiry of the TLS certificate cannot be read, so no alert covers it")
        elif self.expires_at < time.time():
            log.warning(
                "a certificate in tls_cert_path expired on %s, so clients that verify it cannot "
                "connect; renew it, and send the broker SIGHUP",
                time.strftime("%Y-%m-%d at %H:%M UTC", time.gmtime(self.expires_at)),
            )

    def _read_pass_phrase(self) -> bytes:
        """Read the pass phrase from the terminal or from standard input, and keep it."""
        with suppress(EOFError, OSError):
            if os.isatty(_STDIN):
                self._pass_phrase = os.fsencode(getpass.getpass("Pass phrase of the TLS key: "))
            elif select.select([_STDIN], [], [], _PIPE_SECONDS)[0]:
                self._pass_phrase = os.read(_STDIN, 1024).partition(b"\n")[0]
        return self._pass_phrase

    def reload(self, config: Config) -> None:
        """Read the certificate and the key again."""
        if self.context is None:
            return
        try:
            require_regular_files(config.tls_cert_path, config.tls_key_path)
            self._load(config, lambda: self._pass_phrase)
        except ConfigError as error:
            log.error("the old certificate stays in use: %s", error)
        else:
            log.info("the certificate was reloaded; new connections use it")
        self.warn_if_unverifiable()
