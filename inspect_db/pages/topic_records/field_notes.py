"""Warn of a field or value that is probably misspelt, and name the likely one.

The evidence is the sample of the summary, because a second search would double the cost of a page.
So a note speaks of all records only if the sample has all of them.
"""

import json
import re
from collections.abc import Iterator
from difflib import get_close_matches
from itertools import islice
from typing import Final

from cursus.console.terminal import format_quantity
from inspect_db.pages.topic_records.json_fields import FieldPath, format_pointer, read_fields
from inspect_db.pages.topic_records.topic_summary import PayloadSample
from inspect_db.values import name_bytes

#: These bound the search for a similar name or value.
_MAX_LENGTH, _MAX_NAMES, _MAX_PAYLOADS = 80, 500, 30
_SEPARATORS: Final = re.compile(r"""[\s$./\[\]"']+""")


def note_unknown_field(sample: PayloadSample, path: FieldPath, place: str) -> Iterator[str]:
    """The note on a field that the sample lacks. ``place`` is what the sample was taken from."""
    if not sample.payloads or sample.has_field(path):
        return
    subject = (
        f"no record of this {place}"
        if sample.is_complete
        else f"in a sample of {format_quantity(len(sample.payloads), 'payload')}, none"
    )
    likely = " or ".join(map(_spell, _find_similar_fields(sample, path)[:3]))
    advice = likely and f" Did you mean {likely}?"
    yield f'{subject} has the field "{_spell(path)[:_MAX_LENGTH]}".{advice}'


def _spell(path: FieldPath) -> str:
    return format_pointer(path) if path[1:] or path[0].startswith("/") else path[0]


def _find_similar_fields(sample: PayloadSample, path: FieldPath) -> list[FieldPath]:
    """Try the notations of other tools, then another parent or case, and then a typing error."""
    names = tuple(filter(None, _SEPARATORS.split("/".join(path)[:_MAX_LENGTH]))) or path
    if names != path and sample.has_field(names):
        return [names]
    known = [item for item in islice(sample.types, _MAX_NAMES) if len(item[-1]) <= _MAX_LENGTH]
    close = get_close_matches(names[-1].lower(), {item[-1].lower() for item in known}, 1, 0.7)
    return [item for item in known if item[-1].lower() in close]


def note_similar_value(sample: PayloadSample, path: FieldPath, value: str) -> Iterator[str]:
    """The note on a value that the sample has only in another spelling."""
    wanted = _normalize(value)
    plain, escaped = name_bytes(wanted), json.dumps(wanted)[1:-1].encode()
    likely = (data for data in sample.payloads if plain in (low := data.lower()) or escaped in low)
    similar = [
        field
        for data in islice(likely, _MAX_PAYLOADS)
        for field in read_fields(data, [path]).values()
        if len(field.text) <= _MAX_LENGTH and _normalize(field.text) == wanted
    ]
    if similar and not any(field.is_spelt(value) for field in similar):
        yield f'the value "{value}" must match exactly. Did you mean {similar[0].label}?'


def _normalize(value: str) -> str:
    text = re.sub(r"^(-?\d+),(\d+)$", r"\1.\2", value.strip().strip("'\"").lower())
    return "null" if text == "none" else text
