"""Decode Base64 in the same way on every version of Python."""

import base64


def decode(text: str) -> bytes:
    """Decode Base64. Raises ``ValueError`` for missing padding or characters outside the alphabet.

    Python 3.11 ignores padding after a complete group of four characters, and later versions refuse
    it. It is ignored here, so that a file does not become invalid through an upgrade of Python.
    """
    digits = text.rstrip("=")
    try:
        return base64.b64decode(digits if digits and len(digits) % 4 == 0 else text, validate=True)
    except ValueError:
        raise ValueError("base64: invalid characters, length or padding") from None
