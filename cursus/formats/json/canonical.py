"""Read and write all JSON in Cursus storage.

The reader is stricter than Python's parser. The text must be UTF-8 without a byte order mark, and
can have at most :data:`MAX_DEPTH` levels of nesting. The reader refuses duplicate keys, ``NaN``,
``Infinity``, and any text after the end of the top-level value. It returns numbers as
:class:`Number` with their original text, so that ``1`` and ``1.0`` stay different. The length of a
number is checked before the number is converted (docs/spec/README.md, decision 31).

The writer produces the same bytes as upstream Cursus, the original broker in Go. It escapes ``"``
and ``\\`` with a backslash, and uses the short escapes ``\\b \\f \\n \\r \\t``. Other control
characters, ``<``, ``>``, ``&``, U+2028 and U+2029 become ``\\uXXXX`` in lower case. All other
characters are written as UTF-8. :func:`encode_compact` adds no whitespace, and
:func:`encode_pretty` indents by two spaces.

All functions run in linear time.

Source: docs/spec/README.md, decisions 16, 30 and 31; docs/spec/manifest.md, section 6;
docs/spec/consumer-metadata.md, sections 2.2 and 3; docs/spec/journal.md, section 1.4.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal

import msgspec

from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.formats.json import syntax_errors

MAX_DEPTH: Final = 64
INT64: Final = (-(2**63), 2**63 - 1)
UINT64: Final = (0, 2**64 - 1)
#: 2^64-1 and -2^63 have 20 characters. Any longer number is out of range.
_LONGEST_LITERAL: Final = 20

JsonErrorKind = Literal["syntax", "utf8", "duplicate_key", "depth", "trailing"]

_WHITESPACE = re.compile(rb"[ \t\n\r]*")
_INTEGER = re.compile(r"-?(?:0|[1-9][0-9]*)")
_STRING_OR_BRACKET = re.compile(rb'["\[\]{}]')
#: The quantifiers are possessive. Otherwise, the search could use a lot of memory for a string with
#: millions of escapes and no closing quotation mark.
_STRING_END = re.compile(rb'[^"\\]*+(?:\\.[^"\\]*+)*+"', re.DOTALL)
_STRING_OR_CONSTANT = re.compile(rb'"|NaN|-?Infinity')
_COLON = re.compile(rb"[ \t\n\r]*:")
_LONE_SURROGATE = re.compile("[\ud800-\udfff]")


class Number:
    """A number with its original text.

    This class is not a dataclass, because a JSON library would write a dataclass as an object.
    """

    __slots__ = ("literal",)

    def __init__(self, literal: str) -> None:
        self.literal: Final = literal

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Number) and other.literal == self.literal

    def __hash__(self) -> int:
        return hash(self.literal)

    def __repr__(self) -> str:
        return f"Number({self.literal!r})"

    def as_int(self, low: int, high: int) -> int:
        """Convert the number to an integer between ``low`` and ``high``.

        Raises ``ValueError`` for a fraction, an exponent or a value out of range. ``-0`` is
        accepted only if ``low`` is negative.
        """
        if len(self.literal) > _LONGEST_LITERAL or not _INTEGER.fullmatch(self.literal):
            raise ValueError(f"{shorten(self.literal)} is not an integer in range")
        if low >= 0 and self.literal.startswith("-"):
            raise ValueError(f"{self.literal} is negative")
        value = int(self.literal)
        if not low <= value <= high:
            raise ValueError(f"{self.literal} is out of range")
        return value


JsonValue = None | bool | str | Number | list["JsonValue"] | dict[str, "JsonValue"]


class JsonError(FormatError):
    """The document is not valid JSON, or the reader refuses it. ``kind`` is the reason."""

    def __init__(
        self, kind: JsonErrorKind, message: str, position: int, *, key: str | None = None
    ) -> None:
        super().__init__(
            "duplicate_key" if kind == "duplicate_key" else "invalid_json",
            message,
            position=position,
        )
        self.kind: JsonErrorKind = kind
        self.key = key

    def with_code(self, code: str) -> FormatError:
        """Return the error with the code of a format. A duplicate key keeps its own code."""
        code = self.code if self.kind == "duplicate_key" else code
        return FormatError(code, self.message, position=self.position)


class _DuplicateKeyError(Exception):
    pass


class _NanOrInfinityError(Exception):
    pass


def parse(data: bytes, *, max_depth: int = MAX_DEPTH) -> JsonValue:
    """Parse a document with exactly one value. Whitespace around the value is allowed.

    Lone surrogates in ``\\u`` escapes become U+FFFD, as in upstream Cursus. Raises
    :class:`JsonError`, whose ``position`` is a byte position in ``data``.
    """
    value, end = parse_prefix(data, max_depth=max_depth)
    if end != len(data):
        raise JsonError("trailing", "something follows the value", end)
    return value


def parse_prefix(data: bytes, *, max_depth: int = MAX_DEPTH) -> tuple[JsonValue, int]:
    """Parse the first value. Returns the value and the position after the following whitespace."""
    _refuse_bom(data)
    start = _skip_whitespace(data, 0)
    if start == len(data):
        raise JsonError("syntax", "the document is empty", start)
    stop = _find_container_end(data, start, max_depth) or len(data)
    # Only the first value must be valid UTF-8. The caller checks the bytes after this value.
    try:
        text = data[start:stop].decode("utf-8")
    except UnicodeDecodeError as error:
        raise JsonError("utf8", "invalid UTF-8", start + error.start) from None
    decoder = json.JSONDecoder(
        object_pairs_hook=_build_object,
        parse_int=Number,
        parse_float=Number,
        parse_constant=_refuse_nan_or_infinity,
        strict=True,
    )
    try:
        value, characters_read = decoder.raw_decode(text)
    except json.JSONDecodeError as error:
        message, index = syntax_errors.locate(error)
        raise JsonError("syntax", message, start + len(text[:index].encode("utf-8"))) from None
    except _DuplicateKeyError:
        raise _duplicate_key_error(data, start) from None
    except _NanOrInfinityError as error:
        position = _find_nan_or_infinity(data, start)
        raise JsonError("syntax", f"{error} is not a JSON value", position) from None
    except RecursionError:
        raise JsonError("depth", "nested too deeply", start) from None
    if "\\u" in text:
        try:
            value = _replace_surrogates(value)
        except _DuplicateKeyError:
            raise _duplicate_key_error(data, start) from None
    value_end = (
        stop
        if characters_read == len(text)
        else start + len(text[:characters_read].encode("utf-8"))
    )
    return value, _skip_whitespace(data, value_end)


def _refuse_bom(data: bytes) -> None:
    if data.startswith(b"\xef\xbb\xbf"):
        raise JsonError("syntax", "a byte order mark stands in front", 0)


def _skip_whitespace(data: bytes, position: int) -> int:
    match = _WHITESPACE.match(data, position)
    assert match is not None
    return match.end()


def _find_brackets(data: bytes, position: int) -> Iterator[tuple[int, int]]:
    """Return the position of each bracket outside strings, and the nesting level after it."""
    level = 0
    while (match := _STRING_OR_BRACKET.search(data, position)) is not None:
        token = match.group()
        position = match.end()
        if token == b'"':
            end = _STRING_END.match(data, position)
            if end is None:
                return
            position = end.end()
        else:
            level += 1 if token in b"{[" else -1
            yield position - 1, level


def _find_container_end(data: bytes, start: int, max_depth: int) -> int | None:
    """Return the position after the last bracket of the object or array at ``start``.

    The result is ``None`` for any other value, or if the last bracket is missing. Raises
    :class:`JsonError` if there are too many levels of nesting. The parser of the standard library
    is recursive, so the depth must be checked before it runs.
    """
    if data[start : start + 1] not in (b"{", b"["):
        return None
    for position, level in _find_brackets(data, start):
        if level > max_depth:
            raise JsonError("depth", f"nested deeper than {max_depth} levels", position)
        if level == 0:
            return position + 1
    return None


def _build_object(pairs: list[tuple[str, JsonValue]]) -> dict[str, JsonValue]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise _DuplicateKeyError
    return members


def _duplicate_key_error(data: bytes, start: int) -> JsonError:
    """Return the error for the first duplicate key of a document.

    The parser does not report the position of a key, so this function reads the document again. It
    runs only for documents with a duplicate key.
    """
    # For each open bracket, the keys of its object so far, or ``None`` for an array.
    open_objects: list[set[str] | None] = []
    position = start
    while (match := _STRING_OR_BRACKET.search(data, position)) is not None:
        token = match.group()
        position = match.end()
        if token in b"]}":
            open_objects.pop()
        elif token in b"{[":
            open_objects.append(set() if token == b"{" else None)
        elif (end := _STRING_END.match(data, position)) is not None:
            position = end.end()
            keys = open_objects[-1] if open_objects else None
            if keys is None or _COLON.match(data, position) is None:
                continue
            text = json.loads(data[match.start() : position].decode("utf-8"))
            key = _LONE_SURROGATE.sub("\ufffd", text)
            if key in keys:
                message = f'key "{shorten(key)}" stands twice in one object'
                return JsonError("duplicate_key", message, match.start(), key=key)
            keys.add(key)
    raise AssertionError("no duplicate key")


def _find_nan_or_infinity(data: bytes, start: int) -> int:
    """Return the position of the first ``NaN`` or ``Infinity`` outside strings."""
    position = start
    while (match := _STRING_OR_CONSTANT.search(data, position)) is not None:
        if match.group() != b'"':
            return match.start()
        end = _STRING_END.match(data, match.end())
        if end is None:
            break
        position = end.end()
    return start


def _refuse_nan_or_infinity(name: str) -> JsonValue:
    raise _NanOrInfinityError(name)


def _replace_surrogates(value: JsonValue) -> JsonValue:
    if isinstance(value, str):
        return _LONE_SURROGATE.sub("\ufffd", value)
    if isinstance(value, list):
        return [_replace_surrogates(item) for item in value]
    if isinstance(value, dict):
        replaced: dict[str, JsonValue] = {}
        for key, item in value.items():
            name = _LONE_SURROGATE.sub("\ufffd", key)
            if name in replaced:
                raise _DuplicateKeyError
            replaced[name] = _replace_surrogates(item)
        return replaced
    return value


# -- writing -----------------------------------------------------------------

Writable = None | bool | int | str | Number | Sequence["Writable"] | Mapping[str, "Writable"]

_ESCAPES: Final[dict[str, str]] = {
    **{chr(code): f"\\u{code:04x}" for code in range(0x20)},
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    '"': '\\"',
    "\\": "\\\\",
    "<": "\\u003c",
    ">": "\\u003e",
    "&": "\\u0026",
    "\u2028": "\\u2028",
    "\u2029": "\\u2029",
}
#: The characters that upstream Cursus escapes and ``msgspec`` does not.
_EXTRA_ESCAPES: Final = {char.encode(): _ESCAPES[char].encode() for char in "<>&\u2028\u2029"}
_TO_ESCAPE: Final = re.compile('[\x00-\x1f"\\\\<>&\u2028\u2029]')


def _escape(match: re.Match[str]) -> str:
    return _ESCAPES[match.group()]


def quote(text: str) -> str:
    """Encode ``text`` as a JSON string. Lone surrogates become U+FFFD."""
    escaped = _TO_ESCAPE.sub(_escape, _LONE_SURROGATE.sub("\ufffd", text))
    return f'"{escaped}"'


def encode_compact(value: Writable) -> bytes:
    """Encode a value on one line, without whitespace and without a newline at the end."""
    return try_compact_fast(value) or _write(value, indent=None, line_start="").encode("utf-8")


def encode_pretty(value: Writable) -> bytes:
    """Encode a value with one element on each line, and a newline at the end.

    Each level is indented by two spaces. An empty list is ``[]``.
    """
    encoded = try_compact_fast(value)
    if encoded is not None:
        return msgspec.json.format(encoded, indent=2) + b"\n"
    return (_write(value, indent="  ", line_start="\n") + "\n").encode("utf-8")


def try_compact_fast(value: object) -> bytes | None:
    """Encode a value with a faster library, or return ``None`` if this is not possible.

    The library cannot encode a :class:`Number`, integers over 64 bits, or text with surrogates. It
    does not escape some characters that :func:`encode_compact` must escape, so this function
    escapes them afterwards.
    """
    try:
        text = msgspec.json.encode(value)
    except TypeError, ValueError, OverflowError:
        return None
    for char, escaped in _EXTRA_ESCAPES.items():
        if char[0] in text:  # a search for one byte is much faster than a replacement
            text = text.replace(char, escaped)
    return text


def _write(value: Writable, indent: str | None, line_start: str) -> str:
    """Encode a value in pure Python. ``line_start`` is the newline and indentation of its level."""
    if value is None:
        return "null"
    if value is True:
        return "true"
    if value is False:
        return "false"
    if isinstance(value, str):
        return quote(value)
    if isinstance(value, Number):
        return value.literal
    if isinstance(value, int):
        return str(value)
    if isinstance(value, Mapping):
        colon = ":" if indent is None else ": "
        item_start = "" if indent is None else line_start + indent
        items = [
            f"{item_start}{quote(key)}{colon}{_write(item, indent, item_start)}"
            for key, item in value.items()
        ]
        return "{" + ",".join(items) + (line_start if items else "") + "}"
    item_start = "" if indent is None else line_start + indent
    elements = [f"{item_start}{_write(item, indent, item_start)}" for item in value]
    return "[" + ",".join(elements) + (line_start if elements else "") + "]"


def find_object_starts(data: bytes, depth: int) -> Iterator[int]:
    """Return the positions of all objects at nesting level ``depth``. The outermost level is 1.

    The document must be valid. Brackets inside strings do not count.
    """
    for position, level in _find_brackets(data, 0):
        if level == depth and data.startswith(b"{", position):
            yield position


def find_document_end(data: bytes) -> int | None:
    """Return the end of the object at the start of ``data``, or ``None`` if it is incomplete.

    This function checks only brackets and strings. If there are too many levels of nesting, it
    returns the position of the first bracket that exceeds the limit.
    """
    try:
        return _find_container_end(data, 0, MAX_DEPTH)
    except JsonError as error:
        return error.position
