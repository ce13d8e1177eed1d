"""The result of ``inspect-db diff``, and its rendering as JSON and as text."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any, Final, Literal

from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity

#: The heading of each subject, in the order of the output.
_HEADINGS: Final = {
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
SUBJECTS: Final = tuple(_HEADINGS)
EXIT_CODES: Final = {"equal": 0, "different": 3, "undetermined": 6}
_HEADLINES: Final = {
    "equal": "EQUAL: A and B have the same files with the same content.",
    "different": "DIFFERENT: this is what changes if B replaces A.",
    "undetermined": "UNDETERMINED: no difference was found, but not everything could be compared.",
}
_BOTH_EMPTY: Final = "EQUAL, BUT BOTH ARE EMPTY: check the paths, and that the volumes are mounted."
#: The maximum number of lines under each heading, and their maximum length, unless everything is
#: requested.
_MAX_LINES, _MAX_CHARACTERS = 10, 400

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

    def as_json(self) -> dict[str, Any]:
        """Return the whole comparison as a JSON object."""
        return {"result": self.result, **asdict(self)}

    def _format_totals(self) -> str:
        """Summarize the changes, as in "3 records lost, 1 topic gained"."""
        counts: Counter[tuple[str, str]] = Counter()
        for change in self.changes:
            a, b = change.a, change.b
            if b is None:
                verb = "lost"
            elif a is None:
                verb = "gained"
            else:
                verb = "changed"
            if change.subject == "records":
                counts["record", verb] += (a or b or {})["records"]
            elif change.subject in _NOUNS_IN_TOTALS:
                counts[_NOUNS_IN_TOTALS[change.subject], verb] += 1
        return ", ".join(
            f"{format_quantity(count, noun)} {verb}" for (noun, verb), count in counts.items()
        )

    def page(self, *, everything: bool = False) -> Iterator[str]:
        """Yield the comparison as lines that are safe to print. ``everything`` lifts the limits."""
        caveat = " Not everything could be compared." if self.changes and self.not_compared else ""
        both_empty = self.result == "equal" and self.empty
        yield _BOTH_EMPTY if both_empty else _HEADLINES[self.result] + caveat
        yield ""
        for label, name in (("A", self.a), ("B", self.b)):
            remark = " (empty: no manifest and no topics)" if label in self.empty else ""
            yield f"  {label}  {safe_text(name)}{remark}"
        if totals := self._format_totals():
            yield ""
            yield f"In short: {totals}."
        sections = [
            (_HEADINGS[subject], [change.message for change in changes])
            for subject, changes in groupby(self.changes, lambda change: change.subject)
        ]
        if self.not_compared:
            sections.append(("Not compared", list(self.not_compared)))
        for heading, lines in sections:
            yield ""
            yield heading
            shown = lines if everything else lines[:_MAX_LINES]
            yield from (
                f"  {safe_text(line, None if everything else _MAX_CHARACTERS)}" for line in shown
            )
            if len(shown) < len(lines):
                yield f"  and {len(lines) - len(shown):,} more (--all shows them)"
