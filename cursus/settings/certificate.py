"""Load the configured TLS certificate and key, for the broker and for checks of its settings.

Source: docs/spec/broker.md, section 6.4.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable

from cursus.settings.table import Config, ConfigError


def load_tls_context(config: Config, pass_phrase: Callable[[], bytes] = bytes) -> ssl.SSLContext:
    """Create a context from the configured files. Raises :class:`ConfigError`.

    ``pass_phrase`` is called if the key is encrypted. If its result is empty, the cause of the
    error is a ``PermissionError``, as for a key that this user may not read.
    """
    encrypted = False

    def get_pass_phrase() -> bytes:  # without this function, OpenSSL would wait for a person
        nonlocal encrypted
        encrypted = True
        if phrase := pass_phrase():
            return phrase
        raise PermissionError

    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls_context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        tls_context.load_cert_chain(config.tls_cert_path, config.tls_key_path, get_pass_phrase)
    except (OSError, ValueError) as error:
        if encrypted and getattr(error, "reason", "") != "KEY_VALUES_MISMATCH":
            raise ConfigError(
                f"the key {config.tls_key_path} is encrypted, and its pass phrase is missing or "
                "wrong; `openssl pkey -in KEY -out NEW` writes a key without one"
            ) from error
        files = f"{config.tls_cert_path} and {config.tls_key_path}"
        raise ConfigError(f"{files} are not a usable certificate and key: {error}") from error
    return tls_context
