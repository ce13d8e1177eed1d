"""Decode the Base64 in stored JSON."""

import base64


def decode(text: str) -> bytes:
    """Decode Base64. Raises ``ValueError`` for missing padding or characters outside the alphabet.

    Unlike the ``base64`` module, this ignores padding after a complete group of four characters. A
    stored journal, case or file of records that has such padding must stay readable.
    """
    digits = text.rstrip("=")
    try:
        return base64.b64decode(digits if digits and len(digits) % 4 == 0 else text, validate=True)
    except ValueError:
        raise ValueError("base64: invalid characters, length or padding") from None
