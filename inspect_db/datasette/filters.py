"""Format values on our pages, such as numbers, bytes and names."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from itertools import groupby
from typing import Any, Final

import msgspec
from markupsafe import Markup, escape

from cursus.console.display import safe_line, safe_text
from cursus.console.terminal import counted
from cursus.findings import Lost
from cursus.replay import verdict_text
from inspect_db.datasette.cells import moment
from inspect_db.datasette.urls import Addresses, as_typed
from inspect_db.sql.catalogue import named_queries
from inspect_db.values import SqlName, from_name

#: Default for the maximum length of a name or message, in characters.
TEXT: Final = 400
#: Maximum number of bytes of a field that are shown.
_FIELD_BYTES: Final = 512
#: Maximum number of characters that are shown from a payload.
_PAYLOAD: Final = 16_384
#: Number of characters that are shown on each side of a text that was searched for.
_AROUND: Final = 60
_LINE: Final = 16
_HIGH_BYTES: Final = "".join(map(chr, range(0xDC80, 0xDD00)))

_ON_OVERVIEW: Final = (
    (
        "the recovery steps that `inspect-db verdict` prints for the whole log directory",
        'the <a href="{}#way-out">recovery steps on the overview</a>',
    ),
    (", and prints the recovery steps", ', and shows the <a href="{}#way-out">recovery steps</a>'),
    (". `inspect-db verdict` tells", '. The <a href="{}">overview</a> tells'),
    ("`inspect-db verdict` counts", 'the <a href="{}">overview</a> counts'),
    # Databases of earlier releases have stored this wording.
    (
        "the way out that `inspect-db verdict` prints for the whole log directory",
        'the <a href="{}#way-out">recovery steps on the overview</a>',
    ),
    (", and prints the way out", ', and shows the <a href="{}#way-out">recovery steps</a>'),
)


def finalize(value: Any) -> Any:
    """Put text on one line, with escapes for invisible characters."""
    if value is None:
        return "–"
    if isinstance(value, str) and not isinstance(value, Markup):
        return safe_text(value)
    return value


def figure(value: Any) -> Any:
    """Add separators to a number, as in 1,000. Other values are unchanged."""
    return f"{value:,}" if isinstance(value, int) else value


def size(value: Any) -> Any:
    """A number of bytes with its unit."""
    return counted(value, "byte") if isinstance(value, int) else value


def amount(value: Any) -> Any:
    """A size as people read it, such as 3.2 MiB. The exact size appears on hover."""
    if not isinstance(value, int) or value < 1024:
        return Markup("{}&nbsp;B").format(figure(value)) if isinstance(value, int) else value
    scaled, units = value / 1024, ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"]
    while scaled >= 999.5 and len(units) > 1:
        scaled, units = scaled / 1024, units[1:]
    digits = f"{scaled:.1f}" if scaled < 99.95 else f"{scaled:.0f}"
    return Markup(f'<span title="{value:,} bytes">{digits}&nbsp;{units[0]}</span>')


def parsed(value: Any) -> datetime | None:
    """A stored time, or ``None`` if the value is not a time from the year 1 on."""
    try:
        return datetime.fromisoformat(value[:26].removesuffix("Z"))
    except (AttributeError, TypeError, ValueError):
        return None


def when(value: Any, *, seconds: bool = False) -> Any:
    """A time in UTC as people read it. The exact time appears on hover."""
    found = parsed(value)
    if found is None:
        return value
    clock = f"{found:%H:%M:%S}" if seconds else f"{found:%H:%M}"
    return Markup('<time title="{}">{} {} {}, {}</time>').format(
        safe_text(value), found.day, f"{found:%b}", found.year, clock
    )


def duration(seconds: int) -> str:
    """A number of seconds in the largest unit that divides it, as in 5 minutes."""
    units = {"day": 86_400, "hour": 3600, "minute": 60, "second": 1}
    return next(counted(seconds // it, unit) for unit, it in units.items() if seconds % it == 0)


def count(value: Any, noun: str, plural: str = "") -> Any:
    """A number with its noun, as in 1 record."""
    return counted(value, noun, plural) if isinstance(value, int) else f"? {plural or noun + 's'}"


def times(number: int) -> str:
    """How often something has happened: once, twice, 3 times."""
    return {1: "once", 2: "twice"}.get(number, f"{number:,} times")


def sentence(text: Any) -> Any:
    """Begin a message with a capital letter, and end it with a full stop."""
    if not isinstance(text, str) or not text:
        return text
    # The first word can be a name, whose spelling must not change.
    plain = re.match(r"[a-z]+ ", text)
    return (text[0].upper() if plain else text[0]) + text[1:] + ("" if text[-1] in ".…?" else ".")


def prose(text: Any) -> Markup:
    """Text of the catalogue, in which backticks enclose commands."""
    return Markup(re.sub(r"`([^`]+)`", r"<code>\1</code>", str(escape(safe_text(str(text))))))


def link_queries(text: str, at: Addresses) -> Markup:
    """A note in which the words "query NAME" link to that named query."""

    def link(found: re.Match[str]) -> str:
        if found[1] not in named_queries() or named_queries()[found[1]].databases:
            return found[0]
        return str(Markup('query <a href="{}">{}</a>').format(at.query(found[1]), found[1]))

    return Markup(re.sub(r"\bquery (\w+)\b", link, str(escape(text))))


def advice(text: Any, overview: str | None) -> Markup:
    """Advice that links to the ``overview``, if this shows what ``inspect-db verdict`` prints."""
    shown = prose(text)
    for words, instead in _ON_OVERVIEW if overview else ():
        shown = shown.replace(prose(words), Markup(instead).format(overview))
    return shown


def command(text: str) -> Markup:
    """A shell command that wraps between its words, and not at the hyphens of an option."""
    word = Markup('<span class="word">{}</span>')
    return Markup(" ").join(word.format(it) for it in safe_text(text).split(" "))


def payload(item: Mapping[str, Any], form: str) -> Markup:
    """The beginning of a payload as ``text``, indented ``json`` or ``hex``.

    With any other form, only a payload that is not UTF-8 is shown in hexadecimal. ``brief``
    shows less of it.
    """
    if form == "brief":
        item = {**item, "payload": item["payload"][: 2 * _AROUND]}
    text = item["payload"]
    data = text.encode("utf-8", "surrogateescape")
    left = item["payload_bytes"] - len(data)
    # A cut can split the last character.
    binary = re.search("[\0\udc80-\udcff]", text.rstrip(_HIGH_BYTES) if left else text)
    if form == "hex" or (form not in {"text", "json"} and (binary or not text.strip(_HIGH_BYTES))):
        shown = escape(data.hex(" "))
    elif form == "json" and not left:
        shown = Markup("\n").join(lines(text))
    else:
        shown = escape(safe_text(text))
    more = Markup(' <span class="quiet">… {} more</span>').format(size(left)) if left > 0 else ""
    return Markup('<span class="payload">{}</span>{}').format(shown, more)


def around(item: Mapping[str, Any], wanted: SqlName) -> Markup:
    """The part of a payload around a text, which is marked."""
    text = from_name(wanted)
    for form in (text, json.dumps(text)[1:-1]):
        before, found, after = item["payload"].partition(form)
        if found:
            whole = len(item["payload"].encode("utf-8", "surrogateescape")) == item["payload_bytes"]
            return Markup('<span class="payload">{}<mark>{}</mark>{}</span>').format(
                "…" * (len(before) > _AROUND) + _inner(before[-_AROUND:]),
                _inner(found),
                _inner(after[:_AROUND]) + "…" * (len(after) > _AROUND or not whole),
            )
    return payload(item, "brief")


def _inner(text: str) -> str:
    """Escape a part of a text. A space at its edge is not at the edge of the whole text."""
    return safe_text(f".{text}.")[1:-1]


def asked(text: str) -> Markup:
    """What the reader has typed into a form, to be sent again."""
    return escape("".join(it if it.isprintable() else as_typed(it) for it in text))


def folded(events: list[dict[str, Any]], order: str) -> Iterator[dict[str, Any]]:
    """Join adjacent frames of an open transaction into the oldest."""

    def run(event: dict[str, Any]) -> object:
        is_open = event["event"] == "transaction_open"
        return (event["who"], event["epoch"]) if is_open else id(event)

    for _, group in groupby(events, run):
        same = list(group)[:: 1 if order == "newest" else -1]
        yield same[-1] | {"topics": same[0]["topics"], "last_revision": same[0]["revision"]}


def short(value: Any, limit: int = TEXT) -> Any:
    """Truncate a long text."""
    if not isinstance(value, str) or len(value) <= limit:
        return value
    return value[:limit] + "…"


def words(value: Any) -> Any:
    """Replace the underscores of an identifier with spaces."""
    return value.replace("_", " ") if isinstance(value, str) else value


def change(value: Any) -> Any:
    """Add the sign and separators to a difference, as in +1,000."""
    return f"{value:+,}" if isinstance(value, int) and value else value


def lines(text: str) -> Iterator[Markup]:
    """Split a payload into lines. JSON is indented, and a long payload is truncated."""
    pretty = _pretty(text)
    shown = pretty if pretty is not None else text
    yield from (escape(safe_line(line)) for line in shown[:_PAYLOAD].split("\n"))
    if len(shown) > _PAYLOAD:
        yield escape(f"… {len(shown) - _PAYLOAD:,} more characters")


def _pretty(text: str) -> str | None:
    """Change only white space. Decoding would round numbers and drop duplicate keys."""
    if text[:1] not in {"{", "["}:
        return None
    try:
        return msgspec.json.format(text, indent=2)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None


def field_hex(value: str | None) -> str | None:
    """Format the bytes of a field in hexadecimal. A long field is truncated."""
    if value is None:
        return None
    text = " ".join(value[at : at + 2] for at in range(0, min(len(value), 2 * _FIELD_BYTES), 2))
    more = len(value) // 2 - _FIELD_BYTES
    return f"{text} … {more:,} more" if more > 0 else text


def dump(value: str, position: int) -> Iterator[tuple[str, str, str]]:
    """Lines of a hex dump: position, bytes, and printable characters."""
    data = bytes.fromhex(value)
    for at in range(0, len(data), _LINE):
        row = data[at : at + _LINE]
        text = "".join(chr(byte) if 32 <= byte < 127 and byte != 0x5C else "." for byte in row)
        yield f"{position + at:,}", row.hex(" "), text


def lost(item: Mapping[str, Any]) -> str:
    """Describe the data loss that a finding reports, as ``inspect-db verdict`` does."""
    names = ("bytes", "records", "first_offset", "last_offset")
    return verdict_text.lost_text(Lost(*(item[f"lost_{name}"] for name in names)))


FILTERS: Final[dict[str, Callable[..., Any]]] = {
    "figure": figure,
    "size": size,
    "amount": amount,
    "when": when,
    "duration": duration,
    "count": count,
    "times": times,
    "sentence": sentence,
    "prose": prose,
    "link_queries": link_queries,
    "advice": advice,
    "command": command,
    "payload": payload,
    # What a form shows is escaped already, and must not be escaped a second time.
    "typed": lambda value: escape(as_typed(value or "")),
    "asked": asked,
    "stored": from_name,
    "around": around,
    "folded": folded,
    "short": short,
    "words": words,
    "change": change,
    "lines": lines,
    "field_hex": field_hex,
    "dump": dump,
    "moment": moment,
    "lost": lost,
}
