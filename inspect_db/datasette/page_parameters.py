"""The parameters of each of our pages, and the notes on those that had no effect."""

from collections.abc import Mapping
from typing import Final

from inspect_db.datasette.filters import truncate
from inspect_db.pages.timeline.events import FIELDS

_LISTS: Final = ("aggregates", "code", "directory", "groups", "inventory", "topics", "transactions")
_RECORDS: Final = ("since", "until", "file", "position")
#: By the name of the template. Other pages have no parameters.
_PARAMETERS: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(_LISTS, ("q", "only", "sort", "page")),
    "aggregate": ("as", *_RECORDS),
    "compare": ("only", "page"),
    "group": ("axis", "since", "until"),
    "partition": ("page",),
    "record": ("item", "offset", "byte"),
    "records": ("offset", "key", "transaction", "order", "as", *_RECORDS),
    "search": ("q",),
    "timeline": (*FIELDS, "files", "fold", "start", "skip"),
    "topic": ("partition", "since", "until", "page"),
    "topic_records": (
        *("text", "key", "producer", "partition", "where", "value", "shape", "field", "path"),
        *("order", *_RECORDS),
    ),
    "transaction": ("as", "page"),
}
#: What users type into forms. The other parameters come from links and from lists of choices.
TYPED: Final = (
    *("since", "until", "offset", "partition", "key", "producer", "text", "who", "topic"),
    *("where", "value", "field", "path"),
)
_REPEATABLE: Final = ("field", "path")
_PARTNERS: Final = {"position": "file", "where": "value"}


def check_parameters(
    page: str, given: Mapping[str, list[str]]
) -> tuple[dict[str, list[str]], list[str]]:
    """Return the parameters that the links of a page should keep, and the notes on the others."""
    known = _PARAMETERS.get(page, ())
    partners = _PARTNERS | ({"page": "only"} if page == "compare" else {})
    kept, unknown, notes = {}, [], []
    for name, values in given.items():
        if name.startswith("_"):  # these belong to Datasette and its plugins
            kept[name] = values
        elif name not in known:
            unknown.append(name)
        elif name in partners and partners[name] not in given:
            hint = ' For an empty string, type "".' if name == "where" else ""
            lone = _quote([f"{name}={values[-1]}"])
            notes.append(f'{lone} had no effect without "{partners[name]}".{hint}')
        else:
            kept[name] = values if name in _REPEATABLE else values[-1:]
            if lost := [f"{name}={value}" for value in values if value not in kept[name]]:
                notes.append(
                    f'{_quote(lost)} had no effect, because only the last "{name}" counts.'
                )
    if unknown:
        takes = f"only {', '.join(known)}" if known else "no parameters"
        notes.append(f"{_quote(unknown)} had no effect, because this page takes {takes}.")
    return kept, notes


def _quote(texts: list[str]) -> str:
    quoted = ", ".join(f'"{truncate(text, 60)}"' for text in texts[:5])
    return f"{quoted} and {len(texts) - 5} more" if texts[5:] else quoted
