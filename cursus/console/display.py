"""Make text from a log directory or the network safe to print.

Names and payloads can contain newlines, escape sequences or bidirectional marks that mislead a
reader or control a terminal. :func:`safe_text` replaces each of these characters with an escape. So
the text stays on one line, and different names look different. All external text must pass through
this function once before it is printed to a terminal, a CSV file or a log.

Source: design, "Any bytes give a value or a finding"; docs/spec/runbook.md.
"""

import json
import re
from typing import Final

lazy import msgspec

_SHORT_ESCAPES: Final = {"\n": "\\n", "\r": "\\r", "\t": "\\t", "\\": "\\\\"}
_ESCAPE: Final = re.compile(r"\\(?:([nrt\\])|x([0-9a-f]{2})|u([0-9a-f]{4})|U([0-9a-f]{8}))")
#: A word that ``shell.quote`` has escaped. It stays, so that a printed command can be pasted. No
#: escape of this module has a digit after its backslash, so the text remains unambiguous.
_SHELL_WORD: Final = r"\x22\$\(printf '(?:[A-Za-z0-9/._]|\\[0-3][0-7]{2})+'\)\x22"
#: Characters that are escaped even though Python considers them printable: invisible letters,
#: variation selectors, and a space at the start or end. The backslash is also escaped, so that no
#: text can imitate an escape.
_INVISIBLE: Final = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
_UNSAFE: Final = re.compile(rf"(?P<shell_word>{_SHELL_WORD})|^ | \Z|\\|{_INVISIBLE.pattern}")
_SPLIT_CHARACTER: Final = re.compile(
    r"([\udcc2-\udcdf]|[\udce0-\udcef][\udc80-\udcbf]?|[\udcf0-\udcf4][\udc80-\udcbf]{0,2})\Z"
)

#: The start of a spreadsheet formula. It also matches after apostrophes, so that such a value gets
#: another one. Otherwise, two different values could become equal.
_FORMULA: Final = re.compile("'*[=+\\-@\uff1d\uff0b\uff0d\uff20]")


class VisibleJson(str):
    """A payload that has passed :func:`is_visible_json`, or a part of it. It needs no escapes."""

    __slots__ = ()


class CutText(str):
    """The beginning of a longer text. A space or half a character at its end gets no escape."""

    __slots__ = ()


def is_visible_json(payload: str) -> bool:
    """Is this whole payload valid JSON without an invisible character?"""
    if not payload.isprintable() or payload.startswith(" ") or payload.endswith(" "):
        return False
    if not payload.isascii() and _INVISIBLE.search(payload):
        return False
    try:
        # JSON allows the escape of a lone surrogate, but msgspec does not.
        msgspec.json.decode(re.sub(r"\\u[dD]", r"\\u0", payload), type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        return False
    return True


def mark_payload(payload: str | bytes) -> str:
    """Return a whole payload as text, in which :func:`safe_text` keeps the backslashes of JSON.

    With doubled backslashes, valid JSON would look broken, or encoded twice.
    """
    text = payload.decode("utf-8", "surrogateescape") if isinstance(payload, bytes) else payload
    return VisibleJson(text) if "\\" in text and is_visible_json(text) else text


def keep_mark(payload: str, part: str) -> str:
    """Let ``part``, which was cut from a marked ``payload``, be shown as the whole would be."""
    if isinstance(payload, VisibleJson):
        return VisibleJson(part)
    ends_inside_line = payload.startswith(part) and payload[len(part) : len(part) + 1].strip("\n")
    ends_at_cut = isinstance(payload, CutText) and payload.endswith(part)
    return CutText(part) if ends_inside_line or ends_at_cut else part


def decode_start(data: bytes, limit: int, size: int | None = None) -> str:
    """Decode at most ``limit`` bytes. If ``data`` is cut already, ``size`` is that of the whole."""
    text = data[:limit].decode("utf-8", "surrogateescape")
    return CutText(text) if (size or len(data)) > min(limit, len(data)) else text


def drop_split_character(text: str) -> str:
    """Remove the first bytes of a character from the end of a text that was cut."""
    return text[:-3] + _SPLIT_CHARACTER.sub("", text[-3:])


def safe_text(text: str, limit: int | None = None) -> str:
    """Return ``text`` on one line, with escapes for all invisible characters.

    A byte that is not valid UTF-8 (from ``surrogateescape``) becomes an escape such as ``\\xff``.
    Other characters become escapes such as ``\\n``, ``\\x1b``, ``\\u202e`` or ``\\U000e0041``. If
    ``text`` is longer than ``limit`` characters, it is shortened with an ellipsis. Without a limit,
    different texts always have different results, unless one is marked by a class above.
    """
    is_visible = isinstance(text, VisibleJson)
    if limit is not None and len(text) > limit:
        text = text[:limit] + "…"
    elif isinstance(text, CutText):
        return safe_text(f"{drop_split_character(text)}.")[:-1]
    if is_visible:  # a cut at a number of bytes can have split a character
        text = text.encode("utf-8", "ignore").decode()
    else:
        text = _UNSAFE.sub(lambda match: match["shell_word"] or _escape(match[0]), text)
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else _escape(char) for char in text)


def safe_line(text: str) -> str:
    """Apply :func:`safe_text` to a line, but keep its indentation."""
    line = text.lstrip(" ")
    return text[: len(text) - len(line)] + safe_text(keep_mark(text, line))


def safe_bytes(data: bytes, limit: int | None = None) -> str:
    """Decode bytes as UTF-8, and apply :func:`safe_text`."""
    return safe_text(data.decode("utf-8", "surrogateescape"), limit)


def cell_text(text: str) -> str:
    """Apply :func:`safe_text`, and prevent a spreadsheet from reading the cell as a formula.

    If the text begins with ``=``, ``+``, ``-`` or ``@``, an apostrophe is added before it.
    """
    text = safe_text(text)
    return f"'{text}" if _FORMULA.match(text) else text


def _escape(character: str) -> str:
    code = ord(character)
    if character in _SHORT_ESCAPES:
        return _SHORT_ESCAPES[character]
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is not valid UTF-8
        return f"\\x{code - 0xDC00:02x}"
    if code < 0x80:
        return f"\\x{code:02x}"
    if code < 0x10000:
        return f"\\u{code:04x}"
    return f"\\U{code:08x}"


def unescape_text(text: str) -> str:
    """The inverse of :func:`safe_text`. A backslash that begins no escape remains a backslash."""
    return _ESCAPE.sub(_unescape, text)


def _unescape(match: re.Match[str]) -> str:
    short, byte, four_digits, eight_digits = match.groups()
    if short:
        return next(character for character, escape in _SHORT_ESCAPES.items() if escape == match[0])
    code = int(byte or four_digits or eight_digits, 16)
    if byte and code >= 0x80:
        return chr(0xDC00 + code)  # a byte that is not UTF-8
    return chr(code) if code <= 0x10FFFF else match.group()


def strict_json(value: object, indent: int | None = None) -> str:
    """``json.dumps``, but with null for NaN and the infinities, which JSON does not have."""
    text = json.dumps(value, indent=indent)
    if "NaN" in text or "Infinity" in text:
        return json.dumps(json.loads(text, parse_constant=lambda _: None), indent=indent)
    return text


def shorten(text: str, limit: int = 40) -> str:
    """Shorten ``text`` to ``limit`` characters for a message, and add its full length."""
    return text if len(text) <= limit else f"{text[:limit]}… ({len(text)} characters)"
