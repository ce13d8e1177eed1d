"""SIGHUP: read the configuration again, and apply what can change in a running broker."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.server import logs
from cursus.server.network.connections import Clients
from cursus.server.network.tls import Certificate
from cursus.settings.load import LoadedConfig
from cursus.settings.table import SETTINGS, Config, ConfigError

log = logging.getLogger(__name__)

_LOG_SETTINGS: Final = ("log_level", "log_format")
#: The principal of a connection without a login.
_ANONYMOUS: Final = ""


class Reloader:
    """Applies new settings. ``config`` contains the settings that are in effect."""

    def __init__(
        self, config: Config, certificate: Certificate, load: Callable[[], LoadedConfig] | None
    ) -> None:
        self.config = config
        self._certificate = certificate
        self._load = load

    def reload(self, clients: Clients | None) -> None:
        """Read the certificate, the users and the log settings again."""
        old = self.config
        new = self._load_or_keep_config()
        reloadable = [*_LOG_SETTINGS]
        # Switching SASL or TLS off needs a restart. Until then, the old users and files must stay.
        if new.enable_sasl or not old.enable_sasl:
            reloadable += ["enable_sasl", "sasl_users"]
        if new.use_tls == old.use_tls:
            reloadable += ["tls_cert_path", "tls_key_path"]
        self.config = replace(old, **{name: getattr(new, name) for name in reloadable})
        if any(getattr(old, name) != getattr(new, name) for name in _LOG_SETTINGS):
            logs.set_up(new.log_level, new.log_format)
        need_restart = [key for key in SETTINGS if getattr(new, key) != getattr(self.config, key)]
        if need_restart:
            log.warning("these changed settings need a restart: %s", ", ".join(need_restart))
        self._certificate.reload(self.config)
        if clients is not None:
            self.apply_users(clients)

    def _load_or_keep_config(self) -> Config:
        if self._load is None:
            return self.config
        try:
            config = self._load().config
        except ConfigError as error:
            log.error("the old configuration stays in use: %s", error)
            return self.config
        log.info("the configuration was reloaded")
        return config

    def apply_users(self, clients: Clients) -> None:
        """Use the current users, and disconnect the clients that have lost a right."""
        security = clients.services.security
        users = self.config.sasl_users
        if self.config.enable_sasl and not security.enabled:
            security.replace_users(users)
            security.enabled = True
            # Nobody has logged in yet. A stream or a waiting read would go on without a check.
            closed = clients.disconnect({_ANONYMOUS})
            reason = "without a login"
        elif security.enabled and set(users) != set(security.users):
            closed = clients.disconnect(security.replace_users(users))
            reason = "with an outdated login"
        else:
            return
        log.info(
            "the broker now has %s; it closed %s %s",
            format_quantity(len(users), "user"),
            format_quantity(closed, "connection"),
            reason,
        )
