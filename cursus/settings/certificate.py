"""Load the certificate and the key that a configuration names.

Source: docs/spec/broker.md, section 6.4.
"""

from __future__ import annotations

import ssl

from cursus.settings.table import Config, ConfigError


def context(config: Config) -> ssl.SSLContext:
    """Create a context from the configured files. Raises :class:`ConfigError`."""
    found = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    found.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        found.load_cert_chain(config.tls_cert_path, config.tls_key_path)
    except (OSError, ValueError) as error:
        files = f"{config.tls_cert_path} and {config.tls_key_path}"
        raise ConfigError(f"{files} are not a usable certificate and key: {error}") from error
    return found
