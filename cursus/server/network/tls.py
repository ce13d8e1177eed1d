"""TLS for the client port. Each reload of the certificate creates a new context.

New connections use the newest context, and existing connections keep their context. If the
certificate and the key do not match, the old context remains in use.

The pass phrase of an encrypted key is read only at startup. A reload runs on the event loop, so it
must never wait for input.

Source: docs/spec/broker.md, section 6.4.
"""

from __future__ import annotations

import getpass
import logging
import os
import select
from contextlib import suppress
from typing import Final

from cursus.settings.certificate import load_tls_context
from cursus.settings.table import Config, ConfigError

log = logging.getLogger("cursus.server.tls")

#: Seconds to wait for a pass phrase from a pipe, which may never send one.
_PIPE_SECONDS: Final = 2.0
_STDIN: Final = 0


def require_regular_files(*paths: str) -> None:
    """Raise :class:`ConfigError` for a pipe or a terminal, which a reload would wait for."""
    for path in paths:
        if os.path.exists(path) and not os.path.isfile(path):
            raise ConfigError(f"{path} is not a regular file, so it is read only at startup")


class Certificate:
    """The TLS context for new connections, or ``None`` without TLS."""

    def __init__(self, config: Config) -> None:
        self._pass_phrase = b""
        self.context = load_tls_context(config, self._read_pass_phrase) if config.use_tls else None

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
            self.context = load_tls_context(config, lambda: self._pass_phrase)
        except ConfigError as error:
            log.error("the old certificate stays in use: %s", error)
        else:
            log.info("the certificate was reloaded; new connections use it")
