"""Load the configured TLS certificate and key, for the broker and for checks of its settings.

Source: docs/spec/broker.md, section 6.4.
"""

import ssl
from collections.abc import Callable
from typing import Final

from cursus.settings.table import Config, ConfigError

#: OpenSSL's reasons for a wrong format or order. Others, such as a weak key, explain themselves.
_LAYOUT_REASONS: Final = (None, "PEM_LIB", "KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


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
        message = f"{files} are not a usable certificate and key: {error}"
        if isinstance(error, ssl.SSLError) and error.reason in _LAYOUT_REASONS:
            message += (
                "; both files must be PEM in ASCII, with each -----BEGIN on a new line, and the "
                "certificate that belongs to the key must come first"
            )
        raise ConfigError(message) from error
    return tls_context
