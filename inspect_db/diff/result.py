"""The result of ``inspect-db diff``, and its rendering as JSON and as text."""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any, Final, Literal

from cursus.console.display import safe_text
from cursus.console.name_lists import join_with_and
from cursus.console.terminal import format_quantity

#: The heading of each subject, in the order of the output.
HEADINGS: Final = {
    "problem": "Problems",
    "topic": "Topics",
    "records": "Records",
    "damage": "Offsets that consumers do not receive",
    "partition": "Partitions",
    "group": "Groups",
    "offset": "Committed offsets",
    "transaction": "Transactions",
    "verdict": "Verdict",
    "internal_records": "Records of the internal topic",
    "finding": "Other findings",
    "file": "Files",
}
_NOUNS_IN_TOTALS: Final = {
    "topic": "topic",
    "group": "group",
    "offset": "committed offset",
    "transaction": "transactional id",
}
SUBJECTS: Final = tuple(HEADINGS)
EXIT_CODES: Final = {"equal": 0, "different": 3, "undetermined": 6}
_HEADLINES: Final = {
    "equal": "EQUAL: A and B have the same files with the same content.",
    "different": "DIFFERENT: this is what changes if B replaces A.",
    "undetermined": "UNDETERMINED: no difference was found, but not everything could be compared.",
}
_BOTH_EMPTY: Final = "EQUAL, BUT BOTH ARE EMPTY: check the paths, and that the volumes are mounted."
#: The maximum number of lines under each heading, and their maximum length, unless everything is
#: requested.
_MAX_LINES, _MAX_CHARACTERS = 10, 1000

Values = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Change:
    """One difference. ``subject`` is its category, and ``key`` identifies what has changed.

    ``a`` and ``b`` have the values of each side, or are ``None`` if the side lacks the subject.
    """

    subject: str
    key: Values
    a: Values | None
    b: Values | None
    message: str


@dataclass(frozen=True, slots=True)
class Comparison:
    """The differences between ``a`` and ``b``, and what could not be compared.

    ``empty`` names the sides, ``A`` and ``B``, that have no manifest and no topics.
    """

    a: str
    b: str
    changes: tuple[Change, ...]
    not_compared: tuple[str, ...]
    empty: tuple[str, ...] = ()

    @property
    def result(self) -> Literal["equal", "different", "undetermined"]:
        """``equal`` only if everything was compared."""
        if self.changes:
            return "different"
        return "undetermined" if self.not_compared else "equal"

    @property
    def headline(self) -> str:
        """The result, as a sentence."""
        caveat = " Not everything could be compared." if self.changes and self.not_compared else ""
        both_empty = self.result == "equal" and self.empty
        return _BOTH_EMPTY if both_empty else _HEADLINES[self.result] + caveat

    def as_json(self) -> dict[str, Any]:
        """Return the whole comparison as a JSON object."""
        return {"result": self.result, **asdict(self)}

    def list_totals(self) -> Iterator[str]:
        """Summarize the changes in sentences, such as "B lacks 1 topic and 2 groups."."""
        return (f"B {verb} {amounts}." for verb, amounts in self.sum_changes().items())

    def sum_changes(self) -> dict[str, str]:
        """Return what B ``lacks``, ``adds`` and ``differs in``, such as "1 topic and 2 groups"."""
        counts: dict[str, Counter[str]] = {
            verb: Counter() for verb in ("lacks", "adds", "differs in")
        }
        for change in self.changes:
            a, b = change.a, change.b
            if b is None:
                amounts = counts["lacks"]
            elif a is None:
                amounts = counts["adds"]
            else:
                amounts = counts["differs in"]
            if change.subject == "records":
                values = a or b or {}
                amounts["application record"] += values["data_records"]
                amounts["transaction marker"] += values["records"] - values["data_records"]
            elif change.subject in _NOUNS_IN_TOTALS:
                amounts[_NOUNS_IN_TOTALS[change.subject]] += 1
        totals = {}
        for verb, amounts in counts.items():
            if texts := [format_quantity(count, noun) for noun, count in amounts.items() if count]:
                totals[verb] = join_with_and(texts)
        return totals

    def page(self, *, everything: bool = False) -> Iterator[str]:
        """Yield the comparison as lines that are safe to print. ``everything`` lifts the limits."""
        yield self.headline
        yield ""
        for label, name in (("A", self.a), ("B", self.b)):
            remark = " (empty: no manifest and no topics)" if label in self.empty else ""
            yield f"  {label}  {safe_text(name)}{remark}"
        if totals := list(self.list_totals()):
            yield ""
            yield from totals
        sections = [
            (HEADINGS[subject], [change.message for change in changes])
            for subject, changes in groupby(self.changes, lambda change: change.subject)
        ]
        if self.not_compared:
            sections.append(("Not compared", list(self.not_compared)))
        for heading, lines in sections:
            yield ""
            yield heading
            shown = lines if everything else lines[:_MAX_LINES]
            yield from (f"  {safe_text(line if everything else _shorten(line))}" for line in shown)
            if len(shown) < len(lines):
                yield f"  and {len(lines) - len(shown):,} more (--all shows them)"


def _shorten(line: str) -> str:
    """Shorten a very long line after a whole word, because half a number would mislead."""
    if len(line) <= _MAX_CHARACTERS:
        return line
    return f"{line[:_MAX_CHARACTERS].rsplit(' ', 1)[0]} … (--all shows the rest)"
