"""Say which transactions are incomplete, in the same words for the verdict and both reports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from cursus.console.display import shorten
from cursus.console.terminal import format_quantity
from cursus.formats.recovery.incomplete_transactions import MAX_NAMED, IncompleteTransaction

_SHOWN: Final = 3


def _list_names(entries: Sequence[IncompleteTransaction]) -> tuple[list[str], list[str]]:
    """Name the certain and the possible transactions, once even for several damaged partitions."""
    certain, possible = (
        dict.fromkeys((it.transactional_id, it.epoch) for it in entries if it.certainty == kind)
        for kind in ("certain", "possible")
    )
    names = [f'"{shorten(name or "")}" epoch {epoch}' for name, epoch in certain | possible]
    return names[: len(certain)], names[len(certain) :]


def _format_count(names: Sequence[str], *, is_certain: bool) -> str:
    verb = ("is" if len(names) == 1 else "are") if is_certain else "may be"
    return f"{format_quantity(len(names), 'transaction')} {verb} incomplete"


def summarize_incomplete(entries: Sequence[IncompleteTransaction]) -> str:
    """Return one sentence for the end of a report, or ``""`` if no transaction is named."""
    certain, possible = _list_names(entries)
    more = f", and {len(possible):,} more may be" if certain and possible else ""
    names = certain or possible
    return f"{_format_count(names, is_certain=bool(certain))}{more}." if names else ""


def advise_on_incomplete(entries: Sequence[IncompleteTransaction]) -> Iterator[str]:
    """Yield the sentence for the step that starts the applications."""
    if any(it.certainty != "unknown" for it in entries):
        yield "Complete or reverse the incomplete transactions, because no worker repeats them."


def describe_incomplete(
    entries: Sequence[IncompleteTransaction], full_list: str, *, everything: bool = False
) -> Iterator[str]:
    """Yield unescaped sentences. ``full_list`` says where the reader finds all entries."""
    certain, possible = _list_names(entries)
    for names in filter(None, (certain, possible)):
        shown = names if everything else names[:_SHOWN]
        more = f" and {len(names) - len(shown):,} more" if len(names) > len(shown) else ""
        yield f"{_format_count(names, is_certain=names is certain)}: {', '.join(shown)}{more}."
    if certain or possible:
        yield f"Consumers get their surviving committed records, which {full_list} lists."
    if len(entries) > MAX_NAMED:
        yield f"The search stops at {MAX_NAMED:,} transactions of a partition."
    if any(it.certainty == "unknown" for it in entries):
        if certain or possible:
            yield "Other transactions may be incomplete too, but the files do not name them."
        else:
            yield "If transactions wrote any lost records, they may be incomplete."
