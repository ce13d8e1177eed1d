"""TLS for the client port. Each reload of the certificate creates a new context.

New connections use the newest context, and existing connections keep their context. If the
certificate and the key do not match, the old context remains in use.

Source: docs/spec/broker.md, section 6.4.
"""

from __future__ import annotations

import logging

from cursus.settings.certificate import context as context
from cursus.settings.table import Config, ConfigError

log = logging.getLogger(__name__)


class Certificate:
    """The TLS context for new connections, or ``None`` without TLS."""

    def __init__(self, config: Config) -> None:
        self.context = context(config) if config.use_tls else None

    def reload(self, config: Config) -> None:
        """Read the certificate and the key again."""
        if self.context is None:
            return
        try:
            self.context = context(config)
        except ConfigError as error:
            log.error("the old certificate stays in use: %s", error)
        else:
            log.info("the certificate was read again; new connections use it")
