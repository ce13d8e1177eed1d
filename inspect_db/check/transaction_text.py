"""Say which transactions are incomplete, in the same words for the verdict and both reports."""

import os
from collections.abc import Iterator, Sequence
from typing import Final

from cursus.console.display import shorten
from cursus.console.name_lists import join_first
from cursus.console.terminal import format_quantity
from cursus.formats.recovery.incomplete_transactions import (
    FILE_NAME,
    MAX_NAMED,
    IncompleteTransaction,
)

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


def select_named(entries: Sequence[IncompleteTransaction]) -> list[IncompleteTransaction]:
    """Return the entries that name a transaction. Only those are in a salvage's file."""
    return [it for it in entries if it.certainty != "unknown"]


def advise_on_incomplete(
    entries: Sequence[IncompleteTransaction], salvage_dir: str | None
) -> Iterator[str]:
    """Yield the sentence for the step that starts the applications, if it applies."""
    if select_named(entries):
        yield ask_to_complete(salvage_dir)
    if any(it.certainty == "possible" for it in entries):
        yield "Check each `possible` one first, because it may be whole."


def ask_to_complete(salvage_dir: str | None) -> str:
    """Say what the application's team must do. Without ``salvage_dir``, no step writes a file."""
    where = f" that {os.path.join(salvage_dir, FILE_NAME)} lists" if salvage_dir else ""
    return (
        f"Complete or reverse the incomplete transactions{where}, because no worker repeats them. "
        "Skip those that you have already repaired, because no file shows a repair."
    )


def describe_incomplete(
    entries: Sequence[IncompleteTransaction], salvage_dir: str | None, *, everything: bool = False
) -> Iterator[str]:
    """Yield unescaped sentences. ``salvage_dir`` is ``None`` if no salvage exists yet."""
    certain, possible = _list_names(entries)
    if everything:
        for names in filter(None, (certain, possible)):
            yield f"{_format_count(names, is_certain=names is certain)}: {', '.join(names)}."
    elif names := certain or possible:
        # A few names serve as examples, so the certain ones are enough.
        examples = join_first(names, limit=_SHOWN)
        others = f" Another {len(possible):,} may be incomplete." if certain and possible else ""
        yield f"{_format_count(names, is_certain=bool(certain))}: {examples}.{others}"
    if (certain or possible) and salvage_dir:
        file = os.path.join(salvage_dir, FILE_NAME)
        yield f"Consumers get their surviving committed records, which {file} lists."
    elif (certain or possible) and everything:
        yield "Consumers get their surviving committed records."
    if len(entries) > MAX_NAMED:
        yield f"The search stops at {MAX_NAMED:,} transactions of a partition."
    if any(it.certainty == "unknown" for it in entries):
        if certain or possible:
            yield "Other transactions may be incomplete too, but the files do not name them."
        else:
            yield "If transactions wrote any lost records, they may be incomplete."
