"""Report a loss that only a live copy has seen, as of a topic that was created again since."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.evidence.copies import list_copies
from cursus.evidence.live_copy import find_side
from cursus.evidence.refusal import find_standing_losses, format_losses
from cursus.replay.interfaces import Evidence
from inspect_db.bootstrap.cutover import NEW_SERIES_ADVICE
from inspect_db.check.assessment import Assessment, Impact, Incident, Offer
from inspect_db.check.steps import PlannedStep
from inspect_db.failure import Failure
from inspect_db.incident import causes

#: The optional steps that save the records of a topic which seems to be removed on purpose.
_SAVING_KINDS: Final = frozenset({"absent", "truncated", "other_history"})
_BEGIN_ANEW: Final = PlannedStep(
    "backup", "Begin a new live copy in an empty directory, and keep the old one until then."
).with_notes(
    "after",
    "This accepts the log directory as it is, so first restore the records that you need.",
    NEW_SERIES_ADVICE,
)


def find_hidden_losses(
    evidence: Evidence, fill_from: Sequence[str], assessment: Assessment
) -> tuple[list[Incident], set[str | None]]:
    """Return an incident for each live copy that knows more than the assessment, and the topics.

    The topic of the journal is ``None``.
    """
    incidents: list[Incident] = []
    topics: set[str | None] = set()
    counted: set[str | None] = {row.topic for row in assessment.impact}
    if counted:
        counted |= {None, layout.INTERNAL_TOPIC}  # their losses are counted for other topics
    for copy in _list_live_copies(fill_from):
        try:
            losses = find_standing_losses(copy, evidence)
        except OSError as error:
            raise Failure(f"the live copy {copy} cannot be checked: {error}") from None
        if hidden := {it: why for it, why in losses.items() if _parse_topic(it) not in counted}:
            text = f"The live copy {copy} has seen a loss: {format_losses(hidden)}"
            incidents.append(causes.make_incident("missing", text))
            topics.update(map(_parse_topic, hidden))
    return incidents, topics


def list_impact(topics: set[str | None]) -> Iterator[Impact]:
    """Nothing shows how many records followed the last update of the copy."""
    for topic in sorted(topics, key=str):
        yield Impact(topic=topic, measure="possibly_missing", records=None, precision="unknown")


def plan_steps(
    offers: Sequence[Offer], topics: set[str | None]
) -> tuple[list[PlannedStep], tuple[Offer, ...]]:
    """Turn the offers to save these topics from a live copy into steps. Return the others too."""
    saving = [it for it in offers if it.kind in _SAVING_KINDS and it.topic in {*topics, None}]
    steps = [
        PlannedStep("save", _describe_saving(it), it.command)
        for it in saving
        if _list_live_copies([it.backup_path or ""])
    ]
    return [*steps, _BEGIN_ANEW], tuple(it for it in offers if not (steps and it in saving))


def _describe_saving(offer: Offer) -> str:
    if offer.command is None or offer.topic is None:
        return offer.text
    return (
        f'Save the records of "{offer.topic}" from the live copy. Then load them with `cursus '
        'restore`, as "Restore a deleted topic" in docs/runbook.md says.'
    )


def _list_live_copies(paths: Sequence[str]) -> list[Path]:
    copies = (copy for path in paths for copy in list_copies(path) if copy.is_live)
    sides = (find_side(os.path.realpath(copy.path)) for copy in copies if not copy.is_set_aside)
    return sorted({side.parent for side in sides if side})


def _parse_topic(path: str) -> str | None:
    return os.path.dirname(path) or None
