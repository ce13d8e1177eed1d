"""Choose the figures, findings and optional steps that the printed verdict shows.

The rows of an assessment are in the JSON and in databases, so they say everything that may matter.
A person needs less. Without ``--all`` (``everything``), :func:`arrange` returns only what applies
to this incident, and ``text`` then lays it out. The recovery steps are always shown as they are.

Each rule leaves out whole rows, and says why the reader does not need them.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.catalogue import INCIDENTS
from cursus.catalogue.findings import Finding
from cursus.console.name_lists import format_names
from cursus.console.terminal import format_quantity
from cursus.replay.losses import may_hide_loss, select_faults
from inspect_db.check.assessment import Assessment, Offer
from inspect_db.check.judgement import Judgement
from inspect_db.incident import applications, text

#: Reconciles figures without a loss with the recovery's report, which is complete only on proof.
_JOURNAL_DOUBT: Final = (
    "`{}` will warn that records may be missing, because the journal may have lost a commit."
)


class Page(NamedTuple):
    """What is printed. ``notes`` are further sentences about the expected result."""

    assessment: Assessment
    offers: Sequence[Offer]
    findings: tuple[Finding, ...]
    notes: Sequence[str]
    #: The line that follows an optional step.
    footnotes: Mapping[Offer, str]


def arrange(
    judgement: Judgement, assessment: Assessment, offers: Sequence[Offer], *, everything: bool
) -> Page:
    """Return what is printed of a verdict, whose optional steps are ``offers``."""
    # The steps that offer a choice about changed records already show these commands.
    offers = [
        it
        for it in offers
        if it.kind not in {"keep_record", "trust_checksums"}
        or not any(f"`{it.command}`" in step.text for step in assessment.way_out)
    ]
    notes = list(_point_to_placeholders(assessment))
    expects_loss = any(row.is_loss for row in assessment.impact)
    rebuilds = text.recovers(assessment) or text.repairs(assessment)
    if rebuilds and not expects_loss and _is_journal_in_doubt(judgement, assessment):
        # This is shorter than the offer, and a database, which stores no offers, shows it too.
        notes.append(
            _JOURNAL_DOUBT.format("cursus repair" if text.repairs(assessment) else "recover")
        )
        offers = [it for it in offers if it.kind != "recovery_doubt"]
    page = Page(assessment, offers, judgement.findings, notes, {})
    if everything:
        return page
    page = _fold_similar_offers(page)
    if text.has_full_procedure(assessment):
        page = _drop_explained_findings(_drop_signs_of_crash(page))
    return page


def _is_journal_in_doubt(judgement: Judgement, assessment: Assessment) -> bool:
    """Is the journal damaged or missing? One of another history has only an incident."""
    # A path proves nothing alone: the journal may only be renamed, or show what another file lacks.
    # If the salvage doubts it, the list admits unknown transactions in any partition.
    if all(item.topic for item in assessment.incomplete_transactions):
        return False
    return any(it.path == layout.JOURNAL and may_hide_loss(it) for it in judgement.findings) or any(
        (it.kind, it.path) == ("missing", layout.JOURNAL) for it in assessment.incidents
    )


def _point_to_placeholders(assessment: Assessment) -> Iterator[str]:
    """Say how to keep the events that a recovery leaves out, while the reader still can."""
    with_left_out, with_lost_versions = (
        {(row.topic, row.partition) for row in assessment.impact if row.measure == measure}
        for measure in ("left_out", "missing_versions")
    )
    if with_left_out & with_lost_versions:
        yield applications.KEEP_LATER_EVENTS


# -- what does not apply -----------------------------------------------------------------


def _drop_signs_of_crash(page: Page) -> Page:
    """Beside a worse incident, a crash changes no step."""
    worse = tuple(item for item in page.assessment.incidents if item.kind != "crash")
    if not worse:
        return page
    return page._replace(assessment=structs.replace(page.assessment, incidents=worse))


def _drop_explained_findings(page: Page) -> Page:
    """Leave out the findings that the incidents describe and the steps solve.

    If no figure names a topic, the findings that stop a broker stay, as the reason for the steps.
    """
    faults = set(map(id, select_faults(page.findings)))
    needs_reason = not any(row.is_about_a_topic for row in page.assessment.impact)

    def is_needed(item: Finding) -> bool:
        is_explained = id(item) in faults or INCIDENTS.get(item.code, "unknown") != "unknown"
        return not is_explained or (needs_reason and item.effect == "refuses")

    return page._replace(findings=tuple(filter(is_needed, page.findings)))


def _fold_similar_offers(page: Page) -> Page:
    """Of the optional steps that save the same kind of thing from backups, keep the first."""
    groups: dict[object, list[Offer]] = {}
    for item in page.offers:
        groups.setdefault(item.kind if item.backup_path else item, []).append(item)
    footnotes = {}
    for first, *others in groups.values():
        if others:
            names = format_names(dict.fromkeys(_name_difference(item, first) for item in others))
            count = "is a similar step"
            if len(others) > 1:
                count = f"are {format_quantity(len(others), 'similar step')}"
            footnotes[first] = f"There {count} for {names}, which --all prints."
    return page._replace(offers=[first for first, *_ in groups.values()], footnotes=footnotes)


def _name_difference(item: Offer, first: Offer) -> str:
    """Return the group, topic or backup by which ``item`` differs from a similar step."""
    if (item.group, item.topic) != (first.group, first.topic):
        return item.group or item.topic or item.backup_path or ""
    return item.backup_path or ""
